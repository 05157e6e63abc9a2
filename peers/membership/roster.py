"""A worker's view of its peers' liveness and progress, and the one place where the main thread waits for them.

The roster guards `peers.membership.state`. The reader threads update it when a peer is admitted, sends a round, says
goodbye or disappears. The main thread waits until a condition holds.

A transfer takes as long as the model and the link make it take, so a timeout counts from the latest progress: bytes
that this worker has read or written. The stall timeout also follows the transfers that the peers' leases show, such as
a joiner's download.

A peer that joins or returns is waited for once it is admitted. But the log, `company` and the statistics count it only
once it has contributed, which the pattern reports with `note` or `note_contribution`.

Invariants: every wait has a timeout, and logs what it is waiting for after a few seconds. The first failure of any
thread ends every wait. A departed peer blocks nobody.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from peers import activity
from peers.bus.busy import BusyTimer
from peers.errors import PeersError, StalledError
from peers.membership.sides import Arbiter
from peers.membership.state import RETURNING, Event, Membership, State
from peers.options import Options
from peers.timesheet import LINK, OTHER, QUORUM
from peers.types import LOG_AFTER_S, MIN_TRANSFER_BYTES, Lease, MembershipView, Side
from peers.wording import term


class WaitTimer:
    """Times one wait: logs when it gets long, and raises after its timeout without progress.

    Args:
        describe: returns a description of what is awaited.
        timeout_s: the longest allowed time without progress.
        now: a monotonic clock, in seconds.
        progress: returns a value that changes with progress.
    """

    def __init__(
        self,
        describe: Callable[[], str],
        timeout_s: float,
        log: Callable[[str], None],
        now: Callable[[], float],
        progress: Callable[[], object],
    ):
        self._describe = describe
        self._timeout_s = timeout_s
        self._log = log
        self._now = now
        self._progress = progress
        self._began_s = self._progressed_s = now()
        self._latest = progress()
        self._next_line_s = LOG_AFTER_S

    def tick(self) -> float:
        """Log a line if one is due, and return the seconds until the next line or the timeout.

        Raises:
            StalledError: the timeout has expired.
        """
        now_s = self._now()
        if (latest := self._progress()) != self._latest:
            self._latest = latest
            self._progressed_s = now_s
        waited_s, idle_s = now_s - self._began_s, now_s - self._progressed_s
        activity.current().note_waiting(waited_s)
        if idle_s >= self._timeout_s:
            raise StalledError(f"waited {waited_s:.0f} s for {self._describe()}")
        if waited_s >= self._next_line_s:
            limit = f"timeout {self._timeout_s:g} s" + (" without a transfer" if idle_s < waited_s else "")
            self._log(f"waiting for {self._describe()} ({waited_s:.0f} s so far; {limit})")
            self._next_line_s *= 2
        return min(self._next_line_s - waited_s, self._timeout_s - idle_s)


class Roster:
    """The records of all peers, under one lock.

    Args:
        options: the timeouts and `min_peers`.
        now: a monotonic clock, in seconds.

    Attributes:
        lock: held while a record is read or changed, and while `until` calls its two functions.
        peers: the record of each peer, by its number.
        arbiter: decides who yields; None unless all workers keep a history.
        publish_side: renews this worker's lease. Call it without the lock.
        waiting: a context manager that times the main thread's waits for the peers.
        sent_at: when each peer sent the message that is arriving from it, as its reader thread estimates.
        stop_at: the step after which the run stops; None to run to the end.
        moved_bytes: returns the bytes that this worker has read and written; the session sets it.
        on_leases: called with each poll of the peers' leases, and with the lock.
    """

    def __init__(
        self,
        numbers: Iterable[int],
        options: Options,
        log: Callable[[str], None] = lambda line: None,
        now: Callable[[], float] = time.monotonic,
    ):
        self.lock = threading.RLock()
        self.table = Membership(numbers)
        self.peers = self.table.peers
        self.arbiter: Arbiter | None = None
        self.publish_side: Callable[[], None] = lambda: None
        self.waiting = BusyTimer()
        self.sent_at: dict[int, float] = {}
        self.stop_at: int | None = None
        self.moved_bytes: Callable[[], int] = lambda: 0
        self.on_leases: Callable[[Mapping[int, Lease | None]], None] = lambda leases: None
        self._options = options
        self._log = log
        self._now = now
        self._changed = threading.Condition(self.lock)
        self._failure: BaseException | None = None
        # The condition for which the main thread waits.
        self._awaited: Callable[[], Any] = _never
        self._note_progress: Callable[[], object] = _never
        # By peer: the incarnation and `transfers` of its latest lease; and how often any of these has changed.
        self._transfers: dict[int, tuple[str, int]] = {}
        self._transfer_count = 0
        self._transferred_at: dict[int, float] = {}

    # --- called by the reader threads ---------------------------------------------------------

    def admit(
        self, number: int, since: int, incarnation: str = "", clock: int | None = None, is_late: bool = False
    ) -> None:
        """Admit a peer to the rounds after `since`. Raises KeyError for an unknown peer.

        Args:
            clock: the latest round received from it; defaults to `since`.
            is_late: whether it joins a running exchange. Its hello may arrive after this, and its goodbye before.
        """
        with self.lock:
            peer, clock = self.peers[number], since if clock is None else clock
            if self.table.admit(number, incarnation, is_late):
                peer.since, peer.clock, peer.clock_at_s = since, clock, math.inf
            elif peer.takes_part and peer.incarnation == incarnation:
                peer.clock = max(peer.clock, clock)
            self.touch()

    def join(self, number: int, incarnation: str) -> None:
        """Record that a peer has restarted, and is fetching another worker's state."""
        self._apply(number, incarnation, Event.ASKS)

    def replay(self, number: int, incarnation: str) -> None:
        """Record that a peer has restarted, and remains a member: it publishes its lost rounds again."""
        self._apply(number, incarnation, Event.STARTS)

    def _apply(self, number: int, incarnation: str, event: Event) -> None:
        with self.lock:
            if self.table.apply(number, incarnation, event):
                self.touch()

    def note(self, number: int, round: int) -> None:
        """Record that a peer's round has arrived, which is a contribution."""
        with self.lock:
            self.note_clock(number, round, is_following=False)
            self.note_contribution(number, round)
            self.touch()

    def note_clock(self, number: int, round: int, is_following: bool) -> None:
        """Record that a peer has reached a round. If it only follows, it participates after that round."""
        with self.lock:
            peer = self.peers[number]
            if round > peer.clock:
                peer.clock, peer.clock_at_s = round, self._now()
            if is_following:
                peer.since = peer.clock

    def note_contribution(self, number: int, round: int) -> None:
        """Record that a peer has contributed to a round. If it has joined or returned, it is back now."""
        with self.lock:
            peer = self.peers[number]
            was_reconnected = peer.state is State.RECONNECTED
            if self.table.apply(number, peer.incarnation, Event.CONTRIBUTES):
                how = "is back" if was_reconnected else f"takes part from round {round}"
                self._log(f"worker {number} {how}")

    def is_returning(self, number: int) -> bool:
        """Whether a peer is here, but has not contributed since it joined or returned."""
        return self.peers[number].state in RETURNING

    def note_leases(self, leases: Mapping[int, Lease | None]) -> None:
        """Record the transfers that the peers' leases show."""
        with self.lock:
            for number, lease in leases.items():
                if lease is not None:
                    shown = lease.incarnation, lease.transfers
                    if lease.transfers and self._transfers.get(number) != shown:
                        self._transfer_count += 1
                        if number in self._transferred_at:
                            self.note_transfer(number)
                    self._transfers[number] = shown

    def judge(self, leases: Mapping[int, Lease | None]) -> None:
        """Let the arbiter act on a poll."""
        with self.lock:
            self.on_leases(leases)
            if self.arbiter is None:
                return
            self.arbiter.silent -= leases.keys()
            try:
                for number, lease in leases.items():
                    if lease is not None and self.arbiter.is_excluded(lease):
                        self.drop(number, "it trains without this worker", lease.incarnation, Event.IS_GIVEN_UP)
                    self.arbiter.judge(number, lease)
            except PeersError as error:
                self.fail(error)
        self._publish_news()

    def note_silent(self, numbers: Iterable[int]) -> None:
        """Record that the node of these peers does not answer."""
        with self.lock:
            if self.arbiter is not None:
                self.arbiter.silent.update(numbers)
        self._publish_news()

    def _publish_news(self) -> None:
        with self.lock:
            has_news = self.arbiter is not None and self.arbiter.has_news()
        if has_news:
            self.publish_side()

    def is_apart(self, lease: Lease) -> bool:
        """Whether a lease's incarnation must not be followed."""
        with self.lock:
            return self.arbiter is not None and self.arbiter.is_apart(lease)

    def side(self) -> Side | None:
        with self.lock:
            return None if self.arbiter is None else self.arbiter.side()

    def note_transfer(self, number: int) -> None:
        """Record that a peer's vector is arriving, or that the peer is reading one of this worker's."""
        with self.lock:
            self._transferred_at[number] = self._now()

    def end_transfer(self, number: int) -> None:
        """Record that a peer's vector has arrived completely."""
        self._transferred_at.pop(number, None)

    def transferred_at(self, number: int) -> float:
        """When a peer's transfer was noted, or its lease last showed progress, if that transfer has not ended."""
        return self._transferred_at.get(number, -math.inf)

    def leave(self, number: int, last: int, incarnation: str | None = None) -> None:
        """Record that a peer has said goodbye after its round `last`."""
        with self.lock:
            peer = self.peers[number]
            if peer.incarnation and incarnation not in (None, peer.incarnation):
                return
            should_log = self.table.apply(number, peer.incarnation, Event.LEAVES)
            peer.last = last if peer.state is State.LEFT else None
            self.touch()
        if should_log:
            self._log(f"worker {number} left after round {last}")

    def drop(self, number: int, reason: str, incarnation: str | None = None, event: Event = Event.VANISHES) -> None:
        """Record that a peer, or only this incarnation of it, has disappeared without a goodbye."""
        with self.lock:
            peer = self.peers[number]
            was_here = peer.is_here
            if not self.table.apply(number, peer.incarnation if incarnation is None else incarnation, event):
                return
            self.sent_at.pop(number, None)
            self.touch()
        if was_here and reason:
            self._log(f"worker {number} is gone: {reason}; continuing without it")

    def back(self, number: int, incarnation: str = "") -> None:
        """Record that the same incarnation of a peer has a lease again: only the connection was interrupted."""
        self._apply(number, incarnation or self.peers[number].incarnation, Event.REAPPEARS)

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
                self._note_progress()
                is_ready = self._awaited()
            except Exception:  # The main thread evaluates the condition again, and raises there.
                is_ready = True
            if is_ready:
                self._changed.notify_all()

    # --- called by the main thread ------------------------------------------------------------

    def note_round(self, step: int, work: float = 1.0) -> None:
        """Record that this worker has finished a round, with so much work of its own."""
        with self.lock:
            if self.arbiter is not None:
                self.arbiter.note_round(step, work)

    def live(self) -> tuple[int, ...]:
        """Return the live peers, including those that are joining."""
        with self.lock:
            return tuple(number for number, peer in self.peers.items() if peer.is_here)

    def is_alive(self, number: int, incarnation: str) -> bool:
        """Whether a peer is here, and still has this incarnation."""
        peer = self.peers[number]
        return peer.is_here and peer.incarnation == incarnation

    def members(self, round: int | None = None) -> tuple[int, ...]:
        """Return the participating peers, optionally for a given round."""
        with self.lock:
            return tuple(
                number
                for number, peer in self.peers.items()
                if peer.takes_part and (round is None or peer.since < round)
            )

    def clocks(self) -> list[tuple[int, float]]:
        """Return the clock of each peer that contributes, and when it has reached that."""
        with self.lock:
            peers = self.peers.values()
            return [(peer.clock, peer.clock_at_s) for peer in peers if peer.takes_part and peer.clock > peer.since]

    def live_or_finished(self, round: int) -> frozenset[int]:
        """Return the live peers, and those that said goodbye after this round or a later one."""
        with self.lock:
            return frozenset(
                number
                for number, peer in self.peers.items()
                if peer.is_here or (peer.last is not None and peer.last >= round)
            )

    def incarnations(self) -> dict[int, str]:
        """Return the latest known incarnation of each peer."""
        with self.lock:
            return {number: peer.incarnation for number, peer in self.peers.items() if peer.incarnation}

    def company(self, last: int) -> MembershipView:
        """Return the live and the lost peers of a run whose last round is `last`."""
        with self.lock:
            lost = tuple(number for number, peer in self.peers.items() if peer.is_missed)
            has_finished = any(peer.last is not None and peer.last >= last for peer in self.peers.values())
            live = tuple(self.table.having(State.MEMBER))
            return MembershipView(live, lost, has_finished, tuple(self.table.having(*RETURNING)))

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

    @property
    def has_failed(self) -> bool:
        return self._failure is not None

    def check(self) -> None:
        """Raise the first failure of any thread."""
        if self._failure is not None:
            raise self._failure

    def until(
        self,
        is_done: Callable[[], Any],
        describe: Callable[[], str],
        timeout_s: float | None = None,
        progress: Callable[[], object] | None = None,
    ) -> None:
        """Wait for a condition; the time counts as waiting. Other threads call `is_done` as well.

        Args:
            timeout_s, progress: as in `start_timer`.

        Raises:
            StalledError: the condition did not come true within the timeout.
            PeersError: the first failure of another thread.
        """
        timer = self.start_timer(describe, timeout_s, progress)
        with self.waiting, activity.current().timesheet.waiting():
            self._awaited = is_done
            try:
                while True:
                    with self.lock:
                        self.check()
                        if is_done():
                            return
                        began_s = time.monotonic()
                        self._changed.wait(min(timer.tick(), 1.0))
                    # Without the lock, which the readers and the heartbeat need.
                    activity.safe_point()
                    if time.monotonic() - began_s > LOG_AFTER_S:
                        # This process was frozen or has saved, which is no stall of a peer.
                        timer = self.start_timer(describe, timeout_s, progress)
            finally:
                self._awaited = _never

    @contextlib.contextmanager
    def awaiting(self, unfinished: Callable[[], Iterable[int]]) -> Iterator[None]:
        """Charge the waits in this context to the peer that finishes last, and from then on to the link.

        A peer finishes when it sends the message that takes it off `unfinished`, or when it is dropped. Its entry in
        the timesheet is `slow.N`, `lost.N` or `joining.N`. Other threads call `unfinished` as well.
        """
        seconds = activity.current().timesheet.seconds
        before_s = seconds[OTHER]
        finished_at: dict[int, float] = {}
        blocking: set[int]
        members: set[int]

        def note_progress(is_over: bool = False) -> None:
            nonlocal blocking, members
            blocked, blocking = blocking, set() if is_over else set(unfinished())
            were_members, members = members, set(self.members())
            lost = {number for number in were_members - members if self.peers[number].last is None}
            finished_at.update({number: self.sent_at.get(number, self._now()) for number in blocked - blocking | lost})

        with self.lock:
            blocking, members, joiners = set(unfinished()), set(self.members()), self.table.having(*RETURNING)
            lacks_quorum = len(self.live_or_finished(0)) < self._options.min_peers
            self._note_progress = note_progress
        try:
            yield
        finally:
            with self.lock:
                self._note_progress = _never
                note_progress(is_over=True)
            waited_s = link_s = seconds[OTHER] - before_s
            seconds[OTHER] = before_s
            if finished_at:
                last = max(finished_at, key=finished_at.__getitem__)
                is_lost = self.peers[last].is_lost or self.is_returning(last)
                link_s = min(waited_s, self._now() - finished_at[last])
                seconds[f"{'joining' if last in joiners else 'lost' if is_lost else 'slow'}.{last}"] += (
                    waited_s - link_s
                )
            seconds[QUORUM if lacks_quorum else LINK] += link_s

    def start_timer(
        self, describe: Callable[[], str], timeout_s: float | None = None, progress: Callable[[], object] | None = None
    ) -> WaitTimer:
        """Start the timer for a wait.

        Args:
            timeout_s: the longest time without progress; None for the stall timeout.
            progress: returns a value that changes with progress. The default is `any_progress` for the stall timeout,
                and `own_progress` for any other. With `no_progress` the timeout counts from now.
        """
        progress = progress or (self.any_progress if timeout_s is None else self.own_progress)
        activity.current().note_waiting()
        timeout_s = activity.current().backstop_s(self._options.stall_timeout_s) if timeout_s is None else timeout_s
        return WaitTimer(describe, timeout_s, self._log, self._now, progress)

    def own_progress(self) -> int:
        """A number that grows while this worker reads or writes vectors. A few small messages rarely change it."""
        return self.moved_bytes() // MIN_TRANSFER_BYTES

    def any_progress(self) -> int:
        """A number that grows while this worker or a peer reads or writes vectors."""
        return self.own_progress() + self._transfer_count


def no_progress() -> None:
    """The `progress` of a wait with a fixed deadline."""


def _never() -> bool:
    return False


def failed(error: BaseException, where: str) -> PeersError:
    """Wrap the error of a thread, so that its message names the thread's task."""
    return error if isinstance(error, PeersError) else PeersError(f"{where}: {type(error).__name__}: {error}")
