"""The norm gate on a graph: honest neighbours pass it, also after a long absence, and byzantine ones do not."""

import numpy as np
import pytest

from peers.graphs.graph import Graph, build
from tests.support.averages import SIZE, Member, memory_bus
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub

pytestmark = pytest.mark.slow

ROUNDS = 200
APART = range(40, 100)
HALVES = (0, 1, 2), (3, 4, 5)


def train(graph: Graph, step, absent=lambda worker, round: (), rounds_per_step: int = 1) -> list[Member]:
    """Average the members' values, which change by `step(worker, round)` before each round; returns the members."""
    hub = MemoryHub()
    options = {"norm_gate": 10.0, "offences": 10, "rounds_per_step": rounds_per_step}
    members = [Member(memory_bus(hub, graph, worker), graph, **options) for worker in range(graph.workers)]

    def live(member: Member) -> None:
        member.begin()
        member.values = np.zeros(SIZE, np.float32)
        for round in range(1, ROUNDS + 1):
            member.values = member.values + np.float32(step(member.worker, round))
            member.states.post(round, {"model": member.values})
            taken = member.states.take(round, member.values, absent=absent(member.worker, round))
            member.values = member.states.mix(taken, member.values)
        member.end()

    in_threads([lambda m=m: live(m) for m in members])
    in_threads([member.close for member in members])
    return members


def progress(worker: int, round: int) -> np.ndarray:
    """Each worker's data pulls in a direction of its own; the two halves pull apart."""
    return np.random.default_rng((worker, round)).normal(1.0 if worker < 3 else -1.0, 0.3, SIZE)


@pytest.mark.costly
def test_two_halves_that_were_cut_apart_come_together_again():
    def absent(worker: int, round: int) -> tuple[int, ...]:
        return HALVES[worker < 3] if round in APART else ()

    members = train(build("ring", 6), progress, absent)
    assert [member.states.stats()["offences"] for member in members] == [{}] * 6
    spread = [
        np.ptp([member.values for member in fleet], axis=0) for fleet in (members, train(build("ring", 6), progress))
    ]
    assert np.allclose(*spread, atol=1.0), "the workers are as close together as without the cut"


@pytest.mark.parametrize("rounds_per_step", [1, 8])
@pytest.mark.parametrize("is_away", [False, True])
def test_a_neighbour_whose_state_is_far_too_far_away_is_banned(rounds_per_step, is_away):
    def step(worker: int, round: int) -> np.ndarray:
        is_bad = worker == 2 and round >= APART.stop and round % rounds_per_step == 0
        return progress(worker % 2, round) + (1e6 if is_bad else 0.0)

    def absent(worker: int, round: int) -> tuple[int, ...]:
        return (2,) if is_away and round in APART else ()

    for member in train(build("complete", 4), step, absent, rounds_per_step):
        assert member.states.stats()["banned"] == ([] if member.worker == 2 else [2])
        assert member.worker == 2 or np.abs(member.values).max() < 1000
