"""The ways in which workers find each other: together, by replay, by joining; and the workers that are refused."""

import contextlib
import os
import subprocess
import sys
import threading
from functools import partial
from types import SimpleNamespace

import msgpack
import msgspec
import pytest

from peers.errors import AbsentError, DisagreementError, DuplicateError, LeaseExpiredError
from peers.graphs.graph import build
from peers.membership.lease import LeaseKeeper
from peers.membership.processes import is_dead, process_birth, this_host
from peers.membership.rendezvous import Rendezvous
from peers.neighbours.options import Options as GraphOptions
from peers.options import Options
from peers.types import Lease
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub


class Town:
    """Workers of one run on one hub; `bus` is that of the newest one."""

    def __init__(self, workers=2):
        self.hub, self.workers, self.lines, self.open = MemoryHub(), workers, [], []

    def worker(self, number, incarnation="a", agreed=None, lease_s=5.0, timeout_s=10.0):
        self.bus = self.hub.bus(number, build("complete", self.workers).neighbours(number), f"{incarnation}{number}")
        limits = Options(lease_s=lease_s, timeout_s=timeout_s)
        meeting = Rendezvous(self.bus, agreed or {"seed": 1}, limits, self.lines.append, self.fail)
        self.open.append(meeting)
        return meeting

    def fail(self, error):
        self.lines.append(f"failed: {error}")

    def close(self):
        for meeting in self.open:
            meeting.close()


@pytest.fixture
def town():
    town = Town()
    yield town
    town.close()


def come(meeting, checkpoints=(), followed=None):
    meeting.claim(list(checkpoints))
    return meeting.meet(list(checkpoints), followed or {})


def dead_process():
    child = subprocess.Popen([sys.executable, "-c", "pass"])
    child.wait(30)
    return child.pid


def leave_a_dead_lease(town, number, phase="training", seen=None, host=None, since=0):
    """The left-over of a killed worker: a lease that has not expired yet."""
    bus = town.hub.bus(number, build("complete", town.workers).neighbours(number), f"ghost{number}")
    bus.acquire_lease(
        Lease(number, f"ghost{number}", host or this_host(), dead_process(), "1", phase, 40, since, 0, seen or {}),
        60,
        lambda old: False,
    )
    return bus


def test_all_start_together_at_the_beginning(town):
    starts = in_threads([lambda w=w: come(town.worker(w)) for w in range(2)])
    assert [(start.kind, start.step) for start in starts] == [("together", 0)] * 2
    assert [start.incarnations for start in starts] == [{1: "a1"}, {0: "a0"}]


def test_all_resume_from_the_newest_step_that_all_have(town):
    starts = in_threads([lambda: come(town.worker(0), [20, 40, 60]), lambda: come(town.worker(1), [20, 40])])
    assert [start.step for start in starts] == [40, 40]


@pytest.mark.slow
def test_a_step_that_not_all_have_is_refused(town):
    first, second = town.worker(0), town.worker(1)

    def refused(meeting, steps):
        with pytest.raises(DisagreementError, match="checkpoints of steps"):
            come(meeting, steps)

    in_threads([lambda: refused(first, [60]), lambda: refused(second, [])])


@pytest.mark.slow
def test_workers_that_train_something_else_name_the_key(town):
    meetings = [town.worker(w, agreed={"seed": 1, "mode.slack": w}) for w in range(2)]

    def refused(meeting):
        with pytest.raises(DisagreementError, match=r"mode\.slack .*\d.*\d"):
            come(meeting)

    in_threads([lambda m=m: refused(m) for m in meetings])


def test_a_peer_that_does_not_come_is_named(town):
    with pytest.raises(AbsentError, match=r"worker 0 .*0\.3 s .*worker 1"):
        come(town.worker(0, timeout_s=0.3))


def test_a_living_worker_keeps_its_number(town):
    first = town.worker(0)
    first.claim([])
    with pytest.raises(DuplicateError, match=f"process {os.getpid()}"):
        town.worker(0, incarnation="b").claim([])


@pytest.mark.slow
def test_a_dead_process_on_this_host_gives_its_number_up_at_once(town):
    leave_a_dead_lease(town, 0)
    town.worker(0).claim([])
    assert town.hub.leases[0][0].incarnation == "a0"


@pytest.mark.slow
def test_a_lease_of_another_host_is_waited_for(town):
    bus = town.hub.bus(0, (1,), "far0")
    bus.acquire_lease(Lease(0, "far0", "elsewhere", 1, ""), 1.0, lambda old: False)
    town.worker(0, lease_s=3.0).claim([])
    assert any("waiting up to 3 s for its lease to end" in line for line in town.lines)
    assert town.hub.leases[0][0].incarnation == "a0"


@pytest.mark.slow
def test_a_dead_runs_leases_are_not_taken_for_peers_that_train(town):
    for number in range(2):
        leave_a_dead_lease(town, number, seen={0: "ghost0", 1: "ghost1"})
    starts = in_threads([lambda w=w: come(town.worker(w)) for w in range(2)])
    assert [start.kind for start in starts] == ["together"] * 2


def start_training(town, number, seen, step=50):
    """A worker in the middle of a run, with five entries in its outbox."""
    meeting = town.worker(number, incarnation="old")
    meeting.claim([])
    town.bus.publish([(b"h", b"x")] * 5)
    meeting.lease.show(phase="training", step=step, seen=seen)
    return meeting


def test_a_late_worker_joins_the_most_advanced(town):
    town.workers = 3
    start_training(town, 0, {2: "gone"}, step=50)
    start_training(town, 1, {2: "gone"}, step=51)
    start = come(town.worker(2))
    assert (start.kind, start.helper) == ("join", 1)
    assert start.incarnations == {0: "old0", 1: "old1"}


@pytest.mark.slow
def test_the_steps_of_the_peers_are_asked_anew_when_nobody_leads(town):
    """A lease has the step of its worker at the last renewal, and rounds are shorter than the renewal period."""
    town.workers = 3
    running = start_training(town, 0, {2: "gone"}, step=50)
    other = start_training(town, 1, {2: "gone"}, step=51)
    joining = town.worker(2)
    start = come(joining)
    assert start.furthest == 51
    running.lease.progress(60)
    running.lease.follow_term(4)
    other.lease.progress(58)
    assert joining.furthest(start) == (60, 4)
    # A worker that has left is not awaited.
    running.close()
    other.lease.progress(70)
    other.lease.follow_term(5)
    assert joining.furthest(start) == (70, 5)


@pytest.mark.slow
def test_a_worker_that_replaces_its_own_lease_replays_the_readable_entries(town):
    start_training(town, 0, {1: "ghost1"})
    leave_a_dead_lease(town, 1)
    start = come(town.worker(1), [20, 40], {0: ("old0", 3)})
    assert (start.kind, start.step) == ("replay", 40)


@pytest.mark.slow
def test_a_checkpoint_of_an_older_line_is_not_replayed(town):
    """The worker died, joined again, and died before its next checkpoint. The old line is not that of the run."""
    start_training(town, 0, {1: "ghost1"})
    leave_a_dead_lease(town, 1, since=35)
    assert come(town.worker(1), [20, 30], {0: ("old0", 3)}).kind == "join"


@pytest.mark.slow
def test_a_worker_that_had_said_goodbye_does_not_replay(town):
    start_training(town, 0, {1: "ghost1"})
    leave_a_dead_lease(town, 1, phase="leaving")
    assert come(town.worker(1), [20, 40], {0: ("old0", 3)}).kind == "join"


def test_a_worker_that_comes_when_the_run_is_ending_is_told(town):
    start_training(town, 0, {1: "ghost1"}).lease.show(phase="leaving")
    with pytest.raises(AbsentError, match="worker 1 .*too late.*worker 0"):
        come(town.worker(1, timeout_s=0.3))


@pytest.mark.slow
def test_a_dead_lease_of_another_host_is_nobody_to_join(town):
    """Both hosts died and start again at once. Each sees the other's old lease, which nobody renews."""
    ghost = town.hub.bus(1, (0,), "ghost1")
    ghost.acquire_lease(Lease(1, "ghost1", "elsewhere", 1, "", "training", 40), 1.5, lambda old: False)
    first, second = town.worker(0, timeout_s=5.0), town.worker(1, timeout_s=5.0)
    starts = in_threads([lambda: come(first), lambda: come(second)])
    assert [start.kind for start in starts] == ["together"] * 2


def test_the_lease_of_a_worker_that_was_away_for_longer_has_expired(town):
    now, failures = [100.0], []
    bus = town.hub.bus(0, (1,), "a0")
    keeper = LeaseKeeper(bus, 20.0, town.lines.append, failures.append, now=lambda: now[0])
    town.open.append(keeper)
    keeper.claim(b"")
    # The state is that after a freeze: the lease is gone, and the last renewal is older than the lease.
    now[0] += 21.0
    town.hub.leases.clear()
    keeper.show(step=1)
    (error,) = failures
    assert isinstance(error, LeaseExpiredError)
    assert not town.hub.leases


@pytest.mark.slow
@pytest.mark.parametrize(
    "followed", [{}, {0: ("another", 3)}, {0: ("old0", 9)}], ids=["no cursors", "another incarnation", "gone"]
)
def test_a_worker_that_cannot_replay_joins(town, followed):
    start_training(town, 0, {1: "ghost1"})
    leave_a_dead_lease(town, 1)
    assert come(town.worker(1), [20, 40], followed).kind == "join"


def test_a_worker_whose_number_is_taken_over_stops(town):
    failed = threading.Event()
    town.fail = lambda error: (town.lines.append(str(error)), failed.set())
    meeting = town.worker(0, lease_s=1.0)
    meeting.claim([])
    thief = town.hub.bus(0, (1,), "thief")
    thief.acquire_lease(msgspec.structs.replace(town.hub.leases[0][0], incarnation="thief"), 60, lambda old: True)
    assert failed.wait(10)
    assert "another process has taken over worker 0" in town.lines[-1]


@pytest.mark.slow
def test_processes_are_told_apart():
    mine = Lease(0, "a", this_host(), os.getpid(), process_birth(os.getpid()))
    assert not is_dead(mine)
    assert not is_dead(msgspec.structs.replace(mine, host="elsewhere", pid=dead_process()))
    assert is_dead(msgspec.structs.replace(mine, pid=dead_process()))
    assert is_dead(msgspec.structs.replace(mine, birth="1")), "the pid has been used again"


@pytest.mark.slow
def test_the_signs_of_another_list_of_peers_are_in_the_line_and_in_the_error(town, monkeypatch):
    # The line is due at 3 s and the error at 3.5 s: only the worker's own pauses advance this clock.
    pauses = []
    monkeypatch.setattr(
        "peers.membership.rendezvous.time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append)
    )
    meeting = town.worker(0, timeout_s=3.5)
    asked = []

    def sightings(missing):
        asked.append(missing)
        return ["worker 1 is alive on b:1: another list"]

    town.bus.misplacement_warnings = sightings
    with pytest.raises(AbsentError, match="worker 1 is alive on b:1: another list; .*all hosts"):
        come(meeting)
    assert asked == [[1], [1]]
    assert any("waiting for worker 1 to start" in line and "alive on b:1" in line for line in town.lines)


def test_a_peer_that_does_not_find_us_is_named(town):
    bus = town.hub.bus(1, (0,), "deaf1")
    bus.acquire_lease(Lease(1, "deaf1", this_host(), os.getpid(), process_birth(os.getpid())), 60, lambda old: False)
    with pytest.raises(AbsentError, match="worker 1 .*still waits.*worker 0.*`urls`"):
        come(town.worker(0, timeout_s=0.3))


def test_a_peer_that_is_slow_to_notice_this_worker_is_not_blamed(town, monkeypatch):
    bus, pauses = town.hub.bus(1, (0,), "slow1"), []
    lease = Lease(1, "slow1", this_host(), os.getpid(), process_birth(os.getpid()), common=[0])
    bus.put_state({"hello": msgpack.packb({"agreed": {"seed": 1}, "checkpoints": [], "peer_info": {}})})
    bus.acquire_lease(lease, 60, lambda old: False)

    def sleep(_):
        pauses.append(1.0)
        if len(pauses) == 45:
            bus.acquire_lease(msgspec.structs.replace(lease, seen={0: "a0"}), 60, lambda old: True)

    monkeypatch.setattr("peers.membership.rendezvous.time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=sleep))
    assert come(town.worker(0, timeout_s=300.0)).kind == "together"
    assert town.lines and not any("address" in line for line in town.lines)


@pytest.mark.parametrize(
    ("slack", "second", "steps"),
    [(None, [80, 100], [47, 100]), (None, [40, 60], [40, 40]), (None, [], None), (2, [80, 100], None)],
)
def test_only_workers_without_a_bound_resume_from_different_steps(town, monkeypatch, slack, second, steps):
    monkeypatch.setattr("peers.membership.rendezvous.SEEN_S", 0.0)
    for number in (0, 1):
        bus = town.hub.bus(number, (1 - number,), f"a{number}")
        town.open.append(Rendezvous(bus, {}, GraphOptions(slack=slack), town.lines.append, town.fail))

    def step_of(meeting, checkpoints):
        with contextlib.suppress(DisagreementError):
            return come(meeting, checkpoints).step

    found = in_threads([partial(step_of, *one) for one in zip(town.open, ([20, 40, 47], second), strict=True)])
    assert found == (steps or [None, None])


def test_a_sign_ends_with_the_incarnation_that_may_have_left_it(town):
    meeting = town.worker(0, timeout_s=0.3)
    signs = ["worker 1 is alive on b:1: another list"]
    town.bus.misplacement_warnings = lambda missing: list(signs)
    with pytest.raises(AbsentError, match="alive on b:1"):
        come(meeting)
    signs.clear()
    # The worker that left the sign has gone, and nobody has come.
    with pytest.raises(AbsentError, match="alive on b:1"):
        meeting.meet([], {})
    # The worker has been started anew, in the right place, and is ready: no sign is left.
    bus = town.hub.bus(1, (0,), "right1")
    lease = Lease(1, "right1", this_host(), os.getpid(), process_birth(os.getpid()), phase="ready")
    bus.acquire_lease(lease, 60, lambda old: False)
    with pytest.raises(AbsentError, match="did not come; start .*`timeout_s`"):
        meeting.meet([], {})
