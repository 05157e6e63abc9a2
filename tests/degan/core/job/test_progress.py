"""Progress lines against figures by hand, and the thread that makes them."""

import math
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import degan.settings
from degan.core.job import progress
from degan.core.job.progress import StepReport, WorkerProgress, text_of
from degan.utils.advancing import counted
from degan.utils.durations import duration


class StandInConsole:
    def __init__(self, has_bar: bool = False):
        self.has_bar, self.lines, self.bars, self.told = has_bar, [], [], threading.Event()
        self.activities = []

    def record_activity(self, activity, done=None, part="") -> None:
        self.activities.append(activity)

    def write(self, kind: str, text: str, **fields) -> None:
        self.lines.append((kind, text, fields))
        self.told.set()

    def draw(self, share: float | None, text: str = "") -> None:
        self.bars.append((share, text))
        self.told.set()


@pytest.fixture
def made():
    """A progress of a run of 2,000 steps with 3 workers, and its clock."""
    clock = SimpleNamespace(now_s=100.0)
    settings = degan.settings.load("smoke", ["peers=3", "run.steps=2000"])
    return WorkerProgress(StandInConsole(), settings, lambda: clock.now_s), clock


def moment(step: int, losses=None, live: int = 2, line=None, metrics=None) -> StepReport:
    return StepReport(step, {} if losses is None else losses, live, line or {}, metrics or {})


def test_an_evaluation_is_shown_instead_of_the_remaining_time(made):
    one, clock = made
    for step in (1999, 2000):
        clock.now_s += 1
        one.note(moment(step))
    with one.evaluating():
        assert text_of(one.fields(is_line=False)) == "step 2,000 of 2,000  evaluating"
        assert one._console.activities == ["evaluation"]
    assert one._console.activities == ["evaluation", None]
    assert "evaluating" not in text_of(one.fields(is_line=False))

    with one.evaluating():
        for _ in counted(range(4), "samples"):
            clock.now_s += 10
        assert text_of(one.fields(is_line=False)) == "step 2,000 of 2,000  evaluating (samples 75%)"


def test_the_figures_of_a_line(made):
    one, clock = made
    assert one.fields(is_line=True) == {}
    for step in range(1, 42):
        one.note(moment(step, {"d_loss": float(step), "g_loss": 1.0}, line={"staleness_max": 3}))
        clock.now_s += 0.5
    clock.now_s -= 0.5
    found = one.fields(is_line=True)
    # 40 steps in 20 s; the mean of 1 to 41 is 21; 1,959 steps are left.
    assert found == {
        "step": 41,
        "steps": 2000,
        "steps_per_s": 2.0,
        "left_s": 979.5,
        "losses": {"d_loss": 21.0, "g_loss": 1.0},
        "live_peers": 2,
        "peers": 2,
        "staleness": 3,
    }
    assert text_of(found) == (
        "step 41 of 2,000  2 steps/s  16 min left  d_loss 21  g_loss 1  peers 2 of 2  staleness 3"
    )
    # The next line is over the steps since this one; the time left is over all of them.
    clock.now_s += 20
    one.note(moment(61, {"d_loss": 5.0, "g_loss": 2.0}, live=1, metrics={"fid64_classifier": 45.25}))
    found = one.fields(is_line=True)
    assert (found["steps_per_s"], found["left_s"]) == (1.0, 1939 * 40 / 60)
    assert text_of(found) == (
        "step 61 of 2,000  1 steps/s  22 min left  d_loss 5  g_loss 2  classifier distance 45.25  peers 1 of 2"
    )


def test_a_bar_between_two_lines_takes_nothing_from_the_next_line(made):
    one, clock = made
    one.note(moment(1, {"loss": 1.0}))
    clock.now_s += 1
    one.note(moment(2, {"loss": 3.0}))
    assert one.fields(is_line=False) == one.fields(is_line=False) == one.fields(is_line=True)
    assert one.fields(is_line=False)["losses"] == {"loss": 3.0} and "steps_per_s" not in one.fields(is_line=False)


def test_a_worker_that_makes_no_step_shows_for_how_long(made):
    one, clock = made
    one.note(moment(7, {"loss": math.nan}))
    clock.now_s += 24
    assert text_of(one.fields(is_line=True)) == "step 7 of 2,000  no new step for 24 s  loss nan  peers 2 of 2"


def test_a_worker_without_peers_has_no_figure_of_them():
    for words in (["peers=1"], ["peers=3", "mode.name=local"]):
        one = WorkerProgress(StandInConsole(), degan.settings.load("smoke", words))
        one.note(moment(1, live=0, line={"staleness_max": 0}))
        assert one.fields(is_line=True).keys() == {"step", "steps", "losses"}


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        *((0.2, "0 s"), (99.4, "99 s"), (100, "2 min"), (5940, "99 min"), (6060, "1 h 41 min")),
        *((172_740, "47 h 59 min"), (172_800, "2 d 0 h"), (300_000, "3 d 11 h")),
    ],
)
def test_durations(seconds, text):
    assert duration(seconds) == text


@pytest.mark.parametrize("has_bar", [False, True])
def test_the_thread_writes_lines_and_draws(monkeypatch, has_bar):
    monkeypatch.setattr(progress, "LINE_S", 0.02)
    monkeypatch.setattr(progress, "DRAW_S", 0.01)
    console = StandInConsole(has_bar)
    one = WorkerProgress(console, degan.settings.load("smoke", ["run.steps=20"]))
    one.note(moment(5))
    one.start()
    assert console.told.wait(20)
    one.close()
    assert not one._thread.is_alive() and console.bars[-1] == (None, "")
    if has_bar:
        assert console.bars[0][0] == 0.25 and console.bars[0][1].startswith("step 5 of 20")
    else:
        assert console.lines[0][:2] == ("progress", text_of(console.lines[0][2])) and console.lines[0][2]["step"] == 5


def test_a_progress_that_never_began_can_be_closed(made):
    made[0].close()


def test_a_floor_does_not_take_the_place_of_its_metric(made):
    one, _ = made
    values = {"fd500_dinov2": 1101.0, "fd500_dinov2_floor": 146.0, "fid500_classifier": 9.0}
    one.note(moment(1, metrics=values | {"fid500_classifier_floor": 1.0}))
    fields = one.fields(is_line=True)
    assert (fields["fd"], fields["fid"]) == (1101.0, 9.0)
    assert text_of(fields) == "step 1 of 2,000  FD-DINOv2 1101 (floor 146, 500 samples)  peers 2 of 2"


def test_each_symptom_is_one_warning():
    console = StandInConsole()
    one = WorkerProgress(console, degan.settings.load("smoke"))
    untrained = {"coverage500_classes": 1.0, "classes": 10.0}
    for step in range(1, 1201):
        one.note(moment(step, line={"step": step, "d_loss": float(step < 600)}, metrics=untrained))
        if step % 50 == 0:
            one.warn_of_symptoms()
            assert len(console.lines) == (step >= 1050)
    one.note(moment(1201, metrics=untrained | {"copies500_dinov2": 0.1, "copies500_dinov2_floor": 0.0}))
    one.start()
    one.close()
    assert [text.partition(" (")[0] for kind, text, _ in console.lines if kind == "warning"] == [
        "The discriminator has won",
        "Samples are copies of training images",
        "Classes have collapsed",
    ]


def test_only_a_slow_stop_is_logged():
    console, clock = Mock(), Mock()
    progress = WorkerProgress(console, degan.settings.load("smoke"), clock)
    for now_s, lines in (10, 0), (12, 0), (13, 1), (14, 1):
        clock.return_value = now_s
        progress.show_stop("stopping", "has saved step 7")
        assert console.log.call_count == lines
    assert "has saved step 7" in console.log.call_args.args[0]
