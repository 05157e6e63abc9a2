"""Incarnations of an exchange: peers that come back or are not awaited, entries that are gone before they are read."""

import numpy as np
import pytest

from peers.membership.state import Event
from peers.types import Lease
from peers.wire.encode import encode_fields, encode_vector
from tests.support.fleets import in_threads, make_layout
from tests.support.lockstep import Lockstep, rules

SIZE = 10
ONES = np.ones(SIZE, np.float32)


def join(fleet, worker, helper):
    def serve():
        # `fleet.serve` alone would be content with an earlier joiner's request.
        request = worker, fleet.buses[worker].incarnation, helper
        with fleet.hub.changed:
            assert fleet.hub.changed.wait_for(lambda: request in fleet.hub.streams, 20.0)
        fleet.serve(helper, lambda: ({}, {}))

    _, at = in_threads([serve, lambda: fleet.join(worker, helper, {}, lambda *state: None)])
    return at


def test_a_joiner_does_not_await_a_dropped_peer(monkeypatch):
    fleet = Lockstep(monkeypatch, 3, make_layout(SIZE), SIZE, rules(slack=1), first=[0, 1])
    for worker in (0, 1, 0, 1):
        fleet.exchanges[worker].exchange(ONES.copy())
    fleet.buses[1].release_lease()
    fleet.exchanges[0].roster.drop(1, "its lease has expired")
    assert join(fleet, 2, 0) == 2
    assert fleet.exchanges[2].roster.members() == (0,) and fleet.exchanges[0].roster.members() == (2,)
    assert sum("worker 1 is gone" in line for line in fleet.lines) == 1, "the joiner has never awaited it"


def test_the_missing_rounds_of_a_former_incarnation_are_not_missed_in_the_next(monkeypatch):
    """Worker 2 dies after its first round, and joins again when the others have gone on without it."""
    fleet = Lockstep(monkeypatch, 3, make_layout(SIZE), SIZE, rules(slack=1))
    for worker in (2, 0, 1):
        fleet.exchanges[worker].exchange(ONES.copy())
    for worker in (0, 1):
        fleet.exchanges[worker].roster.drop(2, "its lease has expired")
    for _ in range(4):
        for worker in (0, 1):
            fleet.exchanges[worker].exchange(ONES.copy())
    fleet.renew(2)
    assert join(fleet, 2, 0) == 5
    for worker in (2, 0, 1):
        fleet.exchanges[worker].exchange(ONES.copy())
    assert fleet.dropped() == [{}] * 3
    assert [exchange.roster.members() for exchange in fleet.exchanges] == [(1, 2), (0, 2), (0, 1)]


def test_a_joiner_with_a_state_is_not_dropped_by_its_late_greeting(monkeypatch):
    """The proposal of a joiner to one peer and its greeting to all have no order."""
    layout = make_layout(SIZE)
    fleet = Lockstep(monkeypatch, 2, layout, SIZE, rules(slack=1), first=[0])
    fleet.buses[0].follow(1, fleet.buses[1].incarnation)
    fleet.buses[1].send(0, encode_fields(layout, "want", 0, {}))
    fleet.deliver()
    fleet.exchanges[0].serve(lambda: ({}, {}))
    assert fleet.exchanges[0].roster.members() == (1,)
    fleet.buses[1].publish(encode_fields(layout, "hello", 0, {"is_joining": True, "is_replaying": False}))
    fleet.deliver()
    assert fleet.exchanges[0].roster.members() == (1,)


def admit_slow_joiner(fleet, layout, worker, helper):
    """The worker asks for a state and is admitted, but its download never ends."""
    fleet.buses[helper].follow(worker, fleet.buses[worker].incarnation)
    fleet.buses[worker].publish(encode_fields(layout, "hello", 0, {"is_joining": True, "is_replaying": False}))
    fleet.buses[worker].send(helper, encode_fields(layout, "want", 0, {}))
    fleet.deliver()
    fleet.exchanges[helper].serve(lambda: ({}, {}))


@pytest.mark.parametrize("before", [0, 3])
@pytest.mark.parametrize("slack", [0, 1, 2])
def test_a_joiner_awaits_another_that_its_helper_has_just_admitted(monkeypatch, slack, before):
    """Worker 1 is admitted `slack` rounds before worker 2, so the helper has applied none of its parts."""
    layout = make_layout(SIZE)
    fleet = Lockstep(monkeypatch, 3, layout, SIZE, rules(slack=slack, own="delayed"), first=[0])
    for _ in range(before):
        fleet.exchanges[0].exchange(ONES.copy())
    admit_slow_joiner(fleet, layout, 1, 0)
    for _ in range(slack):
        fleet.exchanges[0].exchange(ONES.copy())
    join(fleet, 2, 0)
    assert 1 in fleet.exchanges[2].bound.awaited(before + slack + 1)
    assert [fleet.exchanges[worker].roster.peers[1].since for worker in (0, 2)] == [before] * 2


def test_a_joiner_does_not_apply_the_last_part_of_an_incarnation_that_its_helper_has_lost(monkeypatch):
    """Worker 1's second part reaches nobody in time. It returns as a new incarnation, just before worker 2 joins."""
    layout = make_layout(SIZE)
    fleet = Lockstep(monkeypatch, 3, layout, SIZE, rules(slack=0, own="delayed"), first=[0, 1])
    fleet.together(lambda _, exchange: exchange.exchange(ONES.copy()), [0, 1])
    helper, lost = fleet.exchanges[0], fleet.buses[1]
    helper.roster.drop(1, "its lease has expired", event=Event.IS_GIVEN_UP)
    lost.publish(encode_vector(layout, "part", 2, layout.schedule.whole, 1000 * ONES))
    for _ in range(3):
        helper.exchange(ONES.copy())
    fleet.renew(1)
    fleet.buses[1].acquire_lease(Lease(1, fleet.buses[1].incarnation, "host", 1, ""), 600.0, lambda old: True)
    admit_slow_joiner(fleet, layout, 1, 0)
    # The joiner reads the lost incarnation's node before its helper's.
    fleet.deaf = {2}
    join(fleet, 2, 0)
    fleet.buses[2].follow(0, "nobody")
    fleet.deaf = set()
    fleet.deliver()

    joiner = fleet.exchanges[2]
    for worker in (0, 1):
        joiner.roster.drop(worker, "")
    np.testing.assert_array_equal(joiner.exchange(ONES.copy()), ONES)


def test_rounds_gone_before_the_first_was_read_are_counted(monkeypatch):
    """The outbox without a bound has the last 4 + 16 entries of a greeting and 50 rounds."""
    fleet = Lockstep(monkeypatch, 2, make_layout(SIZE), SIZE, rules(slack=None, keep_rounds=4))
    fleet.deaf = {1}
    for _ in range(50):
        fleet.exchanges[0].exchange(ONES.copy())
    fleet.deaf = set()
    fleet.deliver()
    assert fleet.dropped()[1] == {"overrun": 30}


def test_without_a_bound_the_newest_buffers_of_each_peer_count(monkeypatch):
    layout = make_layout(SIZE, state_size=1)
    fleet = Lockstep(monkeypatch, 3, layout, SIZE, rules(slack=None))
    values = np.zeros(1, np.float32)
    for value in (3, 6):
        fleet.exchanges[1].average(values + value)
    assert fleet.exchanges[0].average(values) == (0 + 6) / 2
    fleet.exchanges[2].average(values + 9)
    assert fleet.exchanges[0].average(values) == (0 + 6 + 9) / 3
