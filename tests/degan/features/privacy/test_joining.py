"""A worker that joins takes a neighbour's state. With noise this state has nothing that the noise would have hidden."""

import threading
from itertools import count

import numpy as np
import pytest

from degan.training.optim.names import is_moment
from tests.support.classifiers import stream
from tests.support.fleets import in_threads
from tests.support.gossips import Fleet, settings_of


@pytest.mark.slow
@pytest.mark.parametrize(
    "noise", [{"kind": "none"}, {"kind": "gaussian", "std": 1e-3}], ids=lambda noise: noise["kind"]
)
def test_with_noise_a_joiner_gets_weights_and_no_moments(noise):
    """The moments of Adam are sums of bare gradients."""
    fleet, has_left, has_joined = Fleet(settings_of(2, graph={"kind": "ring"}, noise=noise)), *_events(2)
    taken = {}

    def stay():
        fleet.live(0, 3)
        assert has_left.wait(30)
        next_batch = stream(0)
        for step in count(4):
            if has_joined.is_set():
                return
            fleet.modes[0].step(step, next_batch, False)

    def come_back():
        fleet.live(1, 3)
        fleet.modes[1].close()
        fleet.learners[1].load({name: np.zeros(size, np.float32) for name, size in fleet.learners[1].sizes.items()}, {})
        again = fleet.mode(1, "b")
        has_left.set()
        assert again.begin([], {}, None) >= 3
        taken.update(fleet.learners[1].state()[0])
        has_joined.set()
        again.close()

    in_threads([stay, come_back])
    fleet.modes[0].close()
    assert taken["classifier"].any()
    moments = [vector for name, vector in taken.items() if is_moment(name)]
    assert len(moments) == 2
    assert [bool(vector.any()) for vector in moments] == [noise["kind"] == "none"] * 2


@pytest.mark.parametrize("kind", ["gaussian", "zip"])
def test_a_joiner_gets_nothing_that_the_neighbours_could_not_compute(kind):
    noise = {"kind": kind, "std": 0.1, "clip": 0.1} | ({"own_noise": True} if kind == "zip" else {})
    fleet, posted = Fleet(settings_of(2, graph={"kind": "ring"}, noise=noise)), {}
    for worker, mode in enumerate(fleet.modes):

        def post(round, entries, kept, board="", worker=worker, post=mode.bus.post):
            entries = [(header, bytes(payload)) for header, payload in entries]
            posted[worker] = np.frombuffer(b"".join(payload for _, payload in entries), np.float32)
            post(round, entries, kept, board)

        mode.bus.post = post

    in_threads([lambda: fleet.live(0, 2), lambda: fleet.live(1, 2)])
    for mode in fleet.modes:
        mode.close()
    # As an algorithm that trains after its exchange.
    fleet.learners[0].parameters((0, fleet.learners[0].size))[:] += 1
    vectors, counters = fleet.modes[0].way.state_for_joiner()
    public = posted[0] if kind == "zip" else (posted[0] + posted[1]) / 2
    np.testing.assert_allclose(vectors["classifier"], public, atol=1e-6)
    assert counters == {"classifier": 0}


def _events(number):
    return [threading.Event() for _ in range(number)]
