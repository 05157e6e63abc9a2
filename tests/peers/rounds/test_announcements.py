"""The checks of a leader's announcements: a worker that cannot follow a round is left out of that round only."""

import threading

import pytest

from peers.rounds.rounds import LeaderRounds
from peers.session.session import Session
from tests.support import federations, multi_discriminators
from tests.support.fleets import close, in_threads, memory_buses

pytestmark = pytest.mark.slow

LONG_S = 60.0
TWO = {"counts": [0, 0], "turns": [-1, -1]}


def lead_and_follow(monkeypatch, fleet, next_batches, spoils, is_awaited=False):
    """Worker 0 leads a round for each spoil and one more, step by step with worker 1. Returns the losses of worker 1.

    Args:
        spoils: replacements in the `round_start` of worker 0, one dict a round.
        is_awaited: whether worker 0 also waits for the answers to spoiled announcements.
    """
    together, publish, gather = threading.Barrier(2), Session.publish, LeaderRounds.gather

    def spoiled(session, kind, round, content, *rest):
        if kind == "round_start" and round <= len(spoils):
            content = content | spoils[round - 1]
        publish(session, kind, round, content, *rest)

    def gather_sound(rounds, awaited, add):
        return gather(
            rounds, awaited if is_awaited or awaited.round > len(spoils) else awaited._replace(senders=[]), add
        )

    def train_all(mode, next_batch):
        mode.begin([], {}, None)
        found = []
        for step in range(1, len(spoils) + 2):
            found.append(mode.step(step, next_batch, False))
            together.wait(LONG_S)
        assert mode.synchronise(step)
        mode.finish()
        return found

    monkeypatch.setattr(Session, "publish", spoiled)
    monkeypatch.setattr(LeaderRounds, "gather", gather_sound)
    try:
        return in_threads([lambda m=m, b=b: train_all(m, b) for m, b in zip(fleet.modes, next_batches, strict=True)])[1]
    finally:
        close(fleet.modes)


@pytest.mark.parametrize("is_leader_too", [True, False])
def test_a_malformed_announcement_of_a_federated_round(monkeypatch, is_leader_too):
    settings = federations.experiment(2, local_steps=1, leaders=2 if is_leader_too else 1)
    fleet = federations.Fleet(settings, memory_buses(2))
    both = {"cohort": [0, 1]}
    spoils = [
        *({"cohort": odd} for odd in (None, "01", [0, 1.0], [0, "1"], {"0": 1}, [0, 1, 1])),
        *(both | {"model": odd} for odd in (None, [1], [1, 1, 1], [1, -1], [1, "1"], [True, 1], [1, 2**60], "11")),
        *(both | {"steps": odd} for odd in (None, -1, 1.0, True)),
        *(both | {"sampled": odd} for odd in ("no", {}, TWO | {"turns": [-1]}, TWO | {"counts": [0, -1]})),
    ]
    found = lead_and_follow(monkeypatch, fleet, [federations.stream(0), federations.stream(1)], spoils)
    assert [bool(losses) for losses in found] == [False] * len(spoils) + [True]
    lines = [line for line in fleet.lines if line.startswith("1: round")]
    assert len(lines) == len(spoils) and all("malformed" in line and "not taking part in it" in line for line in lines)
    federations.assert_same_model(fleet.pairs)


def test_a_state_that_cannot_be_read_costs_no_part_in_the_round(monkeypatch):
    settings = multi_discriminators.experiment(2, leaders=2)
    fleet = multi_discriminators.Fleet(settings, memory_buses(2))
    # There is no state of the first round.
    spoils = [{}, {"model": [1, 1]}]
    found = lead_and_follow(monkeypatch, fleet, [lambda w=w: next(fleet.data[w]) for w in range(2)], spoils, True)
    assert all(found)
    lines = [line for line in fleet.lines[1] if line.startswith("round")]
    assert lines == ["round 2: worker 0 no longer has the state of round 1"]


def test_a_state_without_its_counters_is_not_taken(monkeypatch):
    settings = multi_discriminators.experiment(2, leaders=2, state_every=1)
    fleet = multi_discriminators.Fleet(settings, memory_buses(2))
    follower, post, versions = fleet.modes[1], LeaderRounds.post, []
    spoils = {1: None, 2: {}, 3: {"applied": 1.0}, 4: {"applied": -1.0, "generator": 1.0}}

    def spoiled(rounds, board, round, vectors, kept, extras, readers):
        extras = spoils.get(round, extras) if board == "shared" else extras
        post(rounds, board, round, vectors, kept, extras, readers)

    def next_batch():
        versions.append(follower.state()[1]["version"])
        return next(fleet.data[1])

    monkeypatch.setattr(LeaderRounds, "post", spoiled)
    found = lead_and_follow(monkeypatch, fleet, [lambda: next(fleet.data[0]), next_batch], [{}] * 6, True)
    assert all(found)
    lines = [line for line in fleet.lines[1] if line.startswith("round")]
    assert len(lines) == 4 and all("malformed" in line and "not taking part" not in line for line in lines)
    # These are the versions as each round trains; round 6 fetches the state put after round 5.
    assert versions == [[0, 0]] * 6 + [[1, 5]]
    assert follower.state()[1]["version"] == [1, 7]
