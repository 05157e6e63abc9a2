"""Where a limit cuts a history, the newest entries stay. Each test exceeds its limit."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from degan.core.job.best_round import BestRound
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs import choice
from degan.storage.runs.folder import log_tail
from degan.utils.logs import LOG
from launch.hosts.export import checkpoints_in
from peers.averaging import SAVED
from peers.membership.sides import MAX_INCARNATIONS, History
from tests.degan.storage.artifacts.test_checkpoints import make
from tests.peers.test_streaming import open_worker  # noqa: F401
from tests.support.loops import settings_of


@pytest.mark.parametrize(("keep", "finals", "expected"), [(1, [3, 6, 9], [9, 12]), (2, [3, 6, 9], [6, 9, 11, 12])])
def test_a_run_that_is_extended_often_keeps_its_latest_ends(tmp_path, keep, finals, expected):
    workload = Mock(settings=settings_of(f"run.keep_checkpoints={keep}"))
    checkpoints, values = Checkpoints(tmp_path / "checkpoints", keep), {}
    for step in (*finals, 11, 12):
        # Each step is a run that resumes from the previous one.
        best = BestRound(workload, Mock(bus=None), tmp_path, print, bool)
        for previous in checkpoints.steps()[-1:]:
            best.load(values, previous, was_finished=previous in finals)
        checkpoint, values = make(step), best.values(step)
        checkpoint.values |= values
        checkpoints.save(checkpoint)
    assert choice.finals(values) == finals[-keep:]
    assert checkpoints.steps() == expected


def test_a_host_offers_its_newest_checkpoints(tmp_path):
    checkpoints = Checkpoints(tmp_path / "w0/checkpoints", 3)
    for step in (1, 2, 3):
        checkpoints.save(make(step))
    assert [int(Path(one).name) for one in checkpoints_in(tmp_path, 2)] == [2, 3]


def test_a_history_remembers_the_incarnations_that_it_has_met_last():
    history, met = History(), [f"life{number}" for number in range(MAX_INCARNATIONS + 2)]
    for incarnation in met:
        history.note_met([incarnation])
    assert list(history.incarnations) == met[2:]


def test_the_tail_of_a_log_has_its_last_lines(tmp_path):
    (tmp_path / LOG).write_text("".join(f"{number}\n" for number in range(9)))
    assert log_tail(tmp_path, 2) == ["7", "8"]


def test_a_state_of_averaging_lists_the_rounds_that_were_saved_last(open_worker):  # noqa: F811
    with open_worker(0, 1) as mean:
        for _ in range(SAVED + 2):
            mean.average()
            state = mean.state()
    assert state["rounds"] == list(range(3, SAVED + 3))
