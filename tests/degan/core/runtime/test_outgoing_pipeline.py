"""Noise on what leaves a worker, for algorithms other than gossip: the account, and the ways around it."""

import threading
from itertools import count

import numpy as np
import pytest

from degan.algorithms import OnGraph
from degan.assemble import program_of
from degan.core.runtime.graph.channel import Channel
from degan.core.runtime.graph.outgoing_pipeline import Release
from degan.features.privacy.gossip.accountant import account
from degan.features.privacy.gossip.guarantee import count_releases
from peers.neighbours.sharing import MODEL
from tests.support.algorithms import experiment_of
from tests.support.classifiers import new_classifier, stream
from tests.support.fleets import close, in_threads
from tests.support.gossips import Fleet

STEPS, STD, CLIP = 3, 0.5, 0.1
GAUSSIAN = {"kind": "gaussian", "std": STD, "clip": CLIP}


class Twice(OnGraph):
    """Two exchanges of two vectors, and local steps after them."""

    def step(self):
        for _ in range(2):
            received = self.exchange(model=self.model, change=self.gradient())
            self.model = received.mean("model")
        self.train()


class Hidden(OnGraph):
    """Never shows its model."""

    def step(self):
        self.apply(self.exchange(gradient=self.gradient()).mean("gradient"))


class Loaded(OnGraph):
    """Begins with a model that nobody else has."""

    def start(self):
        self.model = self.model + 100

    def step(self):
        self.model = self.exchange(model=self.model).mean("model")


def noisy(algorithm, workers=2, **noise):
    return experiment_of(algorithm, workers, {"run": {"steps": STEPS}}, noise=GAUSSIAN | noise, graph={"kind": "ring"})


@pytest.mark.parametrize("kind", ["gaussian", "anticorrelated"])
def test_the_account_is_that_of_the_best_attacker_on_what_leaves(kind, monkeypatch):
    """The releases themselves tell the noise in each of them, and the worst change is the longest one every time."""
    settings = noisy(Twice, kind=kind)
    releases = count_releases(program_of(settings), new_classifier(settings))
    assert releases == (2, 2)
    total = STEPS * releases.exchanges
    draws = iter(np.identity(total, np.float32))
    release = Release(settings, "change", 0, None)
    monkeypatch.setattr(release, "draw", lambda *at: lambda size: next(draws))
    noise = np.stack([release(1, 0, np.zeros(total, np.float32)) for _ in range(total)])
    of_vector = np.linalg.norm(np.linalg.solve(noise, np.full(total, 2 * CLIP)))
    found = account(settings, releases=releases)
    assert found.together == pytest.approx(np.sqrt(releases.vectors) * of_vector)
    assert found.pairs is None and "Twice" in found.why


def test_nothing_is_guaranteed_where_the_noises_would_cancel():
    found = account(noisy(Twice, kind="zip", own_noise=True))
    assert np.isinf(found.epsilon) and "known for gossip alone, and not for Twice" in found.gaps[0]


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_vector_that_is_not_finite_leaves_nothing_but_noise(value):
    """Its other values would leave without a clip."""
    release = Release(noisy(Twice), "change", 0, None)
    values = np.full(1000, 1e6, np.float32)
    values[3] = value
    assert np.abs(release(1, 0, values)).max() < 10 * STD and release.clipped == 1


def test_the_clip_goes_on_from_a_checkpoint():
    """The networks in a checkpoint may have trained since the last exchange."""
    settings = noisy(Twice)
    learner = new_classifier(settings)
    before, after = (Channel(settings, learner, MODEL, learner.size) for _ in range(2))
    before.begin(np.full(learner.size, 7, np.float32), 1, {})
    after.begin(np.zeros(learner.size, np.float32), 1, before.state())
    assert (after.release.known == 7).all()


def test_a_model_that_only_this_worker_has_is_clipped():
    fleet = Fleet(noisy(Loaded, std=1e-6))
    first = fleet.first.mean(axis=0)
    moved = fleet.run(1) - first
    assert np.linalg.norm(moved, axis=1).max() <= CLIP * 1.01


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Twice, Hidden])
def test_a_joiner_gets_no_training_that_the_noise_has_not_hidden(algorithm):
    fleet, has_left, has_joined = Fleet(noisy(algorithm)), threading.Event(), threading.Event()
    taken, bare = [], []

    def stay():
        fleet.live(0, STEPS)
        assert has_left.wait(30)
        next_batch = stream(0)
        for step in count(STEPS + 1):
            if has_joined.is_set():
                return
            fleet.modes[0].step(step, next_batch, False)
            bare.append(fleet.weights(0))

    def come_back():
        fleet.live(1, STEPS)
        fleet.modes[1].close()
        before = fleet.weights(1)
        again = fleet.mode(1, "b")
        has_left.set()
        assert again.begin([], {}, None) >= STEPS
        taken.extend([fleet.weights(1), before])
        has_joined.set()
        again.close()

    in_threads([stay, come_back])
    close(fleet.modes[:1])
    now, before = taken
    assert not any(np.array_equal(now, one) for one in bare)
    assert np.array_equal(now, before) == (algorithm is Hidden)


class Apart(OnGraph):
    """Each neighbour gets a vector of its own."""

    def step(self):
        received = self.exchange(lambda neighbour: {"mark": np.full(3, 1 + neighbour, np.float32)})
        self.note(**{f"of_{worker}": vectors["mark"][0] for worker, vectors in received.items()})


def test_a_byzantine_worker_changes_what_each_neighbour_gets(monkeypatch):
    monkeypatch.setenv("DEGAN_FAULTS", "w1:attack:sign_flip")
    fleet = Fleet(experiment_of(Apart, graph={"kind": "ring"}))

    def live(worker):
        fleet.modes[worker].begin([], {}, None)
        return fleet.modes[worker].step(1, stream(worker), False)

    honest, byzantine = in_threads([lambda: live(0), lambda: live(1)])
    close(fleet.modes)
    assert honest["of_1"] < 0 < honest["of_0"] and byzantine["of_0"] > 0
