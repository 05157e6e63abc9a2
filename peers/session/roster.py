"""A worker's view of its peers' liveness and progress, and the one place where the main thread waits for them.

The roster has one record per peer. The reader threads update it when a peer is admitted, sends a round, says
goodbye or disappears. The main thread waits until a condition holds.

Invariants: every wait has a deadline, and logs what it is waiting for after a few seconds. The first failure of any
thread ends every wait. A departed peer blocks nobody.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from peers.bus.busy import BusyTimer
from peers.errors import PeersError, StalledError
from peers.options import Options
from peers.types import LOG_AFTER_S, MembershipView
from peers.wording import term


@dataclass(slots=True)
class Peer:
    """One peer, as this worker knows it.

    Attributes:
        incarnation: the peer's latest incarnation that participates or has asked to join; empty if none is known.
        is_here: whether its lease is valid, and it has not said goodbye.
        is_joining: whether it is still fetching another worker's state, and so is not waited for.
        since: it participates in the rounds after this one.
        clock: the latest round received from it.
        last: its last round, once it has said goodbye.
        is_lost: whether it disappeared without a goodbye.
    """

    incarnation: str = ""
    is_here: bool = False
    is_joining: bool = False
    since: int = 0
    clock: int = 0
    last: int | None = None
    is_lost: bool = False

    @property
    def takes_part(self) -> bool:
        return self.is_here and not self.is_joining


class WaitTimer:
    """Times one wait: logs when it gets long, and raises at its timeout.

    Args:
        describe: returns a description of what is awaited.
        timeout_s: the longest allowed wait.
        log: receives each log line.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self, describe: Callable[[], str], timeout_s: float, log: Callable[[str], None], now: Callable[[], float]
    ):
        self._describe = describe
        self._timeout_s = timeout_s
        self._log = log
        self._now = now
        self._began_s = now()
        self._next_line_s = LOG_AFTER_S

    def tick(self) -> float:
        """Log a line if one is due, and return the seconds until the next line or the timeout.

        Raises:
            StalledError: the timeout has expired.
        """
        waited_s = self._now() - self._began_s
        if waited_s >= self._timeout_s:
            raise StalledError(f"waited {waited_s:.0f} s for {self._describe()}")
        if waited_s >= self._next_line_s:
            self._log(f"waiting for {self._describe()} ({waited_s:.0f} s so far; timeout {self._timeout_s:g} s)")
            self._next_line_s *= 2
        return min(self._next_line_s, self._timeout_s) - waited_s


class Roster:
    """The records of all peers, under one lock.

    Args:
        numbers: the peers' numbers.
        options: the timeouts and `min_peers`.
        log: receives each log line.
        now: a monotonic clock, in seconds.

    Attributes:
        lock: held while a record is read or changed, and while `until` calls its two functions.
        peers: the record of each peer, by its number.
        waiting: a context manager that times the main thread's waits for the peers.
        stop_at: the step after which the run stops; None to run to the end.
    """

    def __init__(
        self,
        numbers: Iterable[int],
        options: Options,
        log: Callable[[str], None] = lambda line: None,
        now: Callable[[], float] = time.monotonic,
    ):
        self.lock = threading.RLock()
        self.peers = {number: Peer() for number in sorted(numbers)}
        self.waiting = BusyTimer()
        self.stop_at: int | None = None
        self._options = options
        self._log = log
        self._now = now
        self._changed = threading.Condition(self.lock)
        self._failure: BaseException | None = None
        # The condition for which the main thread waits.
        self._awaited: Callable[[], Any] = _never

    # --- called by the reader threads ---------------------------------------------------------

    def admit(
        self, number: int, since: int, incarnation: str = "", clock: int | None = None, is_late: bool = False
    ) -> None:
        """Admit a peer to the rounds after `since`. Raises KeyError for an unknown peer.

        Args:
            clock: the latest round received from it; defaults to `since`.
            is_late: whether it joins a running exchange. Its own hello may arrive after this admission.
        """
        with self.lock:
            peer, clock = self.peers[number], since if clock is None else clock
            # Do not log the initial admission of the peers that start the run.
            should_log = (is_late or bool(peer.incarnation)) and not peer.takes_part
            if not peer.takes_part or peer.incarnation != incarnation:
                self.peers[number] = Peer(incarnation, True, since=since, clock=clock)
            else:
                peer.clock = max(peer.clock, clock)
            self.touch()
        if should_log:
            self._log(f"worker {number} takes part from round {since + 1}")

    def join(self, number: int, incarnation: str) -> None:
        """Record that a peer has restarted, and is fetching another worker's state."""
        with self.lock:
            peer = self.peers[number]
            peer.incarnation = incarnation
            peer.last = None
            peer.is_here = True
            peer.is_joining = True
            peer.is_lost = False
            self.touch()

    def note(self, number: int, round: int) -> None:
        """Record that a peer's round has arrived."""
        with self.lock:
            peer = self.peers[number]
            peer.clock = max(peer.clock, round)
            self.touch()

    def leave(self, number: int, last: int) -> None:
        """Record that a peer has said goodbye after its round `last`."""
        with self.lock:
            peer = self.peers[number]
            should_log, peer.last = peer.last is None, last
            peer.is_here = peer.is_joining = peer.is_lost = False
            self.touch()
        if should_log:
            self._log(f"worker {number} left after round {last}")

    def drop(self, number: int, reason: str) -> None:
        """Record that a peer has disappeared without a goodbye."""
        with self.lock:
            peer = self.peers[number]
            was_here, peer.is_here = peer.is_here, False
            peer.is_lost = peer.is_lost or was_here
            self.touch()
        if was_here:
            self._log(f"worker {number} is gone: {reason}; continuing without it")

    def back(self, number: int) -> None:
        """Record that the same incarnation of a peer has a lease again: only the connection was interrupted."""
        with self.lock:
            peer = self.peers[number]
            was_lost = peer.is_lost
            if was_lost:
                peer.is_here = True
                peer.is_lost = False
                self.touch()
        if was_lost:
            self._log(f"worker {number} is back")

    def stop(self, step: int) -> None:
        """Record a proposal that all workers stop after a step. The earliest step wins."""
        with self.lock:
            self.stop_at = step if self.stop_at is None else min(self.stop_at, step)
            self.touch()

    def fail(self, error: BaseException) -> None:
        """End every wait, now and later, with the first failure of any thread."""
        with self.lock:
            self._failure = self._failure or error
            self._changed.notify_all()

    def touch(self) -> None:
        """Wake the main thread only if its condition holds, because each wake-up takes CPU time from another thread."""
        with self.lock:
            try:
                is_ready = self._awaited()
            except Exception:  # The main thread evaluates the condition again, and raises there.
                is_ready = True
            if is_ready:
                self._changed.notify_all()

    # --- called by the main thread ------------------------------------------------------------

    def live(self) -> tuple[int, ...]:
        """Return the live peers, including those that are joining."""
        with self.lock:
            return tuple(number for number, peer in self.peers.items() if peer.is_here)

    def members(self, round: int | None = None) -> tuple[int, ...]:
        """Return the participating peers, optionally for a given round."""
        with self.lock:
            return tuple(
                number
                for number, peer in self.peers.items()
                if peer.takes_part and (round is None or peer.since < round)
            )

    def live_or_finished(self, round: int) -> frozenset[int]:
        """Return the live peers, and those that said goodbye after this round or a later one."""
        with self.lock:
            return frozenset(
                number
                for number, peer in self.peers.items()
                if peer.is_here or peer.last is not None and peer.last >= round
            )

    def incarnations(self) -> dict[int, str]:
        """Return the latest known incarnation of each peer."""
        with self.lock:
            return {number: peer.incarnation for number, peer in self.peers.items() if peer.incarnation}

    def company(self, last: int) -> MembershipView:
        """Return the live and the lost peers of a run whose last round is `last`."""
        with self.lock:
            lost = tuple(number for number, peer in self.peers.items() if peer.is_lost)
            has_finished = any(peer.last is not None and peer.last >= last for peer in self.peers.values())
            return MembershipView(self.live(), lost, has_finished)

    def missing_peer_count(self, round: int) -> int:
        """Return how many more peers are needed in `round` to reach `min_peers`."""
        if not self._options.min_peers or self.company(round).has_finished:
            return 0
        return max(0, self._options.min_peers - len(self.live_or_finished(0)))

    def lacks(self, round: int) -> str:
        """Describe the result of `missing_peer_count`, for the log."""
        return f"{self.missing_peer_count(round)} more peers ({term('min_peers')} {self._options.min_peers})"

    # --- waiting ------------------------------------------------------------------------------

    @property
    def wait_s(self) -> float:
        """Seconds that the main thread has waited for the peers."""
        return self.waiting.total_s

    def check(self) -> None:
        """Raise the first failure of any thread."""
        if self._failure is not None:
            raise self._failure

    def until(self, is_done: Callable[[], Any], describe: Callable[[], str], timeout_s: float | None = None) -> None:
        """Wait for a condition; the time counts as waiting. Other threads call `is_done` as well.

        Raises:
            StalledError: the condition did not come true within the timeout.
            PeersError: the first failure of another thread.
        """
        timer = self.start_timer(describe, timeout_s)
        with self.waiting, self.lock:
            self._awaited = is_done
            try:
                while True:
                    self.check()
                    if is_done():
                        return
                    self._changed.wait(min(timer.tick(), 1.0))
            finally:
                self._awaited = _never

    def start_timer(self, describe: Callable[[], str], timeout_s: float | None = None) -> WaitTimer:
        """Start the timer for a wait. The default timeout is the stall timeout."""
        timeout_s = self._options.stall_timeout_s if timeout_s is None else timeout_s
        return WaitTimer(describe, timeout_s, self._log, self._now)


def _never() -> bool:
    return False


def failed(error: BaseException, where: str) -> PeersError:
    """Wrap the error of a thread, so that its message names the thread's task."""
    return error if isinstance(error, PeersError) else PeersError(f"{where}: {type(error).__name__}: {error}")
