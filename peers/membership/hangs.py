"""Progress as a second condition of the lease: a worker whose training hangs gives its lease up.

Only a worker itself knows whether it works, waits or hangs (`peers.activity`), so a thread of its own decides:

    a worker that has waited for longer than its limit           shows in its lease that it is blocked
    a worker without progress for its limit, and a blocked peer  gives up its lease
    a worker that works for long, and does not hang              shows a transfer, which extends the peers' timeouts

The peers then treat it as dead, on every route. When it wakes it gets LeaseExpiredError.

Invariants: a worker that waits is never left out, and neither is one for which nobody waits. Both the waiter's pace and
the worker's own must call the delay a hang.
"""

import math
import threading
import time
from collections.abc import Callable

from peers import activity
from peers.bus.interface import Bus
from peers.bus.traffic import moved_bytes
from peers.errors import LeaseExpiredError
from peers.membership.lease import LeaseKeeper, heartbeat_s, live_leases
from peers.options import Options
from peers.types import MIN_TRANSFER_BYTES
from peers.wording import names, term

THREAD_NAME = "degan-hang-watch"
POLL_S = 0.5
# The polls of both sides, and the last lease of the worker that is left out.
GRACE_S = 10.0


class HangWatch:
    """Watches the calling thread, from the end of the rendezvous until `close`."""

    def __init__(self, bus: Bus, lease: LeaseKeeper, options: Options, log: Callable[[str], None]):
        self._bus, self._lease, self._options, self._log = bus, lease, options, log
        self._activity = activity.current()
        fixed_s = None if options.follows_pace else options.stall_timeout_s
        self._activity.begin(fixed_s, GRACE_S + heartbeat_s(options.lease_s), options.margin_s, options.lease_s)
        self._moved, self._moved_at = (0, 0), -math.inf
        self._is_hung = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        self._thread.join(5.0)
        # If this was a long pass after all, the next one has more time.
        self._activity.note_progress()
        self._activity.grace_s = None
        self._report(is_hung=False)

    def _run(self) -> None:
        own = self._activity
        is_left_out = False
        while not self._closing.wait(POLL_S):
            is_overdue = self._is_overdue()
            if not is_left_out:
                is_busy = not is_overdue and own.busy_s >= self._options.stall_timeout_s / 2
                self._lease.show_activity(own.is_blocked, is_busy)
                is_left_out = is_overdue and self._leave_if_awaited()

            # The work after the last step may be unlike any before, and only a fixed limit says how long it takes.
            self._report(is_overdue and (is_left_out or own.fixed_s is not None or not self._lease.is_leaving))

    def _is_overdue(self) -> bool:
        """The thread may be busy with a transfer, or with retries at this worker's Redis, which have own timeouts."""
        # During the margin the other threads still receive and reduce the peers' parts, although this one may hang.
        is_fed = self._options.margin_s is not None and not self._lease.is_leaving
        moved = 0 if is_fed else moved_bytes(self._bus) // MIN_TRANSFER_BYTES, self._bus.retries
        if moved != self._moved:
            self._moved, self._moved_at = moved, time.monotonic()
        return min(self._activity.idle_s, time.monotonic() - self._moved_at) >= self._activity.limit_s

    def _leave_if_awaited(self) -> bool:
        blocked = sorted(peer for peer, lease in live_leases(self._bus).items() if lease.is_blocked)
        # The poll may have taken a while.
        if not blocked or not self._is_overdue() or self._closing.is_set():
            return False
        what = f"worker {self._bus.worker} has made no progress for {self._activity.idle_s:.0f} s"
        self._activity.warn_too_slow(
            f"{what}, and worker {names(blocked)} is waiting; the others continue without it until it "
            f"wakes. If it does not hang, raise {term('stall_timeout_s')}",
            self._log,
        )
        self._lease.give_up(LeaseExpiredError(f"{what}, and was left out"))
        return True

    def _report(self, is_hung: bool) -> None:
        if is_hung != self._is_hung:
            self._is_hung = is_hung
            self._activity.on_hang(is_hung)
