"""Own algorithms on a graph: vectors that seldom change travel seldom, and results stay as they were."""

import itertools
import threading

import numpy as np
import pytest

from degan.algorithms import OnGraph
from degan.errors import UsageError
from tests.support.algorithms import experiment_of
from tests.support.fleets import close, in_threads
from tests.support.gossips import Fleet

pytestmark = pytest.mark.slow

WORKERS, STEPS, SIZE = 4, 7, 5000


def run(algorithm: type[OnGraph], steps: int = STEPS, before=lambda worker, step: None, **mode) -> list[dict]:
    """Train a class on a ring; returns the figures of each worker."""
    fleet = Fleet(experiment_of(algorithm, WORKERS, **{"graph": {"kind": "ring"}, **mode}), before)
    fleet.run(steps)
    return [runner.stats() for runner in fleet.modes]


class Seldom(OnGraph):
    """Offers a vector that changes in every third step, and the step with it."""

    def start(self):
        self.large = np.zeros(SIZE, np.float32)

    def step(self):
        if self.t % 3 == 1:
            self.large += 10 * self.t + self.worker
        near = self.offer(large=self.large, details=np.float32([self.t + 1 / 3]))
        # In the rehearsal there is no neighbour.
        assert self.slack != 0 or list(near.ages.values()) in ([0], [0, 0, 0])
        for worker, one in near.items():
            step = self.t - near.ages[worker]
            changes = [t for t in range(1, step + 1) if t % 3 == 1]
            assert (one["large"] == sum(10 * t + worker for t in changes)).all()
            assert one["details"] == np.float32(step + 1 / 3), "these numbers pass no codec"
        weighted = sum(near.weights[worker] * one["large"][0] for worker, one in near.items())
        assert np.isclose(near.mean("large"), weighted).all()


@pytest.mark.parametrize("slack", [0, 2])
def test_an_offered_vector_travels_only_when_it_has_changed(slack):
    for figures in run(Seldom, slack=slack, codec="float16"):
        # Three changes, from two neighbours; with a slack a change may be left out.
        changes = figures["received_bytes"] / (2 * 2 * SIZE)
        assert (1 if slack else 3) <= changes < 3.3
        assert not figures["dropped"]


def test_offers_are_awaited_on_a_graph_that_changes():
    run(Seldom, graph={"kind": "regular", "degree": 2, "dynamic": True})


def test_without_a_bound_the_vectors_of_a_neighbour_are_those_of_one_step():
    is_over = threading.Event()

    def before(worker, step):
        # Worker 0 is in its last step before worker 3 goes on.
        if worker == 0 and step == STEPS:
            is_over.set()
        if worker == 3 and step == 3:
            assert is_over.wait(20)

    run(Seldom, before=before, slack=None)


class Patient(OnGraph):
    """Keeps the results of all its exchanges."""

    def step(self):
        results = [self.exchange(number=np.full(9, 10 * self.t + k, np.float32)) for k in range(3)]
        self._results = [*getattr(self, "_results", []), *results]
        for index, near in enumerate(self._results):
            expected = 10 * (1 + index // 3) + index % 3
            assert (near.mean("number") == expected).all()
            assert all((one["number"] == expected).all() for one in near.values())


@pytest.mark.parametrize("share", ["full", "choco"])
def test_results_that_an_author_keeps_stay_as_they_were(share):
    run(Patient, share={"kind": share, **({"fraction": 1.0, "step_size": 1.0} if share == "choco" else {})})


class Counted(OnGraph):
    """Counts its own steps."""

    def start(self):
        self.steps = 0

    def step(self):
        self.steps += 1
        self.offer(steps=np.float32([self.steps]))


def test_a_worker_that_returns_goes_on_with_its_own_state():
    short = {"bus": {"lease_s": 4, "finish_timeout_s": 20}}
    fleet = Fleet(experiment_of(Counted, 2, short, graph={"kind": "ring"}, slack=None))
    is_ahead, has_joined = threading.Event(), threading.Event()

    def stay():
        fleet.live(0, STEPS)
        for step in itertools.count(STEPS + 1):
            fleet.modes[0].step(step, None, False)
            if fleet.modes[1].bus.get_leases(0, [0])[0].step >= STEPS:
                is_ahead.set()
            if has_joined.is_set():
                return

    def come_back():
        fleet.live(1, 2)
        saved = fleet.modes[1].state()
        assert is_ahead.wait(30)
        fleet.modes[1].close()
        again = fleet.mode(1, "b")
        assert again.begin([2], {}, lambda step: saved) >= STEPS
        has_joined.set()
        assert again.state()[0]["own.steps"] == 2
        again.close()

    in_threads([stay, come_back])
    close(fleet.modes[:1])


def test_an_offer_has_no_averages():
    with pytest.raises(UsageError, match="Seldom offers vectors, and averages none; set mode.averaging_rounds: 1"):
        run(Seldom, averaging_rounds=2)
