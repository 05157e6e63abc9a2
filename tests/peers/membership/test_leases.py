"""A worker's lease at each turn of its incarnation, and the decisions of the others."""

import os
import threading
from types import SimpleNamespace

import msgpack
import msgspec
import pytest

from peers.errors import AwayError, BusError, DisagreementError, UnreachableError
from peers.graphs.graph import build
from peers.membership import rendezvous
from peers.membership.lease import LeaseKeeper
from peers.membership.processes import this_host
from peers.membership.rendezvous import Policy, Rendezvous, heartbeat_s
from peers.options import Options
from peers.types import Lease
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub

AGREED = {"seed": 1}


class Played:
    """A worker played by hand: a lease and a hello on the hub."""

    def __init__(self, town, number, phase="training", step=50, checkpoints=(), agreed=AGREED, peer_info=None, **more):
        self.town, self.number, self.incarnation = town, number, f"p{number}"
        self.bus = town.hub.bus(number, build("complete", town.workers).neighbours(number), self.incarnation)
        self.peer_info = {"samples": number} if peer_info is None else peer_info
        self.put_hello({"agreed": agreed, "checkpoints": list(checkpoints), "peer_info": self.peer_info})
        host = more.pop("host", this_host())
        self.lease = Lease(number, self.incarnation, host, os.getpid(), "", phase, step, **more)
        self.bus.acquire_lease(self.lease, 60, lambda old: True)

    def put_hello(self, hello):
        self.bus.put_state({"hello": msgpack.packb(hello)})


class Town:
    """One product worker and some played workers, on one hub; `bus` is that of the newest product worker."""

    def __init__(self, workers):
        self.hub, self.workers, self.lines, self.failures, self.open = MemoryHub(), workers, [], [], []

    def worker(self, number=0, timeout_s=20.0, lease_s=20.0, **more):
        self.bus = self.hub.bus(number, build("complete", self.workers).neighbours(number), f"life{number}")
        limits = Options(lease_s=lease_s, timeout_s=timeout_s)
        found = Rendezvous(self.bus, AGREED, limits, self.lines.append, self.failures.append, Policy(**more))
        self.open.append(found)
        return found

    def lease(self, number=0):
        return self.hub.leases[number][0]

    def close(self):
        for one in self.open:
            one.close()


@pytest.fixture
def town():
    found = Town(3)
    yield found
    found.close()


@pytest.fixture(autouse=True)
def at_once(monkeypatch):
    monkeypatch.setattr(rendezvous, "SEEN_S", 0.0)


def said(lease):
    return lease.phase, lease.step, lease.since, lease.seen


def test_workers_that_start_together_lease_the_common_step_and_their_peers(town):
    town.workers = 2
    meetings = [town.worker(w, peer_info={"samples": 5 + w}) for w in range(2)]
    checkpoints = [[20, 40, 60], [20, 40]]

    def come(w):
        meetings[w].claim(checkpoints[w])
        return meetings[w].meet(checkpoints[w], {})

    starts = in_threads([lambda w=w: come(w) for w in range(2)])
    for w, start in enumerate(starts):
        assert (start.kind, start.step, start.helper, start.incarnations) == (
            "together",
            40,
            None,
            {1 - w: f"life{1 - w}"},
        )
        assert start.peer_infos == {1 - w: {"samples": 5 + (1 - w)}}
        assert said(town.lease(w)) == ("training", 40, 40, {1 - w: f"life{1 - w}"})


def test_a_worker_that_ends_at_once_stays_until_its_peers_have_begun(town, monkeypatch):
    meeting = town.worker()
    peers = [Played(town, number, "ready", 0, seen={0: "life0"}, common=[0], heard=[1, 1, 1]) for number in (1, 2)]
    meeting.claim([])
    assert meeting.meet([], {}).kind == "together"

    def let_one_begin(seconds):
        peer = peers.pop()
        peer.bus.renew_lease(msgspec.structs.replace(peer.lease, phase="training"), 60)

    monkeypatch.setattr(rendezvous, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=let_one_begin))
    meeting.wait_for_peers_to_start()
    assert not peers


@pytest.mark.parametrize("other", ["p0", "third"])
def test_a_takeover_outlasts_a_renewal_that_was_under_way_and_yields_to_a_later_one(town, other):
    """A renewal reads the lease and then writes it, so the replaced worker may write once more."""
    replaced, meeting = Played(town, 0), town.worker()
    town.bus.may_take_over = True
    meeting.claim([])

    lease = msgspec.structs.replace(replaced.lease, incarnation=other)
    town.hub.bus(0, (), other).acquire_lease(lease, 60, lambda old: True)
    meeting.lease.show(step=1)

    assert (town.lease().incarnation, len(town.failures)) == (("life0", 0) if other == "p0" else ("third", 1))


def test_a_joiner_asks_the_furthest_and_of_equals_the_first(town):
    for number, step, term in ((1, 50, 7), (2, 50, 3)):
        Played(town, number, step=step, term=term)
    joining = town.worker()
    joining.claim([10])
    start = joining.meet([10], {})
    assert (start.kind, start.step, start.helper, start.furthest, start.term) == ("join", 0, 1, 50, 7)
    assert start.incarnations == {1: "p1", 2: "p2"}
    assert start.peer_infos == {1: {"samples": 1}, 2: {"samples": 2}}
    assert said(town.lease())[:3] == ("joining", 0, 0)
    joining.lease.joined(55)
    assert said(town.lease())[:3] == ("training", 55, 55)
    joining.lease.progress(57)
    joining.lease.follow_term(9)
    joining.lease.show(seen={1: "p1"})
    assert said(town.lease()) == ("training", 57, 55, {1: "p1"}) and town.lease().term == 9
    joining.lease.leaving()
    assert said(town.lease())[:3] == ("leaving", 57, 55)


@pytest.mark.parametrize(("first", "second", "helper"), [(50, 49, 1), (49, 50, 2)])
def test_the_helper_is_the_furthest_peer(town, first, second, helper):
    Played(town, 1, step=first, term=3)
    Played(town, 2, step=second, term=8)
    joining = town.worker()
    joining.claim([])
    start = joining.meet([], {})
    assert (start.helper, start.furthest, start.term) == (helper, 50, 8)


def test_a_peer_on_another_host_is_joined_once_its_lease_has_been_renewed(town):
    """Until then the peer may be dead, and its lease a left-over."""
    town.workers = 2
    peer, joining, looks = Played(town, 1, host="elsewhere"), town.worker(), []
    leases = town.bus.get_leases

    def look(server, peers=None):
        looks.append(server)
        if len(looks) == 3:
            peer.bus.renew_lease(msgspec.structs.replace(peer.lease, beat=1), 60)
        return leases(server)

    town.bus.get_leases = look
    joining.claim([])
    assert joining.meet([], {}).kind == "join" and len(looks) == 3


# --- replay ----------------------------------------------------------------------------------------


def replace(town, may_replay=True, **changes):
    """Leave a lease of worker 0 by a dead process, and begin its next incarnation."""
    peer_info = {"phase": "training", "step": 40, "since": 10, "seen": {1: "p1", 2: "p2"}}
    ghost = town.hub.bus(0, (1, 2), "ghost")
    # No process has this birth.
    ghost.acquire_lease(
        Lease(0, "ghost", this_host(), os.getpid(), "0", **{**peer_info, **changes}), 60, lambda old: True
    )
    return town.worker(may_replay=may_replay)


@pytest.fixture
def others(town):
    found = [Played(town, number, step=50) for number in (1, 2)]
    for one in found:
        one.bus.publish([(b"h", b"x")] * 5)
    return found


FOLLOWED = {1: ("p1", 3), 2: ("p2", 5)}


def come(meeting, checkpoints=(20, 40), followed=FOLLOWED):
    meeting.claim(list(checkpoints))
    return meeting.meet(list(checkpoints), followed)


def test_a_replaying_worker_stays_on_its_line(town, others):
    start = come(replace(town))
    assert (start.kind, start.step, start.incarnations) == ("replay", 40, {1: "p1", 2: "p2"})
    assert said(town.lease()) == ("training", 40, 10, {1: "p1", 2: "p2"})


def test_a_worker_without_a_checkpoint_replays_from_the_beginning_of_its_line(town, others):
    start = come(replace(town, since=0), (), {})
    assert (start.kind, start.step) == ("replay", 0)


@pytest.mark.parametrize(
    ("changes", "checkpoints", "followed"),
    [
        ({"since": 41}, (20, 40), FOLLOWED),
        ({"since": 1}, (), {}),
        ({"since": 0, "seen": {1: "p1", 2: "gone"}}, (), {}),
        ({"since": 0, "seen": {1: "p1"}}, (), {}),
        ({"phase": "joining"}, (20, 40), FOLLOWED),
        ({"phase": "ready"}, (20, 40), FOLLOWED),
        ({}, (20, 40), {1: ("p1", 3)}),
        ({}, (20, 40), {1: ("p1", 3), 2: ("other", 5)}),
        ({}, (20, 40), {1: ("p1", 3), 2: ("p2", 6)}),
    ],
)
def test_a_worker_that_cannot_replay_from_every_peer_joins(town, others, changes, checkpoints, followed):
    assert come(replace(town, **changes), checkpoints, followed).kind == "join"


def test_a_checkpoint_of_the_very_step_of_the_line_is_replayed(town, others):
    assert come(replace(town, since=40)).kind == "replay"


def test_a_worker_that_may_not_replay_joins(town, others):
    assert come(replace(town, may_replay=False)).kind == "join"


# --- agreement -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("agreed", "named"),
    [
        ({"seed": 2}, "seed is 1 here and 2 there"),
        ({"seed": 1, "mode.slack": 2}, "mode.slack is None here and 2 there"),
        ({}, "seed is 1 here and None there"),
        (
            {"seed": 1, "d": 1, "c": 1, "b": 1, "a": 1},
            "a is None here and 1 there; b is None here and 1 there; c is None",
        ),
    ],
)
def test_a_setting_of_only_one_of_two_workers_is_a_difference(town, agreed, named):
    Played(town, 1, agreed=agreed)
    Played(town, 2)
    meeting = town.worker()
    meeting.claim([])
    with pytest.raises(DisagreementError) as caught:
        meeting.meet([], {})
    assert (
        "worker 0 and worker 1" in str(caught.value)
        and named in str(caught.value)
        and "; d is" not in str(caught.value)
    )


def test_peer_info_can_be_asked_for_by_incarnation(town):
    peer = Played(town, 1)
    meeting = town.worker()
    assert meeting.peer_info(1, "p1") == {"samples": 1}
    assert meeting.peer_info(1, "another") == {} and meeting.peer_info(2, "p2") == {}
    peer.put_hello({"agreed": AGREED, "peer_info": [1]})
    assert meeting.peer_info(1, "p1") == {}


# --- the heartbeat ---------------------------------------------------------------------------------


def test_a_lease_is_renewed_four_times_in_its_term_and_at_least_every_five_seconds():
    assert [heartbeat_s(lease_s) for lease_s in (1.0, 8.0, 20.0, 300.0)] == [0.25, 2.0, 5.0, 5.0]


def test_each_renewal_counts_a_beat_and_lasts_a_whole_lease(town):
    now = [100.0]
    town.hub.clock = lambda: now[0]
    meeting = town.worker(lease_s=20.0)
    meeting.claim([])
    for beat in (2, 3, 4):
        now[0] += 7.0
        meeting.lease.show(step=beat)
        lease, until_s = town.hub.leases[0]
        assert (lease.beat, until_s) == (beat, now[0] + 20.0)


def test_an_older_lease_never_comes_after_a_newer_one(town):
    """The heartbeat is held up in the middle of a renewal, and another thread has news for the lease."""
    meeting = town.worker()
    meeting.claim([])
    renew, is_there, may_go_on, beats = town.bus.renew_lease, threading.Event(), threading.Event(), []

    def held_up(lease, *rest):
        beats.append(lease.beat)
        if lease.step == 0:
            is_there.set()
            assert may_go_on.wait(20)
        return renew(lease, *rest)

    town.bus.renew_lease = held_up
    older = threading.Thread(target=lambda: meeting.lease.show(term=1))
    newer = threading.Thread(target=lambda: meeting.lease.show(step=7))
    older.start()
    assert is_there.wait(20)
    newer.start()
    # It ends here only if it does not wait for the older one.
    newer.join(0.5)
    # A worker that trains waits for no renewal, or the older one would wait in vain.
    meeting.lease.progress(8)
    may_go_on.set()
    for thread in (older, newer):
        thread.join(20)
    assert town.lease().step in (7, 8) and town.lease().beat == max(beats)


def test_a_lease_is_given_back_after_the_last_renewal_and_its_thread(town):
    """Else the peers would wait for a worker that has gone."""
    threads = set(threading.enumerate())
    meeting = town.worker(lease_s=1.0)
    renew, release = town.bus.renew_lease, town.bus.release_lease
    is_there, may_go_on, is_released = threading.Event(), threading.Event(), threading.Event()

    def held_up(*arguments):
        is_there.set()
        assert may_go_on.wait(20)
        return renew(*arguments)

    def give_back():
        release()
        is_released.set()

    town.bus.renew_lease, town.bus.release_lease = held_up, give_back
    meeting.claim([])
    (heart,) = set(threading.enumerate()) - threads
    assert is_there.wait(20)
    closing = threading.Thread(target=meeting.close)
    closing.start()
    # It is given back here only if nobody waits for the renewal.
    assert not is_released.wait(0.3)
    may_go_on.set()
    closing.join(20)
    assert is_released.is_set() and not heart.is_alive() and 0 not in town.hub.leases


def test_another_threads_news_do_not_bring_a_lease_back(town):
    """A reader thread may hear of a worker while ours ends."""
    meeting = town.worker()
    meeting.claim([])
    meeting.close()
    meeting.lease.show(step=7)
    assert 0 not in town.hub.leases


def test_a_redis_that_lost_its_keys_gets_the_lease_and_the_hello_again(town):
    meeting = town.worker()
    meeting.claim([4])
    hello = town.hub.states[0, "life0"]["hello"]
    with town.hub.changed:
        town.hub.leases.clear()
        town.hub.states.clear()
    meeting.lease.show(step=7)
    assert town.lease().incarnation == "life0" and town.hub.states[0, "life0"]["hello"] == hello
    assert town.failures == []


def test_an_outage_is_logged_once_and_does_not_end_an_incarnation(town):
    now, asked = [100.0], []
    bus = town.hub.bus(0, (1, 2), "life0")
    keeper = LeaseKeeper(bus, 20.0, town.lines.append, town.failures.append, now=lambda: now[0])
    town.open.append(keeper)
    keeper.claim(b"")
    renew = bus.renew_lease

    def away(lease, ttl_s, may_restore=True):
        asked.append(may_restore)
        raise BusError("cannot renew the lease: refused")

    bus.renew_lease = away
    for step in (1, 2, 3):
        keeper.show(step=step)
    assert town.lines == ["cannot renew the lease: refused; trying again"] and town.failures == []
    # The outage is longer than the lease: the others have dropped this worker by now, so it may not write its lease
    # anew.
    now[0] += 20.1
    keeper.show(step=4)
    assert asked == [True, True, True, False]
    bus.renew_lease = renew
    keeper.show(step=5)
    assert town.failures == [], "nobody has let it end meanwhile"
    bus.renew_lease = away
    keeper.show(step=6)
    assert len(town.lines) == 2 and asked[-1] is True


def test_a_redis_that_refuses_for_good_ends_the_run_at_once(town):
    meeting = town.worker()
    meeting.claim([])

    def refuse(*_):
        raise UnreachableError("host", "wrong password or user", "correct it")

    town.bus.renew_lease = refuse
    meeting.lease.show(step=7)
    assert town.lines == [] and [type(error) for error in town.failures] == [UnreachableError]


@pytest.mark.parametrize(
    ("state", "kind", "text"),
    [
        ("expired", AwayError, "worker 0 was away for longer than its lease of 20 s"),
        ("taken", BusError, "another process has taken over worker 0"),
    ],
)
def test_a_worker_whose_lease_expired_or_was_replaced_is_told_and_renews_no_more(town, state, kind, text):
    meeting, renewed = town.worker(), []

    def renew(lease, *_):
        renewed.append(lease.step)
        return state

    town.bus.renew_lease = renew
    meeting.lease.show(step=1)
    meeting.lease.show(step=2)
    (error,) = town.failures
    assert type(error) is kind and text in str(error) and renewed == [1]
    with pytest.raises(kind):
        meeting.meet([], {})
