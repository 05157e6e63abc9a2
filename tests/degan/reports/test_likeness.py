"""A run with DINOv2's metrics, copies and early pictures, on each page and in each table."""

import json
import re
from types import SimpleNamespace

import numpy as np
import pytest
from rich.console import Console

import degan.settings
from degan.cli import checkpoint_metrics
from degan.features.study.records.sites import SiteRecord, Study
from degan.features.study.reports import study_table
from degan.metrics.metric import Metric
from degan.reports.pages import compare_data, compare_tables
from degan.reports.pages.run_page import render_sections, run_page
from degan.reports.text import DASH
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs import facts, likeness
from degan.storage.runs.facts import evaluator_note
from degan.storage.runs.folder import NEAREST, read_run
from launch.__main__ import main
from launch.dashboard import run_cache
from launch.status import table
from launch.status.display import LiveDisplay, PlainDisplay
from launch.status.progress import RunProgress, WorkerRow
from tests.support.run_folders import Page, make_run, stats_line, write_lines

VALUES = {
    "fd500_dinov2": 1101.0,
    "fd500_dinov2_floor": 146.0,
    "copies500_dinov2": 0.05,
    "copies500_dinov2_floor": 0.01,
    "searched_dinov2": 0.25,
}
COPIES = (
    "Samples are copies of training images on worker 0 and 1 more (5% of the samples, 1% of other real images): "
    "do not publish them or the generator; train on more images, set regularisation.augment, "
    "or take an earlier checkpoint."
)
SEARCHED = "only 25% of the training images were searched for copies"


def draw(path, shade=0):
    save_png(path, np.full((8, 32, 3), shade, dtype=np.uint8))


def copying(folder, **changes):
    make_run(folder)
    with (folder / "metrics.jsonl").open("a") as file:
        for worker in (0, 1):
            draw(folder / f"w{worker}" / NEAREST)
            for name, value in (VALUES | changes).items():
                print(json.dumps({"step": 1000, "worker": worker, "metric": name, "value": value}), file=file)
    return folder


@pytest.fixture
def folder(tmp_path):
    return copying(tmp_path / "run")


def test_the_report(folder):
    parts = {name: Page(html).text for name, html in render_sections(read_run(folder)).items() if html}
    assert list(parts)[:3] == ["state", "samples", "quality"]
    assert parts["state"].endswith(f"samples are copies of training images {COPIES}")
    assert parts["quality"].startswith(
        f"Copies: 25 of 500 samples copy a training image; {SEARCHED}. Classifier distance"
    ), "FD-DINOv2 has a single value, and so no curve"
    assert f"Worker 1 · 5% of the samples are copies · floor 1% · {SEARCHED}" in parts["nearest"]
    assert "steps FD-DINOv2 floor classifier distance copies coverage" in parts["workers"]
    assert "worker 0 1,000 1,101 146 34.3 0.05" in parts["workers"]
    assert "cannot see" not in parts["quality"] and "FID" not in " ".join(parts.values())


@pytest.mark.parametrize(("data", "is_said"), [("digits", True), ("gaussian-ring", False)])
def test_a_report_of_images_without_dinov2_says_what_its_metric_cannot_see(tmp_path, data, is_said):
    run = read_run(make_run(tmp_path / "run", f"data.name={data}", "model.name=mlp"))
    quality = render_sections(run, ["quality"])["quality"]
    assert ("cannot see blur" in quality) == is_said


def test_a_whole_search_without_copies_says_so(tmp_path):
    text = Page(run_page(read_run(copying(tmp_path / "run", searched_dinov2=1.0, copies500_dinov2=0.0)))).text
    assert "Nearest training images" in text and SEARCHED not in text and "do not publish" not in text
    assert "Copies: 0 of 500 samples copy a training image; every training image was searched." in text


@pytest.mark.slow
def test_the_live_page_follows_early_pictures_and_pairs(tmp_path, monkeypatch):
    monkeypatch.setattr(run_cache, "LOOK_S", 0.0)
    folder = make_run(tmp_path / "run")
    watched = run_cache.CachedPage(folder)
    assert not watched.parts()["nearest"].html
    draw(folder / "w1" / NEAREST)
    assert "Worker 1" in watched.parts()["nearest"].html
    for worker, step in enumerate((37, 52)):
        draw(folder / f"w{worker}" / f"fakes-{step:06d}.png", step)
    assert "Worker 0 · Step 37 Worker 1 · Step 52" in Page(watched.parts()["pictures"].html).text


def test_runs_are_compared_by_the_best_metric_that_they_share(folder, tmp_path):
    entries = compare_data.read([folder, copying(tmp_path / "other")])
    titles, rows = compare_tables.runs_table(entries)
    assert rows[0][titles.index("FD-DINOv2 last")] == "1,101"
    assert json.loads(compare_tables.as_json(entries, []))["runs"][0]["fd_floor"] == 146
    assert {entry.metric for entry in compare_data.read([folder, make_run(tmp_path / "old")])} == {"fid5000_classifier"}


def test_the_tables(folder, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    run = read_run(folder)
    rows = [WorkerRow(worker, 1000, run, "training", settings=run.experiment) for worker in run.workers.values()]
    board = SimpleNamespace(rows=rows, progress=lambda: RunProgress(500, 1000, 1.0, 1.0), update=lambda: None)
    board.newest_samples = lambda: ""
    console = Console(width=80, force_terminal=False)
    with console.capture() as capture:
        console.print(LiveDisplay(board)._table())
    for text in (table.format_table(rows), capture.get()):
        assert max(map(len, text.splitlines())) <= 80 and "1,101" in text and "classifier" not in text
        assert " ".join(text.split()).endswith(f"FD-DINOv2 of 500 samples, floor 146 {SEARCHED} {COPIES}")

    lines = []
    with PlainDisplay(board, SimpleNamespace(progress=lines.append, is_json=False), 0.0) as display:
        display.update()
    assert lines.count(COPIES) == 1


def test_the_status_knows_the_runs_loss(folder, capsys):
    write_lines(folder / "w1" / "stats.jsonl", [stats_line(1, step, d_loss=0.0) for step in range(10, 1001, 10)])
    assert main(["status", str(folder)]) == 0
    assert "The discriminator has won on worker 1" in " ".join(capsys.readouterr().out.split())


def test_evaluate_has_the_word_of_a_distance(capsys):
    checkpoint_metrics._print_metrics("w0", 0, 1, [Metric("fid64_classifier", 1.0, 0.0)], False)
    assert "fid64_classifier (classifier distance)" in capsys.readouterr().out


@pytest.mark.parametrize(("exact", "is_finding"), [(0.0, False), (1.0, True)])
def test_one_flagged_sample_is_a_finding_only_if_it_is_exact(exact, is_finding, tmp_path):
    values = {"copies500_dinov2": 0.002, "copies500_dinov2_floor": 0.0, "held_out_dinov2": 300.0, "exact_dinov2": exact}
    text = Page(run_page(read_run(copying(tmp_path / "run", **values)))).text
    assert ("do not publish" in text, "samples are copies" in text) == (is_finding, is_finding)
    assert ("false alarms" in text) != is_finding


FIGURES = "DINOv2 distance 306.0 (real 34.0), precision 0.70 (real 0.88), recall 0.05 (real 0.90)."
FAR = (
    "The samples are far from real images: their distance is 9.0 times that of real images; "
    "they miss most of the data's variety (recall)."
)


def with_figures(folder, distance=306.0, recall=0.05, leaked=0.29):
    """A run whose worker 1 has these figures, and whose worker 0 is as good as its own, other real images."""
    make_run(folder)
    figures = {0: [(20.0, 21.0), (0.8, 0.8), (0.7, 0.7)], 1: [(distance, 34.0), (0.7, 0.88), (recall, 0.9)]}
    with (folder / "metrics.jsonl").open("a") as file:
        for worker, pairs in figures.items():
            values = {"leaked_test": leaked * worker, "utility": 0.9}
            for family, (value, real) in zip(("fd", "precision", "recall"), pairs, strict=True):
                values |= {f"{family}512_dinov2_fast": value, f"{family}512_dinov2_fast_floor": real}
            for name, value in values.items():
                print(json.dumps({"step": 1000, "worker": worker, "metric": name, "value": value}), file=file)
    return read_run(folder)


def test_the_three_figures_of_an_earlier_release_come_with_what_they_mean_and_the_leak(tmp_path):
    run = with_figures(tmp_path / "run")
    top = Page("".join(render_sections(run, ["state", "quality"]).values())).text
    assert "distance precision recall samples 306.0 0.70 0.05 real images 34.0 0.88 0.90" in top and FAR in top

    rows = [WorkerRow(worker, 1000, run, "finished", settings=run.experiment) for worker in run.workers.values()]
    summary = " ".join(table.format_table(rows).split())
    assert summary.startswith(f"{FIGURES} {FAR}") and "distance 20.0 (real 21.0)" in table.line(rows[0])
    for text in (top, summary):
        assert "Try a longer run" in text
        assert "The test set leaks on worker 1 (29% of its images" in text and "remove the duplicates" in text

    titles, rows = compare_tables.runs_table(compare_data.read([tmp_path / "run", make_run(tmp_path / "old")]))
    assert {row[titles.index("DINOv2 recall (real)")] for row in rows} == {"0.05 (0.90)", DASH}


def resumed_with_proximity(folder):
    """A run of an earlier release, and a later evaluation whose samples fail only the proximity."""
    with_figures(folder, 40.0, 0.8, 0.0)
    figures = {"fd": (40.0, 34.0, 50.0), "precision": (0.95, 0.79, 0.7), "recall": (0.8, 0.9, 0.6)}
    values = {"utility": 0.9, "utility_real": 0.95}
    for family, three in (figures | {"proximity": (0.04, 0.99, 0.88)}).items():
        names = (f"{family}512_dinov2_fast{suffix}" for suffix in ("", "_floor", "_noisy_floor"))
        values |= dict(zip(names, three, strict=True))
    lines = [{"step": 1100, "worker": 1, "metric": name, "value": value} for name, value in values.items()]
    with (folder / "metrics.jsonl").open("a") as file:
        file.writelines(f"{json.dumps(line)}\n" for line in lines)
    return read_run(folder), lines


def test_the_proximity_comes_first_and_alone_makes_samples_far(tmp_path):
    run, lines = resumed_with_proximity(tmp_path / "run")
    page = Page(run_page(run)).text
    assert "proximity distance precision recall samples 0.04 40.0 0.95 0.80 real images 0.99" in page
    (reasons,) = re.findall(r"The samples are far from real images: (.+?)\. ", page)
    assert reasons.endswith("(proximity)") and ";" not in reasons

    rows = [WorkerRow(worker, 1100, run, "finished", settings=run.experiment) for worker in run.workers.values()]
    for text in (" ".join(table.format_table(rows).split()), " ".join(likeness.summary(lines))):
        assert text.startswith("DINOv2 proximity 0.04 (real 0.99, with noise 0.88), distance") and "(proximity)" in text


def test_runs_with_and_without_proximity_are_compared(tmp_path):
    new, old = resumed_with_proximity(tmp_path / "new")[0], with_figures(tmp_path / "old")
    titles, rows = compare_tables.runs_table(compare_data.read([new.folder, old.folder]))
    first = titles.index("DINOv2 proximity (real)")
    assert {tuple(row[first : first + 2]) for row in rows} == {
        ("0.04 (0.99, with noise 0.88)", "40.0 (34.0, with noise 50.0)"),
        (DASH, "306.0 (34.0)"),
    }
    assert facts.ranking_metrics(new) == facts.ranking_metrics(old)


def test_the_proximity_takes_no_other_column_of_a_study(tmp_path):
    run, _ = resumed_with_proximity(tmp_path / "run")
    head = study_table.build_table(
        Study([SiteRecord(1, "a", "finished", 1100)]), run, degan.settings.load("smoke")
    ).head
    assert list(head[-4:]) == ["utility", "on real data", "DINOv2 proximity", "DINOv2 distance"]


def test_notes_explain_only_what_is_shown(tmp_path):
    run = with_figures(tmp_path / "run")
    run.best_steps[0] = 1000
    rows = [WorkerRow(worker, 1000, run, "finished", settings=run.experiment) for worker in run.workers.values()]
    # The utility was measured once, so no best value is shown, and the trusted distance is already there.
    for text in (Page(run_page(run)).text, table.format_table(rows)):
        assert "best is" not in text and "the one to trust" not in text and "evaluates it" not in text


def test_a_page_says_why_one_worker_has_the_metrics(tmp_path):
    run = read_run(make_run(tmp_path / "run", "run.metrics=[dinov2]"))
    assert "only one evaluates it" in Page(run_page(run)).text


def test_a_run_near_real_images_without_a_leak_has_no_sentence(tmp_path):
    parts = render_sections(with_figures(tmp_path / "run", 40.0, 0.8, 0.02))
    top = Page(parts["state"] + parts["quality"]).text
    assert "samples 40.0" in top and "far from" not in top and "leaks" not in top


def small_sets(distance, real, size):
    values = {"compared_dinov2_fast": size}
    for family, pair in {"fd": (distance, real), "precision": (0.8, 0.8), "recall": (0.6, 0.8)}.items():
        values |= dict(zip((f"{family}512_dinov2_fast", f"{family}512_dinov2_fast_floor"), pair, strict=True))
    return values


@pytest.mark.parametrize(
    ("distance", "real", "size", "is_far"),
    # One model on blood cells at two sizes, and the worst of many sets of other real images.
    [(131, 31, 512, True), (257, 184, 64, True), (212, 184, 64, False), (467, 380, 16, False), (45, 31, 1024, False)],
)
def test_small_sets_pass_no_poor_model_and_fail_no_real_images(distance, real, size, is_far):
    figures = likeness.of_values(small_sets(distance, real, size))
    assert bool(figures.failures) == is_far and ("In sets of only" in figures.sentences[-1]) == (size < 256)


def test_the_terminal_and_the_report_say_that_the_sets_are_small(tmp_path):
    folder = make_run(tmp_path / "run")
    with (folder / "metrics.jsonl").open("a") as file:
        for name, value in small_sets(257, 184, 64).items():
            print(json.dumps({"step": 1000, "worker": 0, "metric": name, "value": value}), file=file)
    run = read_run(folder)
    rows = [WorkerRow(worker, 1000, run, "finished", settings=run.experiment) for worker in run.workers.values()]
    for text in (Page(run_page(run)).text, " ".join(table.format_table(rows).split())):
        assert "exceeds that of real images by 73.0" in text and "In sets of only 64" in text


def test_real_images_with_noise_stand_beside_the_real_ones_and_are_no_metric(tmp_path):
    before = with_figures(tmp_path / "run")
    assert "with noise" not in Page(run_page(before)).text
    with (before.folder / "metrics.jsonl").open("a") as file:
        for family, value in {"fd": 132.0, "precision": 0.44, "recall": 0.6}.items():
            name = f"{family}512_dinov2_fast_noisy_floor"
            print(json.dumps({"step": 1000, "worker": 1, "metric": name, "value": value}), file=file)
            assert not checkpoint_metrics._needs_parts(name)

    run = read_run(before.folder)
    assert facts.metric_names(run) == facts.metric_names(before)
    assert "0.90 real images with noise of 2.5 grey levels 132.0 0.44 0.60" in Page(run_page(run)).text
    assert "306.0 (real 34.0, with noise 132.0)" in table.line(WorkerRow(run.workers[1], 1000, run, "finished"))
    _, rows = compare_tables.runs_table(compare_data.read([run.folder, make_run(tmp_path / "old")]))
    assert any("0.05 (0.90, with noise 0.60)" in row for row in rows)


@pytest.mark.parametrize("is_replaced", [True, False])
def test_the_figures_of_a_dead_evaluator_are_not_shown_as_final(tmp_path, capsys, is_replaced):
    folder = make_run(tmp_path / "run", "run.metrics=[dinov2]")
    evaluations = [(0, 500, 777.0), (1, 1000, 222.0)] if is_replaced else [(0, 500, 777.0)]
    lines = [
        {"step": step, "worker": worker, "metric": f"{family}512_dinov2_fast", "value": value}
        for worker, step, distance in evaluations
        for family, value in {"fd": distance, "precision": 0.5, "recall": 0.5}.items()
    ]
    write_lines(folder / "metrics.jsonl", lines)
    assert main(["status", str(folder)]) == 0

    run = read_run(folder)
    for text in (capsys.readouterr().out, Page(render_sections(run)["quality"]).text):
        assert ("222.0" in text, "777.0" not in text, "from step 500" not in text) == (is_replaced,) * 3
    assert set(facts.last_value_range(run, "fd512_dinov2_fast")) == {evaluations[-1][2]}


def test_the_note_on_the_evaluator_follows_the_metrics():
    def note(*overrides):
        return evaluator_note(degan.settings.load("detail", ["peers=2", *overrides]))

    assert "shard" in note() and "shard" not in note("run.metrics=[dinov2]")
    assert note("run.evaluate_every=0") == ""
