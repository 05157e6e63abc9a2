"""A worker that mostly waits says so once, with options that work."""

import re
from unittest import mock

import pytest

import degan.settings
from degan.core.job.waiting import WaitWatch
from degan.features.script.iterations import Iterations
from peers import activity
from tests.support.loops import Live

SLOW = {"training": 2.0, "slow.2": 3.0, "link": 1.0}


def warnings(records, *overrides):
    watch = WaitWatch(degan.settings.load("smoke", overrides))
    return [said for record in records if (said := watch.warning(record, 20) if record else watch.restart())]


@pytest.mark.parametrize(
    "mode",
    [
        "partial_exchange",
        "partial_exchange, parts: auto",
        "partial_exchange, local_time_s: 0.1",
        "partial_exchange, exchange: gradients, reduce: sum",
        "partial_exchange, exchange: gradients, own: lookahead, lookahead_scale: 0.5",
        "partial_exchange, exchange: gradients, own: delayed, parts: 1, slack: 0, codec: rank4",
        "streaming_diloco",
    ],
)
def test_the_options_give_passes_that_outlast_the_present_step(mode):
    (said,) = warnings([SLOW] * 9, given := f"mode={{name: {mode}}}")
    assert "67%" in said and "worker 2" in said
    changed = degan.settings.load("smoke", [given, *said.split(" --set ")[1:]]).mode
    assert changed.local_time_s == 0.36 and changed.slack > 0


def test_a_script_gets_arguments_that_rounds_takes_and_that_keep_its_training_time():
    def said(*overrides):
        settings = degan.settings.load("smoke", ["mode.name=partial_exchange", "run.steps=1000", *overrides])
        with mock.patch.object(type(settings), "is_script", True):
            watch = WaitWatch(settings)
            return [watch.warning(SLOW, 20) for _ in range(3)][-1]

    rounds, seconds = re.search(r"rounds=(\d+), seconds=(\S+) instead of over and steps", said()).groups()
    passes = Iterations.of(int(rounds), None, None, float(seconds))
    assert passes.rounds * passes.seconds == pytest.approx(1000 * SLOW["training"] / 20, rel=0.01)
    assert f"--set run.steps={rounds}," in said()
    assert said("mode.local_time_s=0.1").endswith("--set mode.local_time_s=0.36")


def test_a_slow_link_is_named():
    assert "the network" in warnings([SLOW | {"link": 4.0}] * 3)[0]


@pytest.mark.parametrize(
    "records",
    [
        [SLOW | {"training": 7.0}] * 9,
        [SLOW | {"slow.2": 99.0}, SLOW, {"training": 2.0}] * 3,
        [SLOW, SLOW, None] * 3,
        [{"training": 2.0, "lost.1": 30.0, "joining.2": 30.0}] * 9,
        [{"training": 0.1, "link": 1.0}] * 9,
    ],
    ids=["a small share", "pauses", "evaluations", "faults", "a short run"],
)
def test_other_waits_are_left_alone(records):
    assert warnings(records) == []


@pytest.mark.parametrize(("evaluate_every", "count"), [(0, 1), (1, 0)])
def test_the_launcher_is_told_unless_the_peer_may_be_evaluating(tmp_path, monkeypatch, evaluate_every, count):
    live = Live(tmp_path, monkeypatch, log_every=1, evaluate_every=evaluate_every)
    live.at = dict.fromkeys(range(1, 7), lambda: activity.current().timesheet.seconds.update({"slow.1": 99.0}))
    live.run()
    assert sum(line.startswith("to the launcher") and "mode.local_time_s" in line for line in live.logged) == count
