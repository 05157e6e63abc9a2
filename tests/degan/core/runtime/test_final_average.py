"""All workers of a finished run have the same generator, in each mode that shares one."""

import itertools

import numpy as np
import pytest
import torch

import degan
from degan.core.runtime import final_average
from degan.core.runtime.final_average import FinalAverage, most_central
from peers.board import Board
from peers.errors import BusError
from tests.support.tiers import release_except

MODES = {
    "parameters": {"name": "partial_exchange"},
    "unbounded": {"name": "partial_exchange", "slack": None},
    "gradients": {"name": "partial_exchange", "exchange": "gradients"},
    "median": {"name": "partial_exchange", "reduce": "median"},
    "all-reduce": {"name": "partial_exchange", "route": "all_reduce"},
    "federated": {"name": "federated", "local_steps": 2},
    "reduced rounds": {"name": "federated", "local_steps": 2, "fraction": 1.0, "route": "all_reduce"},
    "multi-discriminator": {"name": "multi_discriminator"},
    "mixture": {"name": "mixture"},
}


def train(out, mode, processes=False, resume=False, **more):
    settings = {
        "peers": 3,
        "mode": mode,
        "data": {"name": "digits", "batch_size": 4},
        "model": {"name": "dcgan", "width": 2, "latent": 4},
        "run": {"steps": 4, "evaluate_every": 0, "snapshot_every": 0},
    }
    run = degan.train(settings | more, out=out, processes=processes, resume=resume)
    return [run.network(worker).state_dict() for worker in range(3)]


def equal_pairs(states) -> int:
    pairs = itertools.combinations(states, 2)
    return sum(all(torch.equal(one[name], other[name]) for name in one) for one, other in pairs)


@pytest.mark.slow
@pytest.mark.parametrize("mode", release_except(MODES, "parameters", "gradients"))
def test_all_workers_have_one_generator(mode, tmp_path, monkeypatch):
    agree = FinalAverage.agree

    def with_outlier_at_worker_0(self):
        if self._bus.worker == 0:
            self._vectors = {name: vector + 1000 for name, vector in self._vectors.items()}
            self._own = final_average.sketch_of(self._settings, self._vectors)
        agree(self)

    if mode == "parameters":
        monkeypatch.setattr(FinalAverage, "agree", with_outlier_at_worker_0)
    states = train(tmp_path / "run", MODES[mode])
    assert equal_pairs(states) == 3
    assert all(one.abs().max() < 100 for one in states[1].values())


@pytest.mark.costly
def test_also_as_processes_that_keep_no_result_and_when_resumed(tmp_path):
    more = {"bus": {"keep_result_h": 0}, "keep_local": ["discriminator"]}
    first = train(tmp_path / "run", MODES["parameters"], processes=True, **more)
    again = train(tmp_path / "run", MODES["parameters"], resume=True, **more)
    assert equal_pairs(first + again) == 15


@pytest.mark.costly
def test_a_generator_with_local_layers_stays_its_workers(tmp_path, monkeypatch):
    monkeypatch.setattr(FinalAverage, "agree", lambda self: pytest.fail("the generator is not shared"))
    assert equal_pairs(train(tmp_path / "run", MODES["parameters"], keep_local=["generator.*.bias"])) == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lost", "other values"])
def test_the_others_choose_again_if_the_chosen_worker_does_not_deliver(fault, tmp_path, monkeypatch):
    post = Board.post

    def failing(self, fields, vectors=None, keep_s=None):
        if self._name == final_average.BOARD and self._bus.worker == 0:
            if fault == "lost":
                raise BusError("the node is gone")
            vectors = {name: vector + 1 for name, vector in vectors.items()}
        post(self, fields, vectors, keep_s)

    monkeypatch.setattr(Board, "post", failing)
    monkeypatch.setattr(final_average, "most_central", min)
    states = train(tmp_path / "run", MODES["parameters"], bus={"lease_s": 5})
    assert equal_pairs(states) == equal_pairs(states[1:]) == 1
    assert all(one.abs().mean() < 0.5 for one in states[1].values() if one.ndim == 4)


def test_the_choice_is_no_outlier():
    def choice(*values):
        return most_central({worker: np.array([value], np.float32) for worker, value in enumerate(values)})

    assert [choice(50, 1, 2, 3, 1e30), choice(np.nan, 5, 6), choice(2, 1), choice(np.nan, np.inf)] == [2, 1, 0, 0]
