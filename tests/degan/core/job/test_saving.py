"""An interim checkpoint of degan's own networks has no trial step, and no half of a step."""

import contextlib
from unittest import mock

import numpy as np
import pytest
import torch

import degan.settings
from degan.core.job import saving
from degan.training import build
from peers import activity


@pytest.fixture
def stopping(monkeypatch):
    """A learner that is asked to stop after step 1, its saver, and the function that writes a checkpoint."""
    monkeypatch.setattr(saving, "QUICK_STOP_S", -1.0)
    settings = degan.settings.load("smoke")
    learner = build.build(settings, (1, 8, 8), 1, 0, torch.device("cpu"))
    site, mode, checkpoints = mock.Mock(), mock.Mock(), mock.Mock(steps=list, reporting=contextlib.nullcontext)
    site.workload = mock.Mock(["checkpoint"], settings=settings, learner=learner)
    site.workload.checkpoint.return_value.step = 1
    site.history.health.is_ruined = False
    mode.length.last = 9
    mode.interim = lambda step: contextlib.nullcontext((step, ({}, {})))
    return learner, saving.Saver(site, mode, checkpoints, mock.Mock(), lambda step: {}), checkpoints.save


def test_a_save_waits_until_a_trial_step_is_undone(stopping):
    learner, saver, save = stopping
    with saver.watching(1):
        learner.load_gradient(np.ones(learner.size, np.float32), 1.0)
        with learner.looking_ahead():
            activity.safe_point()
        assert not save.called
        activity.safe_point()
    assert save.called


def test_an_error_between_the_steps_of_two_networks_saves_nothing(stopping, monkeypatch):
    learner, saver, save = stopping
    monkeypatch.setattr(learner, "_step_local", mock.Mock(side_effect=RuntimeError("a loader has died")))
    with pytest.raises(RuntimeError), saver.watching(1):
        learner.apply((0, learner.size), np.ones(learner.size, np.float32))
    assert not save.called
