"""Rounds by the clock: each worker trains for a time, and its answer counts by the steps that it could take."""

import time

import pytest
import torch

import degan.settings
from degan.assemble import program_of
from degan.core.runtime.connect import limits
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.training.tasks.task_learner import TaskLearner
from tests.support.federations import Fleet, experiment
from tests.support.leaves import plain
from tests.support.memory_bus import MemoryHub

MODEL = {"classifier": {"name": "mlp", "hidden": 3, "image_size": 4}, "model": None}


def settings_of(**mode):
    data = {key: value for key, value in plain("seed", **MODEL, mode=mode).items() if value is not None}
    return degan.settings.build(data)


@pytest.mark.parametrize("pause_s", [0.0, 0.02])
def test_a_worker_trains_for_the_time_and_tells_its_steps(pause_s):
    # The loss stays that of the start, however many steps this machine takes.
    settings = degan.settings.changed(settings_of(name="fednova", local_time_s=0.1), optimiser={"lr": 1e-9})
    training = Training(settings, TaskLearner(settings, (1, 4, 4), 2, torch.device("cpu")), print)
    drawn = []

    def next_batch():
        time.sleep(pause_s)
        drawn.append(Batch(torch.zeros(2, 1, 4, 4), torch.zeros(2, dtype=torch.int64)))
        return drawn[-1]

    training.begin(next_batch)
    began = time.monotonic()
    assert training.train() == len(drawn) >= 1 and time.monotonic() - began >= 0.1
    assert pause_s == 0.0 or len(drawn) <= 6
    assert 0.5 < training.losses["c_loss"] < 1.0, "the mean of the steps that were taken"


def fleet_of(workers, **mode):
    hub = MemoryHub()
    return Fleet(experiment(workers, **mode), [hub.bus(worker, ()) for worker in range(workers)])


@pytest.mark.parametrize("name", ["federated", "fedavg"])
def test_the_plain_mean_trains_by_the_clock(name):
    fleet = fleet_of(2, name=name, local_time_s=0.02)
    fleet.run(2)
    assert fleet.stats[0]["answered"] == 2


def test_a_worker_waits_for_longer_than_a_round_takes():
    assert limits(settings_of(name="fednova", local_time_s=1800))["stall_timeout_s"] > 1800 + 300


def test_the_rehearsal_does_not_take_the_time_of_a_round():
    settings = settings_of(name="fednova", local_time_s=1800)
    assert program_of(settings).rehearse(TaskLearner(settings, (1, 4, 4), 2, torch.device("cpu"))).answer["work"] == 1


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("name", ["fednova", "fedavg"])
def test_one_fast_site_among_slow_ones_is_not_left_out(name, monkeypatch):
    # The stragglers' steps stand in for the clock.
    monkeypatch.setattr(Training, "_data_for", lambda self, time_s: self.data(self.steps))
    fleet = fleet_of(4, name=name, local_time_s=1, local_steps=20, stragglers={"fraction": 0.75, "local_steps": 1})
    fleet.run(4)
    assert fleet.stats[0]["answered"] == 4 and not fleet.stats[0]["dropped"]


def test_a_hundred_times_the_norm_is_left_out_of_the_first_round_and_its_site_is_told(monkeypatch):
    monkeypatch.setenv("DEGAN_FAULTS", "w2:attack:scale")
    fleet = fleet_of(3, local_steps=2, more={"bus": {"begin_with": 3}})
    fleet.run(1)
    assert "0: round 1: the result of worker 2 is far larger than usual; left out" in fleet.lines
    assert [line[0] for line in fleet.lines if "has left this worker's answer out" in line] == ["2"]
