"""What attackers learn: the fast method against dense matrices, against real messages, and against the worst change."""

from itertools import count

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.stats import norm

from degan.features.privacy.gossip.accountant import AttackerExposure, together
from degan.features.privacy.gossip.exposure import NO_TIME_LIMIT, TimeLimit, TooLongError
from degan.features.privacy.gossip.view import Mixing
from peers.graphs.graph import build
from tests.support.linear_gossip import Messages

EDGES = {
    "ring": [(worker, (worker + 1) % 6) for worker in range(6)],
    "path": [(0, 1), (1, 2), (2, 3)],
    # Workers with two, three and four neighbours.
    "kite": [(0, 1), (0, 2), (1, 2), (1, 3), (2, 3), (1, 4), (3, 4)],
}
KINDS = {
    "gaussian": {"noise": "gaussian"},
    "muffliato": {"noise": "muffliato", "rounds": 3},
    "chebyshev": {"noise": "muffliato", "rounds": 3, "accelerates": True},
    "anticorrelated": {"noise": "anticorrelated"},
    "zip": {"noise": "zip"},
    "zip, own noise": {"noise": "zip", "own_noise": True},
}


def weights_of(workers, edges):
    """Metropolis weights."""
    near = np.zeros((workers, workers), dtype=bool)
    near[tuple(np.array(edges).T)] = True
    near |= near.T
    degrees = near.sum(axis=1)
    found = near / (1 + np.maximum.outer(degrees, degrees))
    return found + np.diag(1 - found.sum(axis=1))


GRAPHS = {name: weights_of(max(map(max, edges)) + 1, edges) for name, edges in EDGES.items()}
RING, LINE = GRAPHS["ring"], GRAPHS["path"]


def mixing_of(weights, noise, rounds=1, accelerates=False, own_noise=False):
    rho = float(np.sort(np.abs(np.linalg.eigvalsh(weights)))[-2]) if accelerates else None
    return Mixing(noise, weights, rounds, rho, own_noise)


def messages_of(mixing, steps, absences=()):
    return Messages(mixing.noise, mixing.weights, steps, mixing.rounds, mixing.rho, mixing.own_noise, absences)


def seen(mixing, steps, every=1, absences=()):
    return AttackerExposure(mixing, steps, every, absences, NO_TIME_LIMIT)


def dense(messages, attackers, worker, every=1):
    """The larger signal of the two changes that `exposure` looks at."""
    enters = np.arange(messages.steps) % every == 0
    signs = np.where(enters, (-1.0) ** (np.cumsum(enters) - 1), 0.0)
    return max(messages.signal(attackers, worker, change) for change in (enters * 1.0, signs))


# On the path a worker has one neighbour, and no two noises that cancel.
WHERE = [("ring", kind) for kind in KINDS] + [("path", kind) for kind in KINDS if kind != "zip"] + [("kite", "zip")]


@pytest.mark.slow
@pytest.mark.parametrize(("graph", "kind"), WHERE)
@pytest.mark.parametrize("attackers", [(0,), (1,), (0, 2)], ids=str)
def test_the_filter_finds_what_the_dense_matrices_give(graph, kind, attackers):
    mixing, steps = mixing_of(GRAPHS[graph], **KINDS[kind]), 7
    messages = messages_of(mixing, steps)
    for every in (1, 3):
        found = seen(mixing, steps, every).by(attackers)
        for worker in set(range(len(mixing.weights))) - set(attackers):
            assert found[worker] == pytest.approx(dense(messages, attackers, worker, every), rel=1e-5), worker


@pytest.mark.parametrize("kind", KINDS)
def test_the_filter_knows_who_was_absent(kind):
    mixing, absences = mixing_of(GRAPHS["kite"], **KINDS[kind]), [{1}, set(), {0, 3}, {2}, set()]
    messages = messages_of(mixing, 5, absences)
    found = seen(mixing, 5, absences=[frozenset(absent) for absent in absences])
    for attackers in ([4], [0, 3]):
        signals = found.by(attackers)
        for worker in set(range(5)) - set(attackers):
            assert signals[worker] == pytest.approx(dense(messages, attackers, worker), rel=1e-5), worker


def test_two_neighbours_of_a_worker_on_a_ring_see_what_zip_hides_from_each():
    """Its two noises cancel, so the sum of the two messages is the state itself."""
    both = seen(mixing_of(RING, "zip"), 5)
    assert both.by([0, 2])[1] == np.inf
    assert np.isfinite(both.by([0])).all()


def connected(draw):
    """The weights of a random connected graph of 3 to 6 workers."""
    workers = draw(st.integers(3, 6))
    edges = {(draw(st.integers(0, worker - 1)), worker) for worker in range(1, workers)}
    edges |= {(one, other) for one in range(workers) for other in range(one + 1, workers) if draw(st.booleans())}
    return weights_of(workers, sorted(edges))


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(data=st.data(), kind=st.sampled_from(sorted(set(KINDS) - {"zip"})), steps=st.integers(1, 6))
def test_on_any_graph(data, kind, steps):
    weights = st.composite(connected)
    weights = data.draw(weights())
    mixing = mixing_of(weights, **KINDS[kind])
    pairs = seen(mixing, steps).pairs()
    # The names of the workers mean nothing.
    order = np.array(data.draw(st.permutations(range(len(weights)))))
    renamed = seen(mixing._replace(weights=weights[np.ix_(order, order)]), steps).pairs()
    assert np.allclose(renamed, pairs[np.ix_(order, order)], rtol=1e-5, atol=1e-7)
    # More steps tell more, and all others together know more than one of them.
    assert (seen(mixing, steps + 1).pairs() >= pairs - 1e-7).all()
    assert (pairs <= together(mixing, steps) * (1 + 1e-6)).all()
    worker = data.draw(st.integers(0, len(weights) - 1))
    messages = messages_of(mixing, steps)
    attacker = (worker + 1) % len(weights)
    assert pairs[worker, attacker] == pytest.approx(dense(messages, [attacker], worker), rel=1e-5, abs=1e-6)


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"zip"}))
@pytest.mark.parametrize("every", [1, 2])
def test_together_is_what_all_others_know(kind, every):
    mixing = mixing_of(LINE, **KINDS[kind])
    found = [seen(mixing, 6, every).by(set(range(4)) - {worker})[worker] for worker in range(4)]
    assert together(mixing, 6, every) == pytest.approx(max(found), rel=1e-6)


def test_together_with_absences():
    mixing = mixing_of(LINE, "zip", own_noise=True)
    absences = [frozenset(), frozenset({1}), frozenset({0, 3}), frozenset(), frozenset({2})]
    found = [seen(mixing, 5, 1, absences).by(set(range(4)) - {worker})[worker] for worker in range(4)]
    assert together(mixing, 5, 1, absences) == pytest.approx(max(found), rel=1e-6)
    assert together(mixing, 5) < together(mixing, 5, 1, absences), "the noises of absent workers do not cancel"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gaussian", "muffliato", "anticorrelated"])
def test_steps_that_are_multiplied_out_are_as_good_as_steps_that_are_followed(kind):
    mixing = mixing_of(RING, **KINDS[kind])
    ticks = count()
    quick = AttackerExposure(mixing, 1_000, 1, [], TimeLimit(clock=ticks.__next__)).by([0])
    followed = seen(mixing, 1_000, 1, [frozenset()] * 1_000).by([0])
    assert np.allclose(quick, followed, rtol=1e-5)
    if kind != "anticorrelated":
        assert next(ticks) < 300


def test_a_deadline_ends_the_work():
    def pairs(wait_s):
        return AttackerExposure(mixing_of(RING, "zip"), 10, 1, [], TimeLimit(wait_s, count().__next__)).pairs()

    # One look at the clock a step; on a ring all workers see the same.
    assert pairs(10).shape == (6, 6)
    with pytest.raises(TooLongError):
        pairs(9)


@pytest.mark.slow
@pytest.mark.parametrize("graph", [("ring", {}), ("regular", {"degree": 4}), ("torus", {})], ids=lambda graph: graph[0])
@pytest.mark.parametrize("rounds", [1, 2])
def test_no_other_change_of_the_updates_shows_much_more(graph, rounds):
    """The worst change of all may turn in every step; its signal is at most 3% larger (measured: 2.1%)."""
    name, options = graph
    steps = 16
    mixing = Mixing("muffliato", build(name, 16, **options).matrix(), rounds)
    found, messages = seen(mixing, steps).by([0]), messages_of(mixing, steps)
    updates, noise = messages.known([0])
    seen_noise = np.linalg.pinv(noise @ noise.T, rcond=1e-12, hermitian=True)
    random = np.random.default_rng(0)
    for worker in range(1, 16):
        gram = updates[worker].T @ seen_noise @ updates[worker]
        turns = random.normal(size=(steps, steps))
        for _ in range(300):
            turns = gram @ turns
            turns /= np.linalg.norm(turns, axis=1, keepdims=True) + 1e-300
        worst = np.sqrt((turns * (gram @ turns)).sum())
        assert worst / 1.03 <= found[worker] <= worst * 1.001 or worst < 1e-3


@pytest.mark.parametrize("steps", [1, 3, 12])
@pytest.mark.parametrize("graph", GRAPHS)
def test_the_exact_signal_is_at_most_the_bound_of_muffliato(graph, steps):
    """Theorem 11 of arXiv 2206.05091 adds up the signals of single messages. It has one round a step."""
    weights = GRAPHS[graph]
    powers = [np.linalg.matrix_power(weights, lag) for lag in range(steps)]
    pairs = seen(mixing_of(weights, "gaussian"), steps).pairs()
    for attacker in range(len(weights)):
        senders = [sender for sender in np.flatnonzero(weights[attacker]) if sender != attacker]
        single = [sum(power[:, sender] ** 2 / (power[:, sender] ** 2).sum() for sender in senders) for power in powers]
        bound = sum((steps - lag) * single[lag] for lag in range(steps))
        others = np.arange(len(weights)) != attacker
        assert (pairs[others, attacker] ** 2 <= np.minimum(bound, steps)[others] * (1 + 1e-6)).all()


def test_in_several_rounds_a_neighbour_solves_the_equations():
    """One noise is in several messages. So their signals do not add up, and the sum over them is no bound."""
    three = seen(mixing_of(RING, "muffliato", rounds=3), 1).by([0])
    assert three == pytest.approx([0, 1, 1, 1, 1, 1])
    powers = [np.linalg.matrix_power(RING, lag) for lag in range(3)]
    assert sum(power[3, sender] ** 2 / (power[sender] ** 2).sum() for power in powers for sender in (1, 5)) < 0.2


def test_a_worker_that_reacts_passes_on_more_than_a_pair_sees_but_not_more_than_all_know():
    """Worker 1 of the path tells by its own update what it believes about worker 0; worker 2 listens."""
    weights, steps, change, size = weights_of(3, [(0, 1), (1, 2)]), 2, 3.0, 200_000
    random = np.random.default_rng(0)
    truth = random.integers(0, 2, size)
    first, second = random.normal(size=(2, 3, size))
    states = np.stack([change * truth, 0 * truth, 0 * truth]) + first
    belief = np.where(states[0] > change / 2, change / 2, -change / 2)
    states = weights @ states + np.stack([change * truth, belief, 0 * truth]) + second
    # Worker 2 takes away what it knows: the first states of worker 1 and its own.
    heard = states[1] - weights[1, 1] * first[1] - weights[1, 2] * first[2]
    right = ((heard > np.median(heard)) == truth).mean()
    pair, most = change * seen(mixing_of(weights, "gaussian"), steps).by([2])[0], change * np.sqrt(steps)
    assert norm.cdf(pair / 2) + 0.1 < right <= norm.cdf(most / 2)
