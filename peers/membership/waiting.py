"""The timeout of the rendezvous, and what a waiting worker tells its user. All times are on the monotonic clock."""

from collections.abc import Callable, Mapping

from peers.bus.interface import Bus
from peers.errors import AbsentError
from peers.membership.attendance import Attendance, incarnations_of
from peers.options import Options
from peers.wording import names, term

# How long after the last arrival a healthy peer may take to notice this worker.
MAX_NOTICE_S = 60.0
FIRST_LOG_S, LOG_INTERVAL_S = 3.0, 10.0
# The longest interval between log lines during an indefinite wait.
MAX_LOG_INTERVAL_S = 600.0


class Wait:
    """One worker's wait for its peers. `places` has the address of each worker's node."""

    def __init__(
        self, bus: Bus, attendance: Attendance, options: Options, places: Mapping[int, str], log: Callable[[str], None]
    ):
        self._bus, self._attendance, self._places, self._log = bus, attendance, places, log
        self._timeout_s, self._begin_with = options.timeout_s, options.begin_with
        self._last_hints: list[str] = []

    def begin(self, now: float) -> None:
        self._deadline = now + self._timeout_s
        self._next_log_at, self._log_interval_s = now + FIRST_LOG_S, LOG_INTERVAL_S
        # The peers and the known workers when the timeout was last restarted.
        self._incarnations: dict[int, str] = {}
        self._heard: frozenset[int] = frozenset()

    def is_over(self, now: float) -> bool:
        return now >= self._deadline

    def note_leases(self, now: float) -> None:
        """Restart the timeout if a peer has arrived or left, or a dead run's lease is about to expire."""
        running = self._attendance.running
        current = incarnations_of(running)
        if current.items() - self._incarnations.items():
            # Discard the hints, which may describe a worker that has just restarted. They stay valid if a worker
            # only left.
            self._last_hints = []
        if current != self._incarnations or not all(map(self._attendance.is_beating, running.values())):
            self._deadline = now + self._timeout_s
            self._incarnations = current

    def note_reach(self, now: float, is_cut_off: bool) -> None:
        """Restart the timeout if a peer has reported a further worker, or while a link is down."""
        if is_cut_off or not self._attendance.heard <= self._heard:
            self._deadline = now + self._timeout_s
            self._heard = self._attendance.heard

    def report(self, now: float, broken_link: str) -> None:
        """If a log line is due, say what this worker waits for."""
        if now < self._next_log_at:
            return
        if broken_link:
            self._log(f"the others are training, but {broken_link}; this worker joins when that is repaired")
            self._log_interval_s = min(2 * self._log_interval_s, MAX_LOG_INTERVAL_S)
            self._next_log_at = now + self._log_interval_s
            return

        unaware = self._unaware_peers()
        if not (self._attendance.missing or unaware or self._attendance.unreported):
            return
        waited_s = self._timeout_s - (self._deadline - now)
        # On a busy host a peer takes a while to notice this worker, which says nothing about its settings.
        is_settled = waited_s >= min(self._timeout_s / 2, MAX_NOTICE_S)
        hints = self._address_hints() if is_settled or not unaware else []
        self._log("; ".join([f"waiting for {self._describe_awaited()}, {self._describe_timeout(waited_s)}", *hints]))
        self._next_log_at = now + self._log_interval_s
        if self._begin_with:
            self._log_interval_s = min(2 * self._log_interval_s, MAX_LOG_INTERVAL_S)

    def error(self) -> AbsentError:
        """Why the wait has timed out."""
        attendance, me = self._attendance, self._attendance.worker
        if leaving := [str(peer) for peer, lease in attendance.running.items() if lease.is_leaving]:
            return AbsentError(f"worker {me} came too late: worker {', '.join(leaving)} is ending the run")

        hints = self._address_hints()
        fix = f"start it with the same settings, or raise {term('timeout_s')}"
        waited = f"worker {me} waited {self._timeout_s:g} s for worker"
        if not attendance.missing and attendance.unreported:
            return AbsentError(
                f"{waited} {names(attendance.unreported)}, which no peer has seen; reachable workers: "
                f"{names(sorted(attendance.heard))}; {fix}"
            )
        return AbsentError(
            f"{waited} {names(attendance.missing or sorted(attendance.leases))}, "
            + "; ".join(["which did not come", *hints, "give all hosts the same settings" if hints else fix])
        )

    def _describe_awaited(self) -> str:
        if missing := self._attendance.missing:
            addresses = ", ".join(self._places[peer] for peer in missing if peer in self._places)
            return f"worker {names(missing)} to start{f' (at {addresses})' if addresses else ''}"
        if unreported := self._attendance.unreported:
            return f"worker {names(unreported)}, which no peer has seen"
        return "the others to notice this worker"

    def _describe_timeout(self, waited_s: float) -> str:
        """Describe how long the wait will last, for the log."""
        heard = self._attendance.heard
        if away := sorted(set(self._attendance.finished) - heard):
            return (
                f"because worker {names(away)} has the final model, which this worker cannot get yet; a finished "
                "worker must run its command again, and this worker needs the same classes and code"
            )
        present_count = max(1, len(heard))
        if self._begin_with is None or present_count >= self._begin_with:
            return f"{min(self._timeout_s, waited_s):.0f} s of {self._timeout_s:g} ({term('timeout_s')})"
        return f"until {self._begin_with} workers are here ({term('begin_with')}); now {present_count}"

    def _unaware_peers(self) -> list[int]:
        """Return the peers that are still waiting although all are present: they expect a worker at another address."""
        running = self._attendance.running
        if len(running) < len(self._attendance.leases):
            return []
        return [peer for peer, lease in running.items() if lease.lacks_peers and not self._attendance.is_seen_by(lease)]

    def _address_hints(self) -> list[str]:
        """Return log lines with evidence that the hosts' lists of nodes differ."""
        attendance = self._attendance
        if not attendance.missing and attendance.mismatched:
            return [f"worker {names(attendance.mismatched)} has a different experiment"]
        if unaware := self._unaware_peers():
            hints = [
                f"worker {names(unaware)} is here but still waits: it looks for worker {attendance.worker} or another "
                f"worker at a different address than the one in this worker's {term('urls')}"
            ]
        else:
            hints = self._bus.misplacement_warnings(attendance.missing)
        # Remember the hints: the other worker times out at about the same time, and its traces disappear.
        self._last_hints = hints or self._last_hints
        return self._last_hints
