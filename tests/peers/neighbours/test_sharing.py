"""What travels of the weights: oracles of each sharing, on fleets that average vectors."""

import numpy as np
import pytest

from peers.codecs.registry import CODECS, build
from peers.graphs import graph
from peers.neighbours import sharing
from peers.neighbours.layout import StateLayout
from peers.neighbours.states import NeighbourState
from tests.support.averages import Member, memory_bus, vector
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub

SIZE, WORKERS = 301, 6
RING = graph.build("ring", WORKERS)
RAW = CODECS["raw"]


def make(kind: str, worker: int, fraction: float, codec=RAW) -> sharing.FullSharing:
    match kind:
        case "topk":
            return sharing.TopKSharing(SIZE, codec, fraction)
        case "random":
            return sharing.RandomSharing(SIZE, codec, fraction, 3, worker)
        case "wavelet":
            return sharing.WaveletSharing(SIZE, codec, (fraction,), 3, worker)
        case "choco":
            return sharing.ChocoSharing(SIZE, codec, fraction, 1.0 if fraction == 1 else 0.3, worker)
    return sharing.FullSharing(SIZE, codec)


def average(kind: str, fraction: float, rounds: int, codec=RAW, lost=lambda worker, round: False) -> np.ndarray:
    """The values of all workers, (rounds + 1, WORKERS, SIZE), before and after each round.

    Args:
        lost: whether a worker misses all that its neighbours say in a round.
    """
    hub, found = MemoryHub(), np.empty((rounds + 1, WORKERS, SIZE), np.float32)
    members = [Member(memory_bus(hub, RING, worker), RING, size=SIZE) for worker in range(WORKERS)]

    def live(member: Member) -> None:
        shared = make(kind, member.worker, fraction, codec)
        member.layout = StateLayout(b"testtest", shared.kinds, alternatives=(frozenset(shared.kinds),))
        member.begin()
        values = vector(member.worker, SIZE)
        shared.begin(values, 0, {})
        found[0, member.worker] = values
        for round in range(1, rounds + 1):
            offer = shared.offer(round, values)
            member.states.post(round, offer.vectors, offer.extras)
            absent = range(WORKERS) if lost(member.worker, round) else ()
            taken = member.states.take(round, offer.public, shared.read, absent)
            mixed = member.states.mix(taken, offer.public)
            values = found[round, member.worker] = shared.move(
                values, offer.public, mixed, taken.weights[member.worker]
            )
        member.end()

    in_threads([lambda m=m: live(m) for m in members])
    in_threads([member.close for member in members])
    return found


def spread(values: np.ndarray) -> np.ndarray:
    """The distance of the workers from their mean after each round."""
    return np.linalg.norm(values - values.mean(axis=1, keepdims=True), axis=(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["topk", "random", "wavelet", "choco"])
def test_with_all_values_the_averages_are_those_of_the_whole_weights(kind):
    assert np.allclose(average(kind, 1.0, 6), average("full", 1.0, 6), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["topk", "random", "wavelet", "choco"])
def test_with_a_part_of_the_values_the_workers_come_together(kind):
    distance = spread(average(kind, 0.25, 60))
    assert distance[-1] < 0.35 * distance[0]


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["raw", "float16"])
def test_choco_never_moves_the_mean(codec):
    means = average("choco", 0.1, 30, build(codec)).mean(axis=1)
    assert np.abs(means - means[0]).max() < 1e-5


@pytest.mark.slow
def test_a_neighbour_that_has_missed_a_round_of_choco_gets_the_whole_weights():
    found = average("choco", 0.1, 60, lost=lambda worker, round: worker == 2 and round in (10, 11))
    distance = spread(found)
    assert distance[-1] < 0.5 * distance[0] and np.isfinite(found).all()
    assert np.abs(found).max() < 1.5 * np.abs(found[0]).max()


def test_a_sharing_goes_on_from_its_checkpoint_to_the_bit():
    for kind in ("topk", "wavelet", "choco"):
        values = vector(0, SIZE)
        shared = make(kind, 0, 0.2)
        shared.begin(values, 0, {})
        for round in range(1, 4):
            offer = shared.offer(round, values)
            values = shared.move(values, offer.public, offer.public * np.float32(0.9), 0.5)
        saved = {name: vector.copy() for name, vector in shared.state().items()}
        again = make(kind, 0, 0.2)
        again.begin(values, 3, saved)
        offers = [one.offer(4, values) for one in (shared, again)]
        for name, sent in offers[0].vectors.items():
            np.testing.assert_array_equal(sent, offers[1].vectors[name])


# --- CHOCO: copies of what neighbours know --------------------------------------------------------


class Pair:
    """Two workers that share by CHOCO, round by round, without threads; their weights change as in training."""

    def __init__(self):
        self.values = [vector(worker, SIZE) for worker in range(2)]
        self.incarnations = ["a", "b"]
        self.shared = [make("choco", worker, 0.1) for worker in range(2)]
        for worker in range(2):
            self.shared[worker].begin(self.values[worker], 0, {})
        self.round, self.whole = 0, []

    def step(self, loses: tuple[int, ...] = ()) -> None:
        """One round; some workers do not get the other's state."""
        self.round += 1
        self.values = [values + vector(self.round, SIZE) for values in self.values]
        offers = [shared.offer(self.round, values) for shared, values in zip(self.shared, self.values, strict=True)]
        self.whole += [(self.round, worker) for worker in range(2) if "whole" in offers[worker].vectors]
        for worker in {0, 1} - set(loses):
            offer, incarnation = offers[1 - worker], self.incarnations[1 - worker]
            self.shared[worker].read(1 - worker, NeighbourState(self.round, incarnation, offer.vectors, offer.extras))

    def restart(self, worker: int, saved: dict[str, np.ndarray], round: int) -> None:
        self.incarnations[worker] += "'"
        self.shared[worker] = make("choco", worker, 0.1)
        self.shared[worker].begin(self.values[worker], round, saved)

    def are_in_step(self) -> bool:
        """Whether each worker knows of the other what the other believes."""
        one, other = (shared.state() for shared in self.shared)
        return np.array_equal(one.get("1"), other["own"]) and np.array_equal(other.get("0"), one["own"])


def test_a_state_that_was_lost_costs_one_whole_state():
    pair = Pair()
    for round in range(1, 12):
        pair.step(loses=(0,) if round == 5 else ())
        assert pair.are_in_step() == (round not in (5, 6, 7)), round
    # Worker 0 notices in round 6, asks in round 7, and has the answer in round 8.
    assert pair.whole == [(1, 0), (1, 1), (8, 1)]


def test_copies_are_in_step_after_a_restart_of_one_or_of_all():
    pair = Pair()
    for _ in range(4):
        pair.step()
    saved = [{name: known.copy() for name, known in shared.state().items()} for shared in pair.shared]
    # One restarts alone, from an older round than the present one.
    pair.step()
    pair.restart(1, saved[1], 4)
    for _ in range(4):
        pair.step()
    assert pair.are_in_step()
    # All go on from a checkpoint, and no whole state travels.
    saved, pair.whole = [dict(shared.state()) for shared in pair.shared], []
    for worker in range(2):
        pair.restart(worker, saved[worker], pair.round)
    pair.step()
    assert pair.are_in_step() and pair.whole == []


def test_a_copy_that_lacks_a_round_is_not_saved():
    pair = Pair()
    pair.step()
    pair.step(loses=(0,))
    assert pair.shared[0].state().keys() == {"own"} and pair.shared[1].state().keys() == {"own", "0"}


def test_a_state_that_is_used_twice_counts_once():
    pair = Pair()
    pair.step()
    offer = pair.shared[1].offer(2, pair.values[1])
    state = NeighbourState(2, "b", offer.vectors, offer.extras)
    pair.shared[0].offer(2, pair.values[0])
    first = pair.shared[0].read(1, state).copy()
    pair.shared[0].offer(3, pair.values[0])
    assert (pair.shared[0].read(1, state) == first).all()
    assert pair.shared[0].offer(4, pair.values[0]).extras == {}


def test_a_vector_without_a_reference_keeps_what_its_codec_drops():
    """Both values round to 1, so neither worker learns of the other, and their sum stays."""
    full = sharing.FullSharing(1, CODECS["bfloat16"])
    for value in (1.001, 0.9995):
        own = np.float32([value])
        np.testing.assert_allclose(full.move(own, own, (own + 1) / 2, own=0.5), own, rtol=1e-6)
