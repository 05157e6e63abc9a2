"""The verdict in the report and on the terminal: what it calls a gain, and what it names."""

import json

import pytest

from degan.features.verdict import records as verdict
from degan.features.verdict import verdict_text
from degan.features.verdict.records import OfClass, Verdict
from degan.storage.runs.values import Comparison
from tests.degan.reports.reading import html_of, text_of
from tests.support.run_folders import Page, make_run

GAIN, LOSS = Comparison(800, 0.25, 0.7, 0.41, 0.49), Comparison(200, 0.97, 0.88, -0.14, -0.04)
UNCLEAR = Comparison(40, 0.7, 0.8, -0.02, 0.22)
CLASSES = [OfClass("<b>cat", 150, 100, 1, 0.9), OfClass("dog", 0, 100, 0, 0.6), OfClass("eel", 9, 0, None, None)]


def of(overall, own=None, step=1000):
    return Verdict(step=step, overall=overall, own=own, classes=CLASSES, seeds=3)


@pytest.mark.parametrize(
    ("verdicts", "words"),
    [
        ([of(GAIN)], "was a gain for worker 0: accuracy 25.0% alone, 70.0% together (+45.0 points, 95% interval +41.0"),
        ([of(UNCLEAR)], "was no clear gain or loss for worker 0"),
        ([of(LOSS)], "was a loss for worker 0"),
        ([of(GAIN, LOSS)], "on its own 1 class it was a loss: 97.0% alone"),
        ([of(GAIN), of(UNCLEAR), of(GAIN)], "a gain for 2 workers and no clear gain or loss for 1 worker."),
        ([of(GAIN, LOSS)] * 4, "a gain for all 4 workers; on a worker's own classes it was a loss for all 4 workers."),
        ([of(UNCLEAR)] * 3, "was no clear gain or loss for any of the 3 workers."),
        ([Verdict(step=1, why_not="no labels")] * 2, "No verdict: no labels."),
    ],
)
def test_the_sentence(verdicts, words):
    named = verdict_text.by_name(dict(enumerate(verdicts)), [])
    assert words in verdict_text.sentence(named)
    assert verdict_text.for_terminal(named).splitlines()[-1] == verdict_text.sentence(named)


def test_nothing_is_said_of_own_classes_if_the_training_data_is_unknown():
    classes = [OfClass("0", None, 797, 0.25, 0.7), OfClass("1", None, 3, 0, 1)]
    text = verdict_text.for_terminal({"a": Verdict(step=1, overall=GAIN, classes=classes)})
    assert "a, all 2 classes" in text and "1 (? + 3)" in text and text.endswith("+41.0 to +49.0).")


@pytest.mark.slow
def test_it_follows_the_samples_and_names_classes(tmp_path):
    run = make_run(tmp_path / "run")
    verdict.write(run / "w0", of(GAIN, LOSS))
    verdict.write(run / "w1", Verdict(step=1000, why_not="it is idle"))
    first, _, _ = html_of(run).partition('<section id="quality">')
    assert "<b>cat" not in first and Page(html_of(run))

    text = text_of(run)
    assert "worker 0, 2 of 3 classes 25.0% 70.0% gain +45.0 (+41.0 to +49.0)" in text
    assert "its own: <b>cat 97.0% 88.0% loss -9.0 (-14.0 to -4.0)" in text
    assert "no test samples of eel" in text and "worker 1: no verdict: it is idle" in text
    assert (
        text.index("Step 1,000") < text.index("Training together") < text.index("Workers")
        and "has continued" not in text
    )


@pytest.mark.slow
def test_an_old_verdict_is_marked_and_a_damaged_one_left_out(tmp_path):
    run = make_run(tmp_path / "run")
    verdict.write(run / "w0", of(GAIN, step=500))
    (run / "w1" / verdict.FILE).write_text(json.dumps({"step": 1000, "overall": {"alone": "much"}}))
    assert "verdict of step 500; the training has continued" in text_of(run)
    assert "a gain for worker 0" in text_of(run)


def test_a_reason_is_one_line_with_its_command_as_code(tmp_path):
    run = make_run(tmp_path / "run")
    verdict.write(run / "w0", Verdict(step=1000, why_not="run `a <b>`"))
    assert '<p class="note">No verdict: run <code>a &lt;b&gt;</code>.</p>' in html_of(run)


@pytest.mark.parametrize(
    ("alone", "together", "is_near"),
    [
        ((0.6, 0.5), (0.5, 0.6), True),
        ((1, 0.1), (1, 0), True),
        ((0.9, 0.8), (0.5, 0.5), False),
        ((0.5, 0.5), (1, 0.8), False),
    ],
)
def test_real_data_near_chance_is_named_whatever_the_frequent_and_the_unseen_classes_have(alone, together, is_near):
    classes = [OfClass("well", 900, 90, alone[0], together[0]), OfClass("ill", 100, 10, alone[1], together[1])]
    found = Verdict(step=1, overall=UNCLEAR, classes=[*classes, OfClass("unseen", 0, 50, 0, 0)])
    assert ("near chance" in " ".join(verdict_text.cautions({"a": found}))) == is_near
