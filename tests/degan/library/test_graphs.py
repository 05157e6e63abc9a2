"""Published algorithms on a graph, against the lines of their papers in one process."""

import math

import numpy as np
import pytest

from degan.settings.graph import graph_of
from tests.degan.library.teams import LR, STEPS, WORKERS, ByHand, Team, assert_follows, settings_of
from tests.support.classifiers import CLASSES

pytestmark = pytest.mark.slow

RING = {"kind": "ring"}


def mean_with_neighbours(settings, step: int, vectors: np.ndarray) -> np.ndarray:
    """For each worker the plain mean of its own vector and those that it receives, float64 (workers, size)."""
    graph = graph_of(settings)
    return np.stack([vectors[[worker, *graph.neighbours(worker, step)]].mean(axis=0) for worker in range(WORKERS)])


@pytest.mark.parametrize(
    ("name", "graph"),
    [("dpsgd", RING), ("epidemic_learning", {"kind": "epidemic", "degree": 1}), ("epidemic_learning", None)],
)
def test_a_worker_takes_the_mean_of_its_trained_model_and_those_that_come(name, graph):
    settings = settings_of(name, local_steps=2, **({"graph": graph} if graph else {}))
    hand = ByHand(settings)
    models = np.tile(hand.first, (WORKERS, 1))
    for step in range(1, STEPS + 1):
        trained = np.stack([hand.train(worker, models[worker], 2) for worker in range(WORKERS)])
        models = mean_with_neighbours(settings, step, trained)
    assert_follows(Team(settings).run().weights, models, hand.first)


def test_gradient_tracking_adds_the_new_gradient_and_takes_the_last_one_away():
    settings = settings_of("gradient_tracking", graph=RING)
    team, hand = Team(settings).run(), ByHand(settings)
    models = np.tile(hand.first, (WORKERS, 1))
    last = estimates = np.zeros_like(models)
    for step in range(1, STEPS + 1):
        gradients = np.stack([hand.gradient(worker, models[worker]) for worker in range(WORKERS)])
        estimates = estimates + gradients - last
        np.testing.assert_allclose(estimates.mean(axis=0), gradients.mean(axis=0), atol=1e-12)
        models = mean_with_neighbours(settings, step, models - LR * estimates)
        estimates, last = mean_with_neighbours(settings, step, estimates), gradients
    assert_follows(team.weights, models, hand.first)


def test_gradient_tracking_corrects_each_of_several_local_steps():
    """The corrections of all workers cancel, so the mean of the models moves by the workers' own gradients alone."""
    settings = settings_of("gradient_tracking", graph=RING, local_steps=3)
    team, hand = Team(settings, sync_every=1).run(), ByHand(settings)
    models = np.tile(hand.first, (WORKERS, 1))
    corrections = np.zeros_like(models)
    for step in range(1, STEPS + 1):
        trained = np.stack(
            [
                hand.train(
                    worker, models[worker], 3, correct=lambda gradient, weights, c=corrections[worker]: gradient + c
                )
                for worker in range(WORKERS)
            ]
        )
        changes = (models - trained) / (3 * LR)
        corrections = corrections - changes + mean_with_neighbours(settings, step, changes)
        models = mean_with_neighbours(settings, step, trained)
        found = np.stack([state["own.correction"] for state in team.states[step]])
        np.testing.assert_allclose(found, corrections, atol=1e-5)
        np.testing.assert_allclose(found.sum(axis=0), 0, atol=1e-5)
    assert_follows(team.weights, models, hand.first)


def test_choco_moves_by_what_the_neighbours_know_of_each_other():
    settings = settings_of("choco", graph=RING, share={"kind": "choco", "fraction": 0.2, "step_size": 0.4})
    hand = ByHand(settings)
    models, known = np.tile(hand.first, (WORKERS, 1)), None
    for step in range(1, STEPS + 1):
        trained = np.stack([hand.train(worker, models[worker]) for worker in range(WORKERS)])
        if known is None:
            known = trained.copy()
        for own, copy in zip(trained, known, strict=True):
            largest = np.argsort(-np.abs(own - copy))[: math.ceil(0.2 * own.size)]
            copy[largest] = own[largest]
        models = trained + 0.4 * (mean_with_neighbours(settings, step, known) - known)
    assert_follows(Team(settings).run().weights, models, hand.first)


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("graph", [{"kind": "epidemic", "degree": 2}, {"kind": "star"}, None])
def test_push_sum_splits_numerator_and_mass_among_the_readers(graph):
    settings = settings_of("push_sum", **({"graph": graph} if graph else {}))
    hand, edges = ByHand(settings), graph_of(settings)
    numerators, masses = np.tile(hand.first, (WORKERS, 1)), np.ones((WORKERS, 1))
    for step in range(1, STEPS + 1):
        models = numerators / masses
        numerators = numerators - LR * np.stack([hand.gradient(worker, models[worker]) for worker in range(WORKERS)])
        pushes = np.eye(WORKERS)
        for worker in range(WORKERS):
            pushes[list(edges.readers(worker, step)), worker] = 1
        pushes /= pushes.sum(axis=0)
        numerators, masses = pushes @ numerators, pushes @ masses
    assert graph is None or np.ptp(masses) > 0.1
    assert_follows(Team(settings).run().weights, numerators / masses, hand.first)


def two_bits(values: np.ndarray, density: float) -> np.ndarray:
    """The largest values of a chunk, each with the mean magnitude of its half."""
    sent, order = np.zeros_like(values), np.argsort(np.abs(values))[-math.ceil(density * values.size) :]
    for half in np.split(order, [order.size // 2]):
        sent[half] = np.sign(values[half]) * np.abs(values[half]).sum() / max(1, half.size)
    return sent


def test_sparseloco_sends_the_largest_values_of_each_layer_and_keeps_the_rest(monkeypatch):
    monkeypatch.setattr("degan.library.sparseloco.CHUNK", 47)
    settings = settings_of("sparseloco", local_steps=2, density=0.2, outer_lr=0.8)
    hand = ByHand(settings)
    model, errors = hand.first, np.zeros((WORKERS, hand.first.size))
    cuts = [*range(47, model.size - CLASSES, 47), model.size - CLASSES]
    assert len(cuts) > 2
    for _ in range(STEPS):
        errors = 0.95 * errors + [model - hand.train(worker, model, 2) for worker in range(WORKERS)]
        sent = [np.concatenate([two_bits(chunk, 0.2) for chunk in np.split(one, cuts)]) for one in errors]
        errors, model = errors - sent, model - 0.8 * np.mean(sent, axis=0)
    weights = Team(settings).run().weights
    assert (weights == weights[0]).all()
    assert_follows(weights, model, hand.first)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("name", ["choco", "epidemic_learning"])
def test_neutral_settings_are_dpsgd(name):
    whole = {"choco": {"share": {"kind": "choco", "fraction": 1.0, "step_size": 1.0}, "graph": RING}}
    complete = {"epidemic_learning": {"graph": {"kind": "epidemic", "degree": WORKERS - 1}}}
    neutral = (whole | complete)[name]
    expected = Team(settings_of("dpsgd", graph=RING if name == "choco" else {"kind": "complete"})).run()
    np.testing.assert_allclose(Team(settings_of(name, **neutral)).run().weights, expected.weights, atol=2e-6)


def test_states_that_are_freed_early_give_the_same_weights(monkeypatch):
    expected = Team(settings_of("dpsgd")).run().weights
    monkeypatch.setattr("peers.neighbours.states.MAX_KEPT_BYTES", 0)
    np.testing.assert_array_equal(Team(settings_of("dpsgd")).run().weights, expected)
