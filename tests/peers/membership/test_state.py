"""Properties of the tables, for any order of events."""

import random

import pytest

from peers.membership.state import OWN, PEER, Event, Membership, OwnEvent, State, next_phase


def test_every_state_has_a_row_and_every_event_a_use():
    assert set(PEER) == set(State) == {State.UNKNOWN}.union(*(row.values() for row in PEER.values()))
    assert set().union(*PEER.values()) == set(Event) and set().union(*OWN.values()) == set(OwnEvent)


@pytest.mark.parametrize("seed", range(20))
def test_outdated_events_change_nothing(seed):
    draws, table = random.Random(seed), Membership([1])
    peer = table.peers[1]
    for turn in range(300):
        incarnation, event = str(turn // 10 + draws.randrange(2)), draws.choice(list(Event))
        before, current = table.state(1, incarnation), (peer.incarnation, peer.state)
        table.apply(1, incarnation, event)

        is_observation = event in (Event.VANISHES, Event.REAPPEARS, Event.IS_GIVEN_UP, Event.CONTRIBUTES)
        is_outdated = (is_observation and incarnation != current[0]) or (before, event) == (
            State.LEFT,
            Event.IS_ADMITTED,
        )
        if before is State.LOST or is_outdated:
            assert (peer.incarnation, peer.state) == current
        assert not (peer.is_missed and peer.state is State.MEMBER)


def test_a_worker_that_is_leaving_never_offers_its_state_again():
    assert {next_phase(phase, event) for phase in ("leaving", "hung") for event in OwnEvent} == {"leaving", "hung"}
