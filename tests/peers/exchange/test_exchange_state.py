"""The state that an exchange saves, shares with a joiner and publishes beside its rounds, with a slow sender."""

import numpy as np
import pytest

from peers.errors import StalledError
from peers.exchange.exchange import make_rule
from peers.exchange.rule import PublishedRounds
from peers.membership.start import Start
from peers.types import Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from tests.support.fleets import contribution, in_threads, integers, make_layout
from tests.support.lockstep import Lockstep, Proposing, close, rules

SIZE = 10


def test_the_saved_state_is_that_after_everything_has_been_published(monkeypatch):
    """The values that a codec dropped are known only then."""
    fleet = Lockstep(monkeypatch, 1, make_layout(SIZE, 1, "topk"), SIZE, rules(slack=2))
    (exchange,), (sender,) = fleet.exchanges, fleet.senders
    sender.is_slow = True
    exchange.exchange(np.arange(1, SIZE + 1, dtype=np.float32))
    assert sender.jobs
    arrays, _ = exchange.state()
    # The codec sends one value of ten, the largest.
    np.testing.assert_array_equal(arrays["kept"], [*range(1, SIZE), 0])
    sender.drain = lambda timeout_s, log=None: False
    with pytest.raises(StalledError, match="Redis .*messages"):
        exchange.state()


def test_statistics_are_published_as_they_were(monkeypatch):
    """Without a bound nobody waits for anything, and the caller may change its array again."""
    layout = make_layout(SIZE, state_size=3)
    fleet = Lockstep(monkeypatch, 2, layout, SIZE, rules(slack=None))
    fleet.senders[0].is_slow = True
    values = np.float32([1, 2, 3])
    np.testing.assert_array_equal(fleet.exchanges[0].average(values), [1, 2, 3])
    values[:] = 99
    fleet.senders[0].drain(0.0)
    np.testing.assert_array_equal(fleet.exchanges[1].average(np.float32([3, 4, 8])), [2, 3, 5.5])
    nothing = np.zeros(0, np.float32)
    assert fleet.exchanges[0].average(nothing) is nothing


@pytest.mark.parametrize(("slack", "at"), [(0, 8), (3, 11), (None, 8)])
def test_the_stop_step_is_one_that_every_worker_can_still_reach(monkeypatch, slack, at):
    fleet = Lockstep(monkeypatch, 2, make_layout(SIZE), SIZE, rules(slack=slack))
    fleet.exchanges[0].ask_to_stop(7)
    assert [exchange.roster.stop_at for exchange in fleet.exchanges] == [at, at]


def changed(monkeypatch):
    """Two workers after step 17, in four parts since step 16."""
    monkeypatch.setattr("peers.exchange.exchange.AutoParts", lambda slack: Proposing(slack, 4))
    fleet = Lockstep(monkeypatch, 3, make_layout(SIZE, "auto"), SIZE, rules(slack=1), first=[0, 1])
    gradients = integers(np.random.default_rng(0), 24 * 3 * SIZE).reshape(24, 3, SIZE)

    def job(worker, exchange):
        for step in range(1, 18):
            exchange.exchange(gradients[step - 1, worker].copy(), lambda step=step: step == 17)
        return exchange.state()

    return fleet, gradients, fleet.together(job, [0, 1])


def test_the_parts_in_force_are_saved(monkeypatch):
    _, _, states = changed(monkeypatch)
    again = Lockstep(monkeypatch, 2, make_layout(SIZE, "auto"), SIZE, rules(slack=1), first=[])
    for worker, exchange in enumerate(again.exchanges):
        exchange.load_state(*states[worker])
        exchange.start(Start("together", 17, again.incarnations([1 - worker])), 17)
        assert exchange.stats()["parts"] == 4
        # These parts began after step 16, so the second part leaves in step 18.
        exchange.exchange(np.zeros(SIZE, np.float32))
    assert again.dropped() == [{}] * 2
    window = again.exchanges[0].state()[0]["window"]
    assert not window[2:5].any() and window[5:].any()


def test_a_joiner_has_the_parts_in_force_and_the_step_at_which_all_stop(monkeypatch):
    fleet, _, _ = changed(monkeypatch)
    fleet.exchanges[0].roster.stop(30)
    fleet.exchanges[1].roster.stop(30)
    _, at = in_threads(
        [
            lambda: fleet.serve(0, lambda: ({}, {})),
            lambda: fleet.join(2, 0, {}, lambda vectors, values: None),
        ]
    )
    joined = fleet.exchanges[2]
    assert at == 17 and joined.stats()["parts"] == 4 and joined.roster.stop_at == 30
    # All workers send the second part, and understand it.
    found = [exchange.exchange(np.full(SIZE, 3, np.float32)) for exchange in fleet.exchanges]
    close(found[2][2:5] * 3 - 3, fleet_sum(fleet))
    assert fleet.dropped() == [{}] * 3


def fleet_sum(fleet):
    """The sum of the second parts that the two others sent in step 18, as the third worker read them."""
    sent = np.zeros(3)
    for bus in fleet.buses[:2]:
        *_, (_, _, payload) = fleet.hub.streams[bus.worker, bus.incarnation, -1].entries
        sent += np.frombuffer(payload, "<f4")
    return sent


def test_a_peer_that_published_its_last_round_is_awaited_no_more(monkeypatch):
    fleet = Lockstep(monkeypatch, 3, make_layout(SIZE), SIZE, rules(slack=1))
    roster, bound = fleet.exchanges[0].roster, fleet.exchanges[0].bound
    roster.note(1, 4)
    roster.note(2, 5)
    assert [bound.unfinished(round) for round in (4, 5, 6)] == [[], [1], [1, 2]]
    roster.leave(1, 4)
    assert bound.unfinished(6) == [2]


def test_without_a_bound_a_peer_is_awaited_until_its_goodbye(monkeypatch):
    """With `parts: auto` it may have more parts than we have, and send the rest in later rounds."""
    exchange = Lockstep(monkeypatch, 3, make_layout(SIZE), SIZE, rules(slack=None)).exchanges[0]
    exchange.roster.note(1, 9)
    exchange.roster.leave(2, 3)
    assert exchange.bound.unfinished(5) == [1]
    exchange.roster.leave(1, 9)
    assert exchange.bound.unfinished(5) == []


def test_the_oldest_remembered_round_goes_without_a_bound():
    outgoing = PublishedRounds(3)
    for round in range(1, 6):
        outgoing.add(contribution(0, "", round, Slice(0, 1), np.zeros(1, np.float32)))
    assert [round for round in range(1, 6) if outgoing.get(round)] == [3, 4, 5]


def test_changed_parts_begin_with_their_first():
    """The step of the change makes no difference."""
    schedule = Schedule(9, 8).changed(3, 16)
    assert [schedule.slice(step) for step in (17, 18, 19, 20)] == [(0, 3), (3, 6), (6, 9), (0, 3)]


@pytest.mark.parametrize(
    ("changes", "is_alike"),
    [
        ({"own": "immediate", "slack": 0}, False),
        ({"own": "delayed", "slack": 2}, True),
        ({"exchange": "parameters", "slack": 2}, True),
        ({"exchange": "parameters", "slack": None}, False),
        ({"own": "immediate", "slack": None}, False),
    ],
)
def test_all_screen_alike_where_all_screen_the_same(changes, is_alike):
    """In other settings our own norm is no measure for the terms that the others see."""
    rule = make_rule(rules(**changes), 0, make_layout(SIZE), np.zeros(SIZE, np.float32), BufferPool())
    rule.screen.note_invalid(1, "a")
    for _ in range(9):
        rule.screen.note_invalid(1, "a")
    rule.screen.usable(Slice(0, SIZE), [])
    # A refused message leads to a ban only where the workers need not decide alike.
    assert rule.screen.is_banned(1) != is_alike
