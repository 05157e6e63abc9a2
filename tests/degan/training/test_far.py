"""Learners whose tensors are far from the processor, as on a GPU: arrays are copies, and one copy ends a step."""

import itertools

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from degan.assemble import program_of
from degan.core.runtime import training
from degan.core.runtime.alone import AloneRunner
from degan.training.learner import flat
from degan.training.learner import gradient_learner as base
from tests.degan.modes import test_oracles as oracles
from tests.degan.training.test_step import DESCENT, experiment, new_pair, reals
from tests.support.classifiers import experiment as of_classifier
from tests.support.classifiers import new_classifier, stream
from tests.support.fleets import memory_buses
from tests.support.learner_views import counters_of, fill, vectors_of


@pytest.fixture
def move_away(monkeypatch):
    """Makes new learners as if they were on a GPU."""

    def move():
        original = base.GradientLearner.__init__

        def init(self, *arguments):
            original(self, *arguments)
            self._is_on_cpu = False

        monkeypatch.setattr(base.GradientLearner, "__init__", init)
        for module in (base, training):
            monkeypatch.setattr(module, "to_numpy", lambda tensor: flat.to_numpy(tensor).copy())

    return move


def trained(learner, settings, next_batch, steps=4, lags=False):
    mode = AloneRunner(program_of(settings), 0, learner)
    found = [mode.step(step, next_batch, is_sync_point=not lags or step == steps) for step in range(1, steps + 1)]
    return found, vectors_of(learner), mode.stats()["dropped"]


def assert_same(first, second):
    assert first[0] == second[0] and first[2] == second[2]
    for name, values in first[1].items():
        np.testing.assert_array_equal(values, second[1][name], err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("updates", ["simultaneous", "alternating"])
def test_a_gan_far_away_trains_to_the_same_bits(move_away, updates):
    settings = experiment(model="dcgan", mode={"updates": updates}, clip=0.5)

    def run():
        data, batches = reals(settings), iter(range(1, 9))

        def next_batch():
            batch = next(data)
            # The gradient of one step is not finite.
            return batch._replace(samples=batch.samples * torch.inf) if next(batches) == 2 else batch

        return trained(new_pair(settings), settings, next_batch)

    expected = run()
    move_away()
    found = run()
    assert found[2] == {"own_not_finite": 1}
    assert np.isnan([line["d_loss"] for line in found[0]]).tolist() == [False, True, False, False]
    assert_same(([expected[0][i] for i in (0, 2, 3)], *expected[1:]), ([found[0][i] for i in (0, 2, 3)], *found[1:]))


@pytest.mark.slow
def test_a_skip_that_the_host_hears_of_late_only_moves_an_update_of_the_ema(move_away):
    settings = experiment(model="dcgan", mode={"updates": "alternating"})

    def run():
        data, batches, pair = reals(settings), itertools.count(1), new_pair(settings)

        def next_batch():
            batch = next(data)
            return batch._replace(samples=batch.samples * torch.inf) if next(batches) in (2, 3, 6) else batch

        return *trained(pair, settings, next_batch, steps=12, lags=True)[1:], counters_of(pair)

    expected, began = run(), vectors_of(new_pair(settings))
    move_away()
    found = run()
    assert found[1:] == expected[1:]
    for name, values in expected[0].items():
        limit = 1e-3 * np.linalg.norm(values - began[name]) if name.startswith("ema") else 0
        assert np.linalg.norm(found[0][name] - values) <= limit, name


def test_statistics_that_overflow_far_away_are_set_back(move_away):
    move_away()
    settings = experiment(model="dcgan")
    pair, real = new_pair(settings), next(reals(settings))
    original, before = pair.gradients, pair.statistics()

    def gradients(section, batch):
        step = original(section, batch)
        fill(pair.discriminator, np.inf, 1)
        return step

    pair.gradients = gradients
    mode = AloneRunner(program_of(settings), 0, pair)
    mode.step(1, lambda: real, is_sync_point=False)
    assert mode.stats()["dropped"] == {"own_not_finite": 1}
    np.testing.assert_array_equal(pair.statistics(), before)


def test_a_classifier_far_away_trains_to_the_same_bits(move_away):
    settings = of_classifier()
    expected = trained(new_classifier(settings), settings, stream(0))
    move_away()
    assert_same(trained(new_classifier(settings), settings, stream(0)), expected)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("exchange", ["gradients", "parameters"])
def test_workers_far_away_exchange_the_same_values(move_away, exchange):
    settings = oracles.experiment(2, exchange=exchange, parts=2, slack=0, codec="raw")
    expected = oracles.train_fleet(settings, memory_buses(2), 3)
    move_away()
    for pair, other in zip(oracles.train_fleet(settings, memory_buses(2), 3), expected, strict=True):
        oracles.assert_equal(oracles.final(pair), oracles.final(other))


class Waits(TorchDispatchMode):
    """Counts where Python asks for the value of a tensor, for which it would wait for a GPU."""

    count = 0

    def __torch_dispatch__(self, function, types, arguments=(), named=None):
        self.count += function is torch.ops.aten._local_scalar_dense.default
        return function(*arguments, **(named or {}))


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["non_saturating", "wasserstein_gp"])
def test_a_step_waits_for_nothing_but_its_figures(move_away, monkeypatch, loss):
    move_away()
    settings = experiment(loss, model="dcgan", r1=1.0, clip=0.5, **DESCENT)
    pair, data, copies = new_pair(settings), reals(settings), []
    mode, tolist = AloneRunner(program_of(settings), 0, pair), torch.Tensor.tolist
    mode.step(1, lambda: next(data), is_sync_point=False)
    monkeypatch.setattr(torch.Tensor, "tolist", lambda tensor: copies.append(tensor.shape) or tolist(tensor))
    monkeypatch.setattr(base, "to_numpy", lambda tensor: pytest.fail("a vector was copied"))
    with Waits() as waits:
        mode.step(2, lambda: next(data), is_sync_point=False)
    assert waits.count == 0 and copies == [(4,)]
