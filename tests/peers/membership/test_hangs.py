"""When a worker counts as hung, and when it gives up its lease."""

import itertools
import math
import threading

import pytest

from peers import activity
from peers.errors import LeaseExpiredError
from peers.membership import hangs
from peers.membership.lease import LeaseKeeper, live_leases
from peers.options import Options
from tests.support.fleets import memory_buses


class Worker:
    """A watched worker with a clock of its own."""

    def __init__(self, bus, options):
        self.now_s = 0.0
        self.bus, self.activity = bus, activity.Activity(lambda: self.now_s)
        self.is_out, self.is_hung, self.polled = threading.Event(), threading.Event(), threading.Semaphore(0)
        self.activity.on_hang = lambda is_hung: self.is_hung.set() if is_hung else self.is_hung.clear()
        self.lease = LeaseKeeper(bus, 60.0, print, lambda error: self.is_out.set())
        self.lease.claim(b"")
        show = self.lease.show_activity
        self.lease.show_activity = lambda *flags: (show(*flags), self.polled.release())
        with activity.using(self.activity):
            self.watch = hangs.HangWatch(bus, self.lease, options, print)

    def settle(self):
        """Wait for a whole poll that began after the call."""
        while self.polled.acquire(blocking=False):
            pass
        assert all(self.polled.acquire(timeout=30) for _ in range(3))


@pytest.fixture
def workers(monkeypatch):
    monkeypatch.setattr(hangs, "POLL_S", 0.001)
    made = [Worker(bus, Options(stall_timeout_s=8)) for bus in memory_buses(2)]
    # No transfer has happened within the limit.
    for worker in made:
        worker.settle()
        monkeypatch.setattr(worker.watch, "_moved_at", -math.inf)
    yield made
    for worker in made:
        worker.watch.close()
        worker.lease.close()


def test_a_worker_is_left_out_only_once_a_peer_is_blocked(workers):
    waiter, hung = workers
    waiter.now_s = hung.now_s = 100.0
    waiter.activity.note_waiting(7.0)
    waiter.settle()
    hung.settle()
    assert hung.is_hung.is_set() and not hung.is_out.is_set()

    waiter.activity.note_waiting(8.0)
    assert hung.is_out.wait(30)
    with pytest.raises(LeaseExpiredError):
        hung.lease.check()
    assert not waiter.is_out.is_set()


def test_a_worker_that_advances_stays_and_extends_the_timeouts_of_its_peers(workers):
    waiter, slow = workers
    for _ in range(5):
        slow.now_s += 7.0
        slow.activity.note_progress()
    waiter.activity.note_waiting(35.0)
    waiter.settle()
    slow.settle()
    slow.lease.show(phase="training")

    assert not slow.is_out.is_set()
    assert live_leases(waiter.bus)[1].transfers


def test_the_limit_follows_the_longest_pass_and_the_backstop_comes_later():
    now_s = 0.0
    own = activity.Activity(lambda: now_s)
    now_s += 1000.0
    own.begin(None, grace_s=15.0)
    assert own.limit_s == activity.FIRST_PASS_S

    own.has_pace = True
    limits = []
    for pass_s in (1.0, 300.0, 1.0):
        now_s += pass_s
        own.note_progress()
        limits.append(own.limit_s)
    assert limits == [activity.MIN_PACED_S, 3000.0, 3000.0]
    assert own.backstop_s(600.0) == 3015.0


def test_passes_by_the_clock_leave_a_hung_worker_out_within_their_margin():
    now_s = [0.0]
    own = activity.Activity(lambda: now_s[0])
    now_s[0] += 50.0
    own.note_waiting()
    own.begin(None, 10.0, margin_s=32.0, lease_s=30.0)
    now_s[0] += 200.0
    assert own.idle_s < own.limit_s, "the first step may compile"
    own.note_progress()
    own.has_pace = True
    assert own.limit_s == 32.0
    own.note_waiting(0.0)
    assert own.is_blocked, "the peer has been silent for the whole margin"

    # After a pause of its own, a worker gives its peers time for the same.
    now_s[0] += 20.0
    own.note_waiting()
    now_s[0] += 40.0
    own.note_waiting(40.0)
    assert own.limit_s == 80.0 and not own.is_blocked


@pytest.mark.parametrize("margin_s", [None, 32.0])
@pytest.mark.parametrize("phase", ["training", "leaving"])
@pytest.mark.parametrize("step_bytes", [0, 2**20])
def test_a_transfer_is_progress_except_during_the_margin_of_a_training_worker(margin_s, phase, step_bytes, monkeypatch):
    received = itertools.count(step=step_bytes)
    monkeypatch.setattr(hangs, "POLL_S", 0.001)
    monkeypatch.setattr(hangs, "moved_bytes", lambda bus: next(received))
    worker = Worker(memory_buses(2)[0], Options(stall_timeout_s=500, margin_s=margin_s))
    worker.lease.show(phase=phase)
    worker.now_s = 1000.0
    worker.settle()
    is_hung = worker.is_hung.is_set()
    worker.watch.close()
    worker.lease.close()
    assert is_hung == (not step_bytes or (margin_s is not None and phase == "training"))
