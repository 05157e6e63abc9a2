"""`own: lookahead` against one process that follows the rule with torch.optim."""

import copy

import numpy as np
import pytest
import torch
from msgspec.structs import replace

import degan.settings
from degan.assemble import program_of
from degan.core.runtime.alone import AloneRunner
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.guard import NonFiniteGuard
from degan.training.learner.protocol import ALTERNATING_BY_TRIAL
from peers.vectors.partition import Schedule
from tests.degan.modes.test_oracles import SHAPE, assert_equal, batches, experiment, final, memory_buses, train_fleet
from tests.support.learner_views import unlabelled

WORKERS, STEPS = 3, 6


def gradients_by_hand(settings, parts, slack):
    """The gradient of each worker in each step, (steps, workers, size)."""
    pairs = [GanPair(settings, SHAPE, worker, torch.device("cpu")) for worker in range(WORKERS)]
    data = [batches(worker, STEPS) for worker in range(WORKERS)]
    whole, schedule = (0, pairs[0].size), Schedule(pairs[0].size, parts)
    weights = torch.nn.Parameter(torch.from_numpy(pairs[0].parameters(whole).copy()))
    adam = torch.optim.Adam([weights], settings.optimiser.generator_lr, settings.optimiser.betas)

    def step_with(gradient):
        weights.grad = torch.from_numpy(gradient.astype(np.float32))
        adam.step()

    window, sent, found = np.zeros((WORKERS, whole[1]), np.float32), [], []
    for step in range(STEPS):
        found.append([])
        for worker, pair in enumerate(pairs):
            before, state = weights.detach().clone(), copy.deepcopy(adam.state_dict())
            if (pending := window[worker] + sum(lumps[worker] for lumps in sent)).any():
                adam.param_groups[0]["betas"] = 0.0, settings.optimiser.betas[1]
                step_with(settings.mode.lookahead_scale * pending)
            pair.load_parameters(whole, weights.detach().numpy())
            found[-1].append(pair.gradients(whole, data[worker][step])[0].copy())
            weights.data.copy_(before)
            adam.load_state_dict(state)

        window += found[-1]
        part = slice(*schedule.slice(step + 1))
        sent.append(np.zeros_like(window))
        sent[-1][:, part], window[:, part] = window[:, part], 0
        if len(sent) > slack:
            step_with(sent.pop(0).mean(axis=0))
    return np.array(found)


def gradients_of_fleet(monkeypatch, settings):
    seen, gradients = {}, GanPair.gradients

    def spy(pair, section, batch):
        gradient, losses = gradients(pair, section, batch)
        seen.setdefault(pair, []).append(gradient.copy())
        return gradient, losses

    with monkeypatch.context() as patch:
        patch.setattr(GanPair, "gradients", spy)
        pairs = train_fleet(settings, memory_buses(WORKERS), STEPS)
    return np.stack([seen[pair] for pair in pairs], axis=1)


@pytest.mark.slow
@pytest.mark.parametrize(("parts", "slack", "scale"), [(4, 2, 1), (3, 0, 1), (1, 1, 1), (2, 1, 0.5)])
def test_each_gradient_is_taken_after_a_trial_step_with_the_pending_ones(monkeypatch, parts, slack, scale):
    ahead = experiment(WORKERS, own="lookahead", parts=parts, slack=slack, codec="raw", lookahead_scale=scale)
    delayed = experiment(WORKERS, own="delayed", parts=parts, slack=slack, codec="raw")
    expected = gradients_by_hand(ahead, parts, slack)
    error, without = (np.linalg.norm(gradients_of_fleet(monkeypatch, one) - expected) for one in (ahead, delayed))
    assert error < 0.01 * without


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(
    "block",
    [
        {"parts": 4, "slack": 2, "codec": "int8"},
        {"parts": 4, "slack": 2, "codec": "float16", "updates": "alternating"},
        {"parts": 2, "slack": 1, "codec": "topk"},
        {"parts": 1, "slack": 0, "codec": "rank4"},
    ],
)
def test_the_replicas_stay_bitwise_equal(block):
    first, *others = train_fleet(experiment(WORKERS, own="lookahead", **block), memory_buses(WORKERS), STEPS)
    for pair in others:
        assert_equal(final(pair), final(first))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("parts", "slack"), [(3, 2), (2, 1), (2, 2)])
def test_under_plain_sgd_it_equals_the_exchange_of_parameters(monkeypatch, parts, slack):
    """Each worker takes each gradient at the same weights, and the final models agree."""
    # The two exchanges round differently, and a ReLU's derivative jumps if that changes the sign of its input.
    for name in ("relu", "leaky_relu"):
        monkeypatch.setattr(torch.nn.functional, name, lambda x, *_, **__: torch.nn.functional.silu(x))

    def changes(**rule):
        settings = experiment(WORKERS, parts=parts, slack=slack, codec="raw", **rule)
        sgd = replace(settings.optimiser, algorithm="sgd", generator_lr=0.01, discriminator_lr=0.02)
        seen, gradients = {}, GanPair.gradients

        def spy(pair, *arguments):
            seen.setdefault(pair, []).append(pair.parameters((0, pair.size)).copy())
            return gradients(pair, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(GanPair, "gradients", spy)
            pairs = train_fleet(replace(settings, optimiser=sgd), memory_buses(WORKERS), STEPS)
        return np.array([[*seen[pair], pair.parameters((0, pair.size))] - seen[pair][0] for pair in pairs])

    before = changes(exchange="parameters")
    after, stale = (changes(exchange="gradients", own=own) for own in ("lookahead", "delayed"))
    error, without = (np.linalg.norm(one - before) / np.linalg.norm(before) for one in (after, stale))
    assert error < 1e-4 and without > 0.1


@pytest.mark.costly
def test_with_nothing_pending_it_is_the_full_exchange():
    ahead, full = (
        train_fleet(experiment(WORKERS, own=own, parts=1, slack=0, codec="raw"), memory_buses(WORKERS), STEPS)
        for own in ("lookahead", "delayed")
    )
    assert_equal(final(ahead[0]), final(full[0]))


ALTERNATING = {"own": "lookahead", "parts": 1, "slack": 0, "codec": "raw"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"optimiser": {"algorithm": "sgd", "momentum": 0.9, "generator_lr": 0.01, "discriminator_lr": 0.01}},
        {"optimiser": {"algorithm": "adamw", "accumulate": 2, "clip": 0.1}},
        {"regularisation": {"spectral_norm": True, "r1_gamma": 1}},
        {"loss": "wasserstein_gp", "regularisation": {"weight_clip": 0.01}},
        {"keep_local": ["discriminator"]},
        {"keep_local": ["discriminator.body.0.*"]},
    ],
    ids=str,
)
def test_alternating_updates_of_one_worker_are_those_of_the_local_mode(changes):
    ahead = degan.settings.changed(experiment(1, "alternating", **ALTERNATING), **changes)
    local = degan.settings.changed(ahead, mode={"name": "local", "updates": "alternating"})
    (pair,) = train_fleet(ahead, memory_buses(1), STEPS)
    alone = GanPair(local, SHAPE, 0, torch.device("cpu"))
    runner = AloneRunner(program_of(local), 0, alone)
    for step, real in enumerate(batches(0, STEPS), start=1):
        runner.step(step, lambda real=real: real, is_sync_point=False)
    # The end of an exchange computes the singular vectors again.
    assert_equal(final(pair), final(alone), but=("._u", "._v"))


@pytest.mark.costly
def test_each_generator_answers_the_discriminator_after_the_step_with_its_own_workers_gradient():
    settings = experiment(WORKERS, "alternating", **ALTERNATING)
    pairs = [GanPair(settings, SHAPE, worker, torch.device("cpu")) for worker in range(WORKERS)]
    data = [batches(worker, STEPS) for worker in range(WORKERS)]
    (whole,), (first, second) = pairs[0].sections("simultaneous"), pairs[0].sections("alternating")
    weights = torch.nn.Parameter(torch.from_numpy(pairs[0].parameters(whole).copy()))
    options = settings.optimiser.generator_lr, settings.optimiser.betas
    adam = torch.optim.Adam([weights], *options)

    for step in range(STEPS):
        total = torch.zeros_like(weights)
        for worker, pair in enumerate(pairs):
            trial = copy.deepcopy(adam)
            (ahead,) = trial.param_groups[0]["params"]
            ahead.grad = torch.zeros_like(weights)
            pair.load_parameters(whole, weights.detach().numpy())
            ahead.grad[slice(*first)] = torch.from_numpy(pair.gradients(first, data[worker][step])[0])
            trial.step()
            pair.load_parameters(first, ahead.detach().numpy()[slice(*first)])
            ahead.grad[slice(*second)] = torch.from_numpy(pair.gradients(second, None)[0])
            total += ahead.grad
        weights.grad = total / WORKERS
        adam.step()

    alternating, simultaneous = (
        train_fleet(experiment(WORKERS, updates, **ALTERNATING), memory_buses(WORKERS), STEPS)[0].parameters(whole)
        for updates in ("alternating", "simultaneous")
    )
    expected = weights.detach().numpy()
    assert np.linalg.norm(alternating - expected) < 0.01 * np.linalg.norm(simultaneous - expected)


def test_a_trial_step_with_a_gradient_that_is_not_finite_leaves_no_trace():
    settings = degan.settings.changed(
        experiment(1, "alternating", **ALTERNATING), regularisation={"spectral_norm": True}
    )
    pair = GanPair(settings, SHAPE, 0, torch.device("cpu"))
    before = copy.deepcopy(final(pair))
    (section,) = pair.sections(ALTERNATING_BY_TRIAL)
    gradient, _, is_usable = NonFiniteGuard(pair, print).gradients(
        section, unlabelled(torch.full((4, *SHAPE), torch.nan))
    )
    assert not is_usable and not gradient.any()
    assert_equal(final(pair), before, but=("num_batches_tracked",))
