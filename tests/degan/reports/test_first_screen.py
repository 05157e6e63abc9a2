"""The first screen of a run's page: its state, its assessment, its samples, its quality; and what stays folded."""

import math
import re
import shutil

import numpy as np
import pytest

import degan.settings
from degan.reports.assessment import assess_curve
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs.facts import EvaluationPoint
from degan.storage.runs.lines import read_lines
from degan.utils.pid_files import hold
from launch.local import pages
from launch.local.run import log_start
from launch.output import Output
from tests.degan.reports.reading import html_of, text_of
from tests.degan.test_released import RELEASED
from tests.golden.__main__ import FOLDERS
from tests.golden.runs import live
from tests.support.browser import CHROMIUM, drag, open_browser
from tests.support.run_folders import make_run, metric_lines, stats_line, write_lines

DISTANCE = "fid5000_classifier"
FOLDED, OPEN = (f"<details{word}><summary>Traffic and timing" for word in ("", " open"))


@pytest.mark.parametrize(
    ("name", "values", "assessment"),
    [
        (DISTANCE, [], "quality not measured"),
        (DISTANCE, [90], "classifier distance 90"),
        (DISTANCE, [90, 50], "classifier distance 50"),
        (DISTANCE, [49.7, 1.22, 1.1], "classifier distance 1.1"),
        (DISTANCE, [90, 20, 20.5, 20], "classifier distance 20"),
        (DISTANCE, [90, 120], "no better than at the start"),
        (DISTANCE, [90, 50, 40, 30, 25, 20, 20.5], "still improving"),
        (DISTANCE, [90, 20.5, 20, 21, 20.2], "no better since step 250"),
        (DISTANCE, [90, 80, 70, 60, 50, 20, 30], "best at step 1,250, worse since"),
        (DISTANCE, [90, 89, 91], "no better than at the start"),
        (DISTANCE, [90, 20, math.inf], "diverged: no finite value at step 500"),
        (DISTANCE, [90, math.inf, 40, 30, 20], "classifier distance 20"),
        ("accuracy", [0.1, 0.3, 0.5, 0.7, 0.9], "still improving"),
        ("accuracy", [0.1, 0.9, 0.88], "accuracy 0.88"),
        ("accuracy", [0.1, 0.9, 0.8, 0.8, 0.88], "best at step 250, worse since"),
        ("accuracy", [0.0, 0.0], "no better than at the start"),
    ],
)
def test_the_assessment_of_a_curve(name, values, assessment):
    points = [EvaluationPoint(250 * place, None, None, None, value) for place, value in enumerate(values)]
    assert assess_curve(name, points).text == assessment


def test_the_best_step_is_that_of_the_validation_data():
    points = [EvaluationPoint(step, None, None, None, value) for step, value in enumerate([0.5, 0.9, 0.7, 0.6, 0.6], 1)]
    assert assess_curve("accuracy", points, points[2]).text == "best on validation data at step 3"
    assert assess_curve("accuracy", points, points[4]).text == "still improving"
    assert assess_curve("accuracy", points[:3], points[2]).text == "accuracy 0.7"


@pytest.mark.parametrize(
    ("values", "assessment"),
    [([0.2, 0.5, 0.65, 0.65, 0.65], "no better since step 3"), ([0.2, 0.3, 0.4, 0.5, 0.6], "still improving")],
)
def test_a_last_step_that_is_best_in_validation_improves_only_if_the_curve_does(values, assessment):
    points = [EvaluationPoint(step, None, None, None, value) for step, value in enumerate(values, 1)]
    assert assess_curve("accuracy", points, points[-1]).text == assessment


@pytest.mark.parametrize(
    ("values", "assessment"),
    [([90, 89], "classifier distance 89"), ([90, 89, 91, 90, 89], "no better since step 1,000")],
)
def test_a_start_that_was_not_measured_is_not_compared(values, assessment):
    points = [EvaluationPoint(1000 + place, None, None, None, value) for place, value in enumerate(values)]
    assert assess_curve(DISTANCE, points).text == assessment


SEEN = "Each worker saw only 1 or 2 of the 3 digits"
APART = [[5, 0, 0], [0, 4, 3]]


@pytest.mark.parametrize(
    ("counts", "step", "coverage", "tv", "expected"),
    [
        (APART, 1000, 3, 0.1, [f"{SEEN}, and the generator draws all 3."]),
        (APART, 1000, 2, 0.1, [f"{SEEN}."]),
        (APART, 1000, 3, 0.5, [f"{SEEN}."]),
        (APART, 1000, None, None, [f"{SEEN}."]),
        (APART, 0, 3, 0.1, [f"{SEEN}."]),
        ([[5, 0, 0], [1, 4, 3]], 1000, 3, 0.1, []),
        ([[5, 0, 0], []], 1000, 3, 0.1, []),
        ([[5, 0, 0]], 1000, 3, 0.1, []),
    ],
)
def test_the_headline_claims_only_what_holds_for_every_worker(tmp_path, counts, step, coverage, tv, expected):
    folder = make_run(tmp_path / "run")
    write_lines(folder / "shards.json", [{"classes": list("012"), "counts": counts}])
    values = {"coverage5000_classes": (3, coverage), "tv5000_labels": (0.1, tv)}
    lines = [{"step": step, "worker": w, "metric": name, "value": values[name][w]} for name in values for w in (0, 1)]
    write_lines(folder / "metrics.jsonl", lines)
    assert re.findall(r"Each worker saw.*?\.", text_of(folder)) == expected


@pytest.mark.parametrize(
    ("last", "caption"),
    [((3, 3), "Each worker has 3. The floor is what"), ((4, 5), "The worst worker has 5. To measure")],
)
def test_the_caption_agrees_with_the_curves_and_their_floor(tmp_path, last, caption):
    folder = make_run(tmp_path / "run")
    write_lines(folder / "metrics.jsonl", [one for w in (0, 1) for one in metric_lines(w, (0, 1000), s1000=last[w])])
    assert caption in text_of(folder)


@pytest.fixture
def halfway(tmp_path):
    """A run whose workers have 500 of 1,000 steps; the slower one takes 0.2 s a step."""
    folder = make_run(tmp_path / "run")
    for worker in (0, 1):
        write_lines(folder / f"w{worker}" / "stats.jsonl", [stats_line(worker, step) for step in range(10, 501, 10)])
    return folder


@pytest.mark.slow
def test_a_running_run_has_its_progress_and_its_time_left(halfway):
    with hold(halfway / "w0" / "pid"), hold(halfway / "w1" / "pid"):
        assert "Running 500 of 1,000 steps about 2 min left still improving classifier distance" in text_of(halfway)
        assert '<progress class="running" value="0.500"' in html_of(halfway)
        assert "seed 1 · as of 2" in text_of(halfway)
    assert "as of" not in text_of(halfway)


def test_a_failed_run_tells_why(halfway):
    (halfway / "w1" / "log.txt").write_text("2026-01-01 10:00:00 degan.worker: the disk is full\n")
    assert re.search("Failed 500 of 1,000 steps .* worker 1: the disk is full. Step 0", text_of(halfway))


def test_a_symptom_is_the_assessment(tmp_path):
    folder = make_run(tmp_path / "run")
    write_lines(folder / "w1" / "stats.jsonl", [stats_line(1, step, d_loss=0.0) for step in range(10, 1001, 10)])
    assert '<b class="assessment bad">the discriminator has won</b>' in html_of(folder)


@pytest.mark.slow
def test_a_lost_worker_unfolds_the_network_and_a_slow_one_does_not(halfway):
    assert FOLDED in html_of(halfway) and "#faults" not in html_of(halfway).partition("<body")[2]
    write_lines(halfway / "w1" / "stats.jsonl", [stats_line(1, 10)])
    assert OPEN in html_of(halfway) and 'href="#faults">1 fault<' in html_of(halfway)
    with hold(halfway / "w1" / "pid"):
        assert FOLDED in html_of(halfway)


def test_without_a_metric_a_loss_is_the_curve(halfway):
    (halfway / "metrics.jsonl").unlink()
    assert re.search("quality not measured Step 0 Step 1,000 Discriminator loss .* Workers", text_of(halfway))


def test_a_figure_that_the_algorithm_notes_has_its_curve(halfway):
    write_lines(halfway / "w0" / "stats.jsonl", [stats_line(0, step, speed=step / 8) for step in (10, 20)])
    assert "speed w0 2.5" in text_of(halfway)


@pytest.mark.slow
@pytest.mark.parametrize("stored", [*RELEASED, *sorted(FOLDERS.iterdir())], ids=lambda path: path.name)
def test_a_stored_run_begins_with_its_state_and_its_quality(stored, tmp_path):
    first, _, rest = html_of(shutil.copytree(stored, tmp_path / "run")).partition('<section id="workers">')
    assert not re.search("<h3>[a-z_]+</h3>", rest), "no key of degan's own is drawn as a figure of the algorithm"
    assert '<b class="state finished">' in first and '<figure class="card chart">' in first


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
@pytest.mark.parametrize("width", [400, 1280])
def test_all_of_it_is_on_the_first_screen_and_the_slider_works(tmp_path, width):
    from playwright.sync_api import sync_playwright

    folder = shutil.copytree(FOLDERS / "gossip", tmp_path / "run")
    with sync_playwright() as playwright, open_browser(playwright) as browser:
        page = browser.new_page(viewport={"width": width, "height": 900})
        page.set_content(html_of(folder))
        for part in (".status", "#frame-1 img", "#reals img", "#quality .by-steps"):
            box = page.locator(part).bounding_box()
            assert box["y"] + box["height"] <= 900 and box["width"] >= width / 4, part
        assert not page.is_visible("#frame-0")
        # What a browser without view timelines shows, such as Firefox.
        plain = browser.new_page(viewport={"width": width, "height": 900})
        plain.set_content(html_of(folder).replace("@supports (timeline-scope", "@supports (unknown"))
        assert plain.is_visible("#frame-1") and not plain.is_visible("#frame-0")
        plain.click("#pick-frame-0")
        assert plain.is_visible("#frame-0") and not plain.is_visible("#frame-1")
        drag(page, 0.1)
        page.wait_for_selector("#frame-0")
        assert page.input_value(".film > input") == "0" and not page.is_visible("#frame-1")
        for fold in page.locator("summary").all():
            fold.click()
        assert page.evaluate("document.documentElement.scrollWidth") <= width

        # As for the user's own images: no real ones, and a row for each of many classes.
        (folder / "reals.png").unlink()
        save_png(folder / "fakes-000008.png", np.zeros((728, 519, 3), np.uint8))
        page.set_content(html_of(folder))
        panel, image = (page.locator(part).bounding_box() for part in ("#samples", "#frame-1 img"))
        assert image["width"] > 0.9 * panel["width"] and image["y"] + image["height"] <= 900
        slider, label = (page.locator(part).bounding_box() for part in (".film > input", "#frame-1 figcaption"))
        assert 0 <= label["y"] - slider["y"] < 40
        assert image["height"] == pytest.approx(image["width"] * 728 / 519, abs=1)


@pytest.mark.slow
def test_a_lone_worker_sends_nothing_and_the_terminal_names_its_samples_and_the_dashboard(tmp_path, capsys):
    folder, settings = (
        tmp_path / "run",
        degan.settings.load("smoke", ["peers=1", "run.steps=4", "run.evaluate_every=0"]),
    )
    log_start(Output(), settings, False, folder)
    live(settings, folder)
    assert {line["sent_bytes"] for line in read_lines(folder / "w0/stats.jsonl")} == {0}

    pages.report(folder, Output())
    shown = capsys.readouterr().out
    assert shown.count(f"dashboard {folder}") == shown.count(f"samples: {folder}/fakes-000004.png") == 1
    # An earlier release has counted what the worker wrote to its own Redis.
    write_lines(folder / "w0/stats.jsonl", [stats_line(0, step, received_bytes=0) for step in (2, 4)])
    assert not re.search(r"\bsent\b", text_of(folder).partition("Finished")[2], re.IGNORECASE)
