"""Sections are shown where their keys are: a classifier's page, an unknown mode, and no mode's name."""

import json
import re
from pathlib import Path

import pytest

import degan.reports
import degan.settings
from degan.cli import compare, report
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_tables import as_json, as_markdown, runs_table
from degan.reports.pages.run_page import render_sections
from degan.storage.runs.folder import read_run
from launch.status import table
from tests.degan.reports.reading import fields_of
from tests.support.leaves import leaves
from tests.support.run_folders import Page, make_leader_based_run, make_run, stats_line, write_lines

STEPS = range(10, 101, 10)
BY_CLASS = {0: [0.5, 1.0, None], 1: [0.25, 0.0, 0.75]}


def measure(step, worker, name, value):
    return {"step": step, "worker": worker, "images": 0, "metric": name, "value": value, "seconds": 1.0}


def make_classifier_run(folder: Path, *words: str, last=(0.5, 0.75)) -> Path:
    """A run of two classifiers: `c_loss` in their statistics; accuracy, loss and accuracy by class in their metrics."""
    folder.mkdir(parents=True)
    settings = degan.settings.load("smoke", ["peers=2", "run.steps=100", "run.log_every=10", *words])
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings))
    for worker in (0, 1):
        lines = [stats_line(worker, step, c_loss=2.0 / step) for step in STEPS]
        kept = [{k: v for k, v in line.items() if k not in ("d_loss", "g_loss")} for line in lines]
        write_lines(folder / f"w{worker}" / "stats.jsonl", kept)
    lines = [
        measure(step, w, "accuracy", (0.125, value)[step > 0]) for step in (0, 100) for w, value in enumerate(last)
    ]
    lines += [measure(step, w, "loss", 3.0 - w - step / 100) for step in (0, 100) for w in (0, 1)]
    lines += [measure(100, w, "accuracy_by_class", values) for w, values in BY_CLASS.items()]
    write_lines(folder / "metrics.jsonl", [measure(0, 0, "accuracy_by_class", [0.0, 0.0, 0.0]), *lines])
    return folder


def page_of(folder) -> tuple[str, str]:
    html = report.write_report(folder).read_text(encoding="utf-8")
    return html, Page(html).text


def titles(html: str) -> list[str]:
    return re.findall("<h2>(.*?)</h2>", html)


# --- a classifier -------------------------------------------------------------------------------------


def test_the_page_of_a_classifier(tmp_path):
    html, text = page_of(make_classifier_run(tmp_path / "run"))
    assert "Higher is better. The worst worker has 0.5." in text
    assert "worker steps accuracy best (step) loss sent received steps/s waiting" in text
    assert "worker 0 100 0.125 → 0.5 0.5 (100) 2 100 kB 100 kB 10 20%" in text
    assert "worker 1 100 0.125 → 0.75 0.75 (100) 1 100 kB 100 kB 5 20%" in text
    assert "Accuracy is the share of held-out samples" in text and "Fréchet" not in text
    figures = re.findall(r'(?s)<figure class="card chart">.*?<h3>(.*?)</h3>', html)
    assert figures[0] == "Accuracy (evaluated)" and figures[-2:] == ["Training loss", "Loss (evaluated)"]
    assert not [title for title in figures if "iscriminator" in title] and 'class="floor"' not in html
    assert re.findall('<section id="(.*?)"', html)[:4] == ["state", "classes", "quality", "workers"]


@pytest.mark.slow
def test_each_class_of_each_worker(tmp_path):
    run = make_classifier_run(tmp_path / "run")
    html, text = page_of(run)
    assert "Accuracy by class 0 1 2 w0 50% 100% – w1 25% 0% 75%" in text and "up to step 100" in text
    shares = html.partition("Accuracy by class")[2]
    assert re.findall(r"--share:([\d.]+)", shares) == ["0.50", "1.00", "0.25", "0.00", "0.75"]
    (run / "shards.json").write_text(json.dumps({"classes": ["<i>", "dog", "cow"], "counts": [[1, 2, 3], [4, 5, 6]]}))
    html, text = page_of(run)
    assert "<i> dog cow w0 50% 100% –" in text and "<i>" not in html
    (run / "shards.json").write_text(json.dumps({"classes": ["one", "two"], "counts": [[1, 2], [4, 5]]}))
    assert "class 0 1 2 w0" in page_of(run)[1], "names of a wrong number of classes are not used"


@pytest.mark.parametrize(("classes", "has_numbers"), [(16, True), (17, False)])
def test_many_classes_are_shades_only(tmp_path, classes, has_numbers):
    run = make_classifier_run(tmp_path / "run")
    write_lines(run / "metrics.jsonl", [measure(9, 0, "accuracy_by_class", [0.5] * classes)])
    # The darkest field is 100%, for any largest value.
    assert list(fields_of(run, "Accuracy by class").values()) == [0.5] * classes
    assert ("w0 50%" in page_of(run)[1]) == has_numbers


@pytest.mark.slow
@pytest.mark.parametrize("value", [[], None, 0.5, "all", [None, None], [[0.5], {}], [2.0, -1.0], [1e999, "x"]])
def test_accuracies_that_are_none_leave_a_page(tmp_path, value):
    run = make_classifier_run(tmp_path / "run")
    with open(run / "metrics.jsonl", "a") as file:
        file.writelines(json.dumps(measure(200, w, "accuracy_by_class", value)) + "\n" for w in (0, 1))
    html, text = page_of(run)
    assert "Accuracy (evaluated)" in text and not re.search(r"\b(nan|inf)\b", text)
    assert not re.search(r"--share:(-|[2-9])", html)


def test_classifiers_are_compared_by_their_accuracy(tmp_path):
    runs = [make_classifier_run(tmp_path / "a"), make_classifier_run(tmp_path / "b", "seed=2", last=(0.625, None))]
    entries = read(runs)
    named, rows = runs_table(entries)
    row = dict(zip(named, rows[0], strict=True))
    # The accuracy of a run is that of its worst worker, the lowest.
    assert (row["accuracy first"], row["accuracy last"], row["accuracy best"]) == ("0.125", "0.5", "0.5")
    assert "classifier distance last" not in named and "floor" not in named
    assert dict(zip(named, rows[1], strict=True))["accuracy last"] == "not finite"
    data = json.loads(as_json(entries, groups(entries)))
    assert data["runs"][0]["accuracy_last"] == 0.5 and data["runs"][1]["accuracy_last"] is None
    assert [point["accuracy"] for point in data["runs"][0]["curves"]["accuracy"]] == [0.125, 0.5]
    assert "| setting | runs | accuracy last |" in as_markdown(entries, groups(entries))
    compare.compare(runs, tmp_path / "c.html")
    text = Page((tmp_path / "c.html").read_text()).text
    assert "Accuracy over steps" in text and "Higher, and further to the left" in text
    assert "1 value not finite: the curve has a gap." in text and "FID" not in text and "lassifier distance" not in text


@pytest.mark.slow
def test_runs_of_both_kinds_share_a_page(tmp_path):
    runs = [make_classifier_run(tmp_path / "a"), make_run(tmp_path / "b", experiment="smoke")]
    named, rows = runs_table(read(runs))
    assert {"classifier distance last", "accuracy last"} <= set(named)
    found = [dict(zip(named, row, strict=True)) for row in rows]
    assert [(row["classifier distance last"], row["accuracy last"]) for row in found] == [("–", "0.5"), ("35.3", "–")]
    compare.compare(runs, tmp_path / "c.html")
    text = Page((tmp_path / "c.html").read_text()).text
    assert (
        "Values of different metrics" in text
        and "Lower, and further to the left" in text
        and "Higher, and further to the left" in text
    )


# --- by keys, not by names ----------------------------------------------------------------------------


def test_a_mode_that_nobody_knows_has_the_sections_of_its_keys(tmp_path):
    """The settings do not load; rounds are shown because the records have them."""
    run = make_leader_based_run(tmp_path / "run")
    text = (run / "experiment.yaml").read_text()
    (run / "experiment.yaml").write_text(text.replace("name: federated", "name: telepathy"))
    assert read_run(run).experiment is None and read_run(run).mode == "telepathy"
    html, text = page_of(run)
    assert "A step is a round" in text and "Workers asked and answering per round" in text and "Staleness" not in text


def test_without_its_keys_a_section_is_not_there(tmp_path):
    run = make_run(tmp_path / "run")
    names = [name for name, html in render_sections(read_run(run)).items() if html]
    assert names == ["state", "samples", "quality", "workers", "bytes", "faults", "network", "training", "settings"]
    for picture in run.glob("*.png"):
        picture.unlink()
    (run / "shards.json").write_text(json.dumps({"classes": ["a"], "counts": [[1], [2]]}))
    names = [name for name, html in render_sections(read_run(run)).items() if html]
    assert "samples" not in names and "data" in names


RECORD = {
    "data": "folder",
    "root": "/data/mine",
    "classes": ["cats", "<b>dogs"],
    "train": [1234, 5],
    "test": [6, 7],
    "parts": "training: train; testing: valid",
    "channels": 3,
    "sizes": [[9, 5], [30, 20]],
    "values": "8 bits",
    "left_out": {"suffix .npy": [17, "cats/x.npy"]},
    "warnings": ["all is black"],
    "digest": "0123456789abcdef",
}


@pytest.mark.slow
def test_the_data_is_shown_as_its_workers_found_it(tmp_path):
    run = make_run(tmp_path / "run", workers=3)
    for worker, root in enumerate(("/data/mine", "/a/copy")):
        (run / f"w{worker}" / "data.json").write_text(json.dumps({**RECORD, "root": root}))
    html, text = page_of(run)
    assert "Data" in titles(html) and "as found by the workers" in text, "one dataset, in two places"
    for word in (
        *(
            "/data/mine",
            "1,239 training, 13 test; classes: 2",
            "9 x 5 to 30 x 20 pixels",
            "17 suffix .npy (cats/x.npy)",
        ),
        *("all is black", "0123456789abcdef", "<b>dogs training 1,234 5 test 6 7"),
    ):
        assert word in text, word
    (run / "w2" / "data.json").write_text(json.dumps({**RECORD, "train": [1, 1], "digest": "f"}))
    text = page_of(run)[1]
    assert "as found by workers 0, 1 " in text and "as found by worker 2 " in text


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["", "[]", "{", '{"classes": 7, "train": null, "left_out": [], "sizes": [[1]]}'])
def test_a_damaged_record_of_the_data_costs_no_page(tmp_path, damaged):
    run = make_run(tmp_path / "run")
    (run / "w0" / "data.json").write_text(damaged)
    assert "Settings" in page_of(run)[1]


def test_no_page_and_no_table_knows_a_modes_name():
    here = Path(degan.reports.__file__).parent
    files = [*here.rglob("*.py"), *here.rglob("*.html"), *(here.parent / "runs").glob("*.py"), Path(table.__file__)]
    modes = {path.partition("[")[2].partition("]")[0] for path in leaves() if path.startswith("mode[")}
    assert len(modes) >= 4 and len(files) > 20
    named = [(file.name, mode) for file in files for mode in modes if re.search(rf"[\"']{mode}[\"']", file.read_text())]
    assert named == []
