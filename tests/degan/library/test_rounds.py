"""Published algorithms in rounds, against the lines of their papers in one process."""

import numpy as np
import pytest
import torch

from tests.degan.library.teams import LR, SAMPLES, STEPS, WORKERS, ByHand, Team, assert_follows, settings_of, stream
from tests.support.blocks import tiny_blocks
from tests.support.classifiers import new_classifier

pytestmark = pytest.mark.slow

LOCAL = 3
BY_SIZE = SAMPLES / SAMPLES.sum()
EVERYBODY = {"fraction": 1.0, "local_steps": LOCAL}


def tensor(values: np.ndarray) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.from_numpy(values.copy()))


def test_fedavg_is_the_mean_by_samples_of_the_trained_models():
    settings = settings_of("fedavg", **EVERYBODY)
    hand = ByHand(settings)
    model = hand.first
    for _ in range(STEPS):
        model = BY_SIZE @ [hand.train(worker, model, LOCAL) for worker in range(WORKERS)]
    assert_follows(Team(settings).run().weights, model, hand.first)


def test_fedper_averages_all_but_the_last_layer():
    settings = settings_of("fedper", "mlp", **EVERYBODY)
    networks = [new_classifier(settings).modules["classifier"] for _ in range(WORKERS)]
    batches = [stream(worker) for worker in range(WORKERS)]
    for _ in range(STEPS):
        for network, next_batch in zip(networks, batches, strict=True):
            for samples, labels in (next_batch() for _ in range(LOCAL)):
                loss = torch.nn.functional.cross_entropy(network(samples), labels)
                for one, gradient in zip(
                    network.parameters(), torch.autograd.grad(loss, network.parameters()), strict=True
                ):
                    one.data -= LR * gradient
        for copies in list(zip(*(network.parameters() for network in networks), strict=True))[:-2]:
            mean = sum(share * one.data for share, one in zip(BY_SIZE, copies, strict=True))
            for one in copies:
                one.data.copy_(mean)
    found = [learner.modules["classifier"] for learner in Team(settings).run().learners]
    for one, expected in zip(found, networks, strict=True):
        torch.testing.assert_close(one.state_dict(), expected.state_dict(), atol=2e-6, rtol=0)
    assert not torch.allclose(*(list(one.parameters())[-1] for one in found[:2]), atol=0.01)


def test_fedprox_pulls_the_workers_to_the_shared_model():
    settings = settings_of("fedprox", mu=0.7, **EVERYBODY)
    hand = ByHand(settings)
    model = hand.first
    for _ in range(STEPS):
        shared = model

        def proximal(gradient, weights, shared=shared):
            return gradient + 0.7 * (weights - shared)

        model = BY_SIZE @ [hand.train(worker, shared, LOCAL, correct=proximal) for worker in range(WORKERS)]
    assert_follows(Team(settings).run().weights, model, hand.first)


def test_fednova_normalises_the_changes_of_workers_that_take_fewer_steps():
    settings = settings_of("fednova", fraction=1.0, local_steps=5, stragglers={"fraction": 0.5, "local_steps": 2})
    team, hand = Team(settings).run(), ByHand(settings)
    taken = team.drawn[1]
    assert sorted(taken) == [2, 2, 5, 5] and (team.drawn[1:] == taken).all()
    model = hand.first
    for _ in range(STEPS):
        directions = [(model - hand.train(worker, model, taken[worker])) / taken[worker] for worker in range(WORKERS)]
        model = model - (BY_SIZE @ taken) * (BY_SIZE @ directions)
    assert_follows(team.weights, model, hand.first)


def test_fednova_counts_the_square_root_of_adams_steps():
    mode = {"fraction": 1.0, "local_steps": 9, "stragglers": {"fraction": 0.5, "local_steps": 1}}
    settings = settings_of("fednova", steps=1, optimiser={"algorithm": "adam", "lr": 0.01}, **mode)
    team, hand = Team(settings).run(), ByHand(settings)
    taken = team.drawn[1]
    work, changes = np.sqrt(taken), []
    for worker in range(WORKERS):
        weights = tensor(hand.first)
        adam = torch.optim.Adam([weights], lr=0.01, betas=settings.optimiser.betas)
        for _ in range(taken[worker]):
            weights.grad = torch.from_numpy(hand.gradient(worker, weights.detach().numpy()))
            adam.step()
        changes.append((weights.detach().numpy() - hand.first) / work[worker])
    expected = hand.first + (BY_SIZE @ work) * (BY_SIZE @ changes)
    np.testing.assert_allclose(team.weights[0], expected, atol=1e-4)


def test_scaffold_keeps_controls_whose_mean_all_workers_know():
    """Half of the workers take part in a round; the equations are those of option II, with the learning rate."""
    settings = settings_of("scaffold", eta_g=0.9, fraction=0.5, local_steps=LOCAL)
    team, hand = Team(settings, sync_every=1).run(), ByHand(settings)
    model, shared, controls = hand.first, np.zeros_like(hand.first), np.zeros((WORKERS, hand.first.size))
    for step in range(1, STEPS + 1):
        cohort = np.flatnonzero(team.drawn[step])
        assert len(cohort) == WORKERS / 2
        trained, before = {}, controls.copy()
        for worker in cohort:

            def corrected(gradient, weights, worker=worker, shared=shared, before=before):
                return gradient - before[worker] + shared

            trained[worker] = hand.train(worker, model, LOCAL, correct=corrected)
            controls[worker] = before[worker] - shared + (model - trained[worker]) / (LOCAL * LR)
        model = model + 0.9 * (np.mean(list(trained.values()), axis=0) - model)
        shared = shared + len(cohort) / WORKERS * (controls - before)[cohort].mean(axis=0)
        found = [state["own.control"] for state in team.states[step]]
        np.testing.assert_allclose(found, controls, atol=1e-5)
        for state in team.states[step]:
            np.testing.assert_allclose(state["shared.control"], np.mean(found, axis=0), atol=1e-6)
    assert len(set(map(tuple, team.drawn[1:]))) > 1, "the cohorts change"
    assert_follows(team.weights, model, hand.first)


@tiny_blocks("degan.library", 7)
def test_diloco_is_torchs_nesterov_on_the_mean_change():
    settings = settings_of("diloco", local_steps=LOCAL)
    hand = ByHand(settings)
    model = tensor(hand.first)
    outer = torch.optim.SGD([model], lr=0.7, momentum=0.9, nesterov=True)
    for _ in range(STEPS):
        before = model.detach().numpy().copy()
        trained = [hand.train(worker, before, LOCAL) for worker in range(WORKERS)]
        model.grad = torch.from_numpy(before - np.mean(trained, axis=0))
        outer.step()
    assert_follows(Team(settings).run().weights, model.detach().numpy(), hand.first)


@pytest.mark.parametrize("schedule", [None, "linear"])
def test_slowmo_has_its_momentum_in_units_of_the_learning_rate(schedule):
    settings = settings_of("slowmo", alpha=0.8, beta=0.6, local_steps=LOCAL, optimiser={"schedule": schedule})
    hand = ByHand(settings)
    model, momentum = hand.first, np.zeros_like(hand.first)
    for step in range(STEPS):
        gamma = LR * (1 - step / STEPS if schedule else 1)
        trained = [hand.train(worker, model, LOCAL, gamma) for worker in range(WORKERS)]
        momentum = 0.6 * momentum + (model - np.mean(trained, axis=0)) / gamma
        model = model - 0.8 * gamma * momentum
    assert_follows(Team(settings).run().weights, model, hand.first)


def test_fedadam_is_torchs_adam_long_after_its_beginning():
    """Adam's corrections for the beginning have then gone; its second moment is set to where FedAdam begins."""
    settings = settings_of("fedadam", eta=0.05, tau=0.01, weighting="uniform", **EVERYBODY)
    hand = ByHand(settings)
    model = tensor(hand.first)
    adam = torch.optim.Adam([model], lr=0.05, betas=(0.9, 0.99), eps=0.01)
    zeros = torch.zeros_like(model)
    adam.state[model] = {"step": torch.tensor(1e6), "exp_avg": zeros.clone(), "exp_avg_sq": zeros + 0.01**2}
    for _ in range(STEPS):
        before = model.detach().numpy().copy()
        trained = [hand.train(worker, before, LOCAL) for worker in range(WORKERS)]
        model.grad = torch.from_numpy(before - np.mean(trained, axis=0))
        adam.step()
    assert_follows(Team(settings).run().weights, model.detach().numpy(), hand.first)


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(
    ("name", "neutral"),
    [
        ("fedprox", {"mu": 0.0}),
        ("fednova", {}),
        ("diloco", {"outer_lr": 1.0, "outer_momentum": 0.0, "weighting": "size"}),
        ("slowmo", {"alpha": 1.0, "beta": 0.0, "weighting": "size"}),
    ],
)
def test_neutral_settings_are_fedavg(name, neutral):
    expected = Team(settings_of("fedavg", **EVERYBODY)).run()
    found = Team(settings_of(name, **{**EVERYBODY, **neutral})).run()
    np.testing.assert_allclose(found.weights, expected.weights, atol=2e-6)


@pytest.mark.parametrize("name", ["fednova", "scaffold", "diloco", "slowmo", "fedadam"])
@tiny_blocks("degan.library", 7)
def test_running_statistics_are_averaged_and_take_no_outer_step(name):
    """A step with momentum could make a variance negative."""
    stragglers = {"fraction": 0.5, "local_steps": 1}
    more = {"kind": "resnet-batch", "steps": 1, "weighting": "uniform", **EVERYBODY, "stragglers": stragglers}
    first = new_classifier(settings_of(name, **more)).statistics()
    expected, found = (Team(settings_of(one, **more)).run().learners[1].statistics() for one in ("fedavg", name))
    assert np.abs(expected - first).max() > 0.01
    np.testing.assert_allclose(found, expected, atol=1e-6)
