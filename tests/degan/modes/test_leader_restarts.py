"""Restarts of workers of a mode with a leader in a critical round; fleets in threads of one process."""

import threading

import pytest

from degan.settings.schema.modes.leader import MAX_PASS_S
from peers.errors import BusError, LeaseExpiredError
from tests.support import multi_discriminators
from tests.support.federations import Fleet, assert_same_model, experiment, stream
from tests.support.fleets import in_threads, memory_buses
from tests.support.runners import new_runner, step_of

pytestmark = pytest.mark.slow


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("is_told_to_stop", [False, True])
def test_a_joiner_in_the_very_last_round_ends_with_its_model(is_told_to_stop):
    """The model comes without a further round that would bring it."""
    fleet = Fleet(experiment(3, local_steps=1, leaders=1), memory_buses(3))
    last = 3 if is_told_to_stop else fleet.settings.run.steps
    announced, joining = threading.Event(), threading.Event()

    def live(worker, _):
        mode, batches = fleet.modes[worker], stream(worker)

        def wait_in_the_last():
            if step_of(mode) == last and worker == 0:
                announced.set()
                assert joining.wait(60)
            return batches()

        mode.begin([], {}, None)
        for step in range(1, last + 1):
            if worker == 2 and step == 2:
                return live_again()
            if worker == 0 and step == last and is_told_to_stop:
                mode.ask_to_stop(step - 1)
            mode.step(step, wait_in_the_last, False)
        assert mode.synchronise(last) and mode.is_stopping(last) == is_told_to_stop
        mode.leave(is_together=True)

    def live_again():
        fleet.modes[2].close()
        assert announced.wait(60)
        mode = fleet.again(2)
        rounds = mode.meeting.pattern
        note_caught_up, newest = rounds.note_caught_up, rounds.newest

        def newest_of_the_last():
            # Without this the worker might look when only an earlier round has been read.
            found = newest()
            return found if found and found[1].round == last else None

        rounds.newest = newest_of_the_last
        rounds.note_caught_up = lambda round: (joining.set(), note_caught_up(round))
        assert mode.begin([], {}, None) == last
        assert mode.is_stopping(last) == is_told_to_stop
        mode.leave(is_together=True)

    assert_same_model(fleet.run(last, live))


def test_a_lone_leader_that_dies_before_it_ends_a_round_leads_it_once_more():
    """The answers to the leader's former incarnation are gone: the members answer again before the deadline."""
    settings = experiment(3, local_steps=1, leaders=1, deadline={"floor_s": 300})
    fleet = Fleet(settings, memory_buses(3), sync_points=(2,))

    def live(worker, steps):
        if worker:
            return fleet.live(worker, steps)
        mode, batches = fleet.modes[0], stream(0)
        mode.begin([], {}, None)
        for step in (1, 2):
            mode.step(step, batches, step == 2)
        mode.close()
        mode = fleet.again(0)
        assert mode.begin([], {}, None) == 1
        for step in (2, 3):
            mode.step(step, batches, True)
            assert mode.stats()["answered"] == 3 and mode.synchronise(step)
        mode.finish()
        return mode.stats()

    assert_same_model(fleet.run(3, live))
    assert [stats["void_rounds"] for stats in fleet.stats] == [0, 0, 0]
    assert sum("worker 0 leads round 2 once more" in line for line in fleet.lines) == 2


def test_the_swap_of_a_repeated_round_is_not_repeated():
    """The members answer again, but the swap of that round is done."""
    settings = multi_discriminators.experiment(3, leaders=1, swap_every=1, deadline={"floor_s": 300})
    fleet = multi_discriminators.Fleet(settings, memory_buses(3))

    def live(worker):
        mode, batches = fleet.modes[worker], lambda: next(fleet.data[worker])
        mode.begin([], {}, None)
        for step in (1, 2):
            mode.step(step, batches, step == 2)
        if worker == 0:
            mode.meeting.pattern.session.drain()
            mode.close()
            bus = fleet.buses[0]._hub.bus(0, (1, 2), "another")
            mode = new_runner(
                settings, fleet.pairs[0], bus, {"samples": multi_discriminators.BATCH}, fleet.lines[0].append
            )
            fleet.modes.append(mode)
            assert mode.begin([], {}, None) == 1
            mode.step(2, batches, True)
            assert mode.stats()["answered"] == 3
        assert mode.synchronise(2)
        mode.step(3, batches, True)
        assert mode.synchronise(3)
        mode.finish()
        return mode.stats()

    try:
        stats = in_threads([lambda w=w: live(w) for w in range(3)])
    finally:
        for mode in fleet.modes:
            mode.close()
    for pair in fleet.pairs[1:]:
        multi_discriminators.assert_same(pair, fleet.pairs[0], ("generator", "ema"))
    assert [(line["void_rounds"], line["swaps"], line["swaps_missed"]) for line in stats] == [
        (0, 1, 0),
        (0, 3, 0),
        (0, 3, 0),
    ]


def pair_without_a_deadline():
    deadline = {"floor_s": MAX_PASS_S, "ceiling_s": MAX_PASS_S}
    settings = experiment(2, local_steps=1, leaders=2, deadline=deadline, more={"bus": {"lease_s": 2}})
    return Fleet(settings, memory_buses(2))


def fail_to_read(*_):
    raise BusError("the node of worker 0 does not respond")


@pytest.mark.parametrize("has_node", [True, False])
def test_the_survivor_leads_on_if_the_leader_dies_before_its_model_is_read(has_node):
    """A member that rejoined would wait for the dead leader. A dead node shows before the leader's lease expires."""
    fleet = pair_without_a_deadline()
    leader, member = fleet.modes
    if not has_node:
        member.meeting.pattern.look_up = fail_to_read

    def die(*_):
        leader.meeting.pattern.session.drain()
        raise InterruptedError

    def live(worker, steps):
        if worker:
            return fleet.live(worker, steps)
        leader.begin([], {}, None)
        leader.step(1, stream(0), False)
        leader.meeting.pattern.post = die
        with pytest.raises(InterruptedError):
            leader.step(2, stream(0), False)
        leader.close()

    fleet.run(4, live)
    assert fleet.drawn[1] == [1, 0, 1, 1] and fleet.stats[1]["leader"] == 1


def test_a_member_rejoins_if_it_cannot_read_the_model_of_a_leader_that_waits_for_it():
    fleet = pair_without_a_deadline()
    fleet.modes[1].meeting.pattern.look_up = fail_to_read

    def live(worker, steps):
        if not worker:
            return fleet.live(worker, steps)
        with pytest.raises(LeaseExpiredError, match="round 2: the node of worker 0"):
            fleet.live(worker, steps)
        fleet.modes[1].close()

    fleet.run(3, live)
    assert fleet.drawn[0] == [1, 1, 1]
