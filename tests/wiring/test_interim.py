"""An interim checkpoint under each kind of limit on the run's length."""

import contextlib
from unittest import mock

import pytest

import degan.settings
from degan.core.job.saving import Saver
from degan.training.optim.run_length import RunLength, Spent


@pytest.mark.parametrize("limit", ["run.steps=6", "run.minutes=1", "run.epochs=2"])
@pytest.mark.parametrize(("step", "is_final", "is_saved"), [(5, False, True), (6, False, False), (6, True, True)])
def test_the_last_step_is_saved_only_after_the_final_exchange(limit, step, is_final, is_saved):
    """A checkpoint of the last step marks the run as finished."""
    settings = degan.settings.load("smoke", [limit])
    site, mode, checkpoints = mock.Mock(), mock.Mock(), mock.Mock(steps=list, reporting=contextlib.nullcontext)
    site.workload = mock.Mock(["checkpoint"], settings=settings, learner=mock.Mock(is_midway=False))
    site.workload.checkpoint.return_value.step = step
    site.history.health.is_ruined = False
    mode.interim = lambda step: contextlib.nullcontext((step, ({}, {})))
    # The first step has taken a sixth of each limit.
    mode.length = RunLength.at_start(settings.run).after(1, [Spent(0, seconds=10, drawn=10, samples=30)], 0)

    saver = Saver(site, mode, checkpoints, mock.Mock(), lambda step: {})
    saver.step, saver.is_final = step, is_final
    saver.save_interim()
    assert checkpoints.save.called == is_saved
