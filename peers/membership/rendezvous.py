"""The rendezvous: each worker reads the leases, checks that all run the same experiment, and decides how to start.

There is no coordinator and no barrier at worker 0. Each worker claims its number with a lease,
publishes its experiment, and polls the leases of the workers that it follows, which need not be all. There are three
cases:

* Together: all workers are waiting. Those with the newest checkpoint start from it, and the others join them. Workers
  that never wait for each other each start from their own newest one. Unless all have `History.takes_newest`, they
  return to the latest checkpoint that all have.
* Replay: this worker replaced the unexpired lease of a training worker, so no peer has dropped it. Its checkpoint is
  from that training history, and every entry that the peers published since is still readable. It replays from the
  checkpoint. A dead worker's lease is usually released at once, which rules this out; see `_is_restart_awaited`.
* Join: the others are already training. This worker adopts the state of the most advanced peer. With a
  history it first waits until it and all members hear each other, and it starts alone if its own model has more work.
  It never asks a peer whose weights are ruined.

`Rendezvous` polls, and asks one module of this package for each job:

    attendance      reads the peers' leases and hellos
    comparison      decides what happens to a worker with a different experiment
    late_start      decides on a replay or a join
    common_start    decides on a start together
    waiting         keeps the timeout, and words the log lines and the error
"""

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgpack

from peers.bus.interface import Bus
from peers.errors import AbsentError, DisagreementError, LeaseExpiredError
from peers.membership.arrival import Arrival
from peers.membership.attendance import Attendance, Expected
from peers.membership.common_start import CommonStart
from peers.membership.comparison import Comparison, Description
from peers.membership.late_start import LateStart, Replay
from peers.membership.lease import LeaseKeeper, heartbeat_s
from peers.membership.roster import Roster
from peers.membership.sides import History
from peers.membership.start import Start
from peers.membership.waiting import Wait
from peers.options import Options
from peers.wording import names, term

if TYPE_CHECKING:
    from peers.membership.directory import DirectoryKeeper

POLL_S = 0.05
# Before exiting with an error, give the peers time to read this worker's lease, so that they can report the cause too.
SEEN_S = 2.0
# A worker that finishes within this time of starting waits for the peers that have not started yet.
PEER_START_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class Policy:
    """Whom a worker meets, and what it may conclude from their absence.

    Attributes:
        peer_info: plain values to publish for the peers.
        may_replay: whether missed entries can be read again, so that a restart need not be a join.
        is_synchronous: whether a replay ends with exactly the weights of an undisturbed run.
        places: the address of each worker's node, for the log.
        workers: the number of workers; None if this worker follows all others.
        peers: the peers to meet; None for all peers of the bus.
        watch: called at each poll. It returns the workers that have already finished; the run must not restart without
            them. It may raise to end the wait.
        changed: in a study, the keys of `agreed` in which this worker departs from the study's settings; else None.
        absent: returns the workers that are known not to start. With `begin_with` they are not awaited.
        failed: returns the peers that have failed before the rendezvous. They count as absent, and without `begin_with`
            they end the wait.
        newcomers: in a run that takes workers which were not planned; it needs `begin_with`. They are not awaited.
        implied: the values of keys that `agreed` may omit. Other keys depend on them, so an error names only these.
        also_agreed: like `agreed`, for the values that the fingerprint of a message omits.
        history: what this worker knows of its model.
        slack: for workers that follow all others and share one model, their staleness bound. Only they compare their
            histories.
        leaders: the workers without one of which the run cannot continue; None if any worker can.
        samples: a digest of the samples that all workers must have, and the platform that has computed them.
        open_keys: the agreed values that this worker takes from a run that has begun; see `OtherValuesError`.
        has_taken_values: whether it has done so.
        precedence: among workers with the same newest step, the open values of the one with the highest hold.
    """

    peer_info: dict[str, Any] | None = None
    may_replay: bool = True
    places: Mapping[int, str] = field(default_factory=dict)
    workers: int | None = None
    peers: Collection[int] | None = None
    watch: Callable[[], Collection[int]] = tuple
    changed: Collection[str] | None = None
    absent: Callable[[], Collection[int]] = tuple
    failed: Callable[[], Collection[int]] = tuple
    newcomers: DirectoryKeeper | None = None
    implied: Mapping[str, Any] = field(default_factory=dict)
    also_agreed: dict[str, Any] | None = None
    history: History = field(default_factory=History)
    slack: int | None = None
    leaders: Collection[int] | None = None
    samples: tuple[str, str] | None = None
    open_keys: Collection[str] = ()
    has_taken_values: bool = False
    precedence: float = 0.0
    is_synchronous: bool = False


class Rendezvous:
    """Brings the workers together.

    Args:
        agreed: the settings and versions that must be the same everywhere; plain values by path.
        on_failure: called from the heartbeat thread if the lease is lost.

    Attributes:
        member_seen_at: when a peer was last present that has a model or may begin one, on the monotonic clock.
        awaits_links_until: until then, a node that does not answer postpones the timeout.
    """

    def __init__(
        self,
        bus: Bus,
        agreed: dict[str, Any],
        options: Options,
        log: Callable[[str], None],
        on_failure: Callable[[BaseException], None],
        policy: Policy | None = None,
    ):
        policy = self._policy = policy or Policy()
        self._bus, self._agreed, self._options, self._log = bus, agreed, options, log
        self.member_seen_at = self.awaits_links_until = time.monotonic()
        self._lease_s = options.lease_s
        self._saw_end = False
        # The peers with which this worker started, and the start time.
        self._started_with: dict[int, str] = {}
        self._started_at = -math.inf

        expected = _expected(bus, policy)
        history = None if policy.slack is None else policy.history
        self._arrival = Arrival(bus.worker, bus.incarnation, history, policy.may_replay)
        experiment = Description(agreed, policy.also_agreed, policy.implied, policy.changed, policy.samples)
        visible = len(expected.workers if expected.follows_all else expected.peers)
        self._comparison = Comparison(bus.worker, experiment, len(expected.workers), visible, options, log)
        self.lease = LeaseKeeper(bus, options.lease_s, log, on_failure, 1 + max(expected.workers))
        self.lease.side = self._arrival.side
        self.lease.is_ruined = lambda: self._policy.history.health.is_ruined

        self._attendance = Attendance(bus, expected, self._comparison, self.lease.is_on_this_host)
        self._wait = Wait(bus, self._attendance, options, policy.places, log)
        parts = self._attendance, self.lease, self._arrival
        self._common_start = CommonStart(*parts, options, policy.history, policy.leaders, policy.slack or 0)
        self._replay = Replay(bus, *parts)
        self._late_start = LateStart(*parts, policy.history, self._common_start.begin_alone, options.timeout_s, log)

    @property
    def heard(self) -> frozenset[int]:
        """The workers known to be present, including those that are not direct peers."""
        return self._attendance.heard

    def claim(self, checkpoints: list[int]) -> None:
        """Claim this worker's number, and publish its experiment and checkpoints.

        Raises:
            DuplicateError: the number is in use.
        """
        hello: dict[str, Any] = {
            "agreed": self._agreed,
            "checkpoints": checkpoints,
            "peer_info": self._policy.peer_info or {},
        }
        if self._policy.also_agreed is not None:
            hello["also_agreed"] = self._policy.also_agreed
        if self._policy.history.is_interim:
            hello["is_interim"] = True
        if self._policy.history.takes_newest:
            hello["takes_newest"] = True
        if self._policy.samples is not None:
            hello["samples"] = self._policy.samples
        if self._policy.open_keys:
            hello["open"] = list(self._policy.open_keys)
        if self._policy.has_taken_values:
            hello["has_taken_values"] = True
        if self._policy.precedence:
            hello["precedence"] = self._policy.precedence
        self._comparison.hello = hello
        self.lease.claim(msgpack.packb(hello), self._common_start.offered(checkpoints))
        self._arrival.replays_until = time.monotonic() + (
            self._lease_s if self._policy.may_replay and self.lease.replaced else 0.0
        )
        if self._policy.newcomers is not None:
            self._policy.newcomers.start()
        if self._bus.servers and not self._is_restart_awaited:
            try:
                self._bus.release_lease_at_death()
            except OSError as error:
                self._log(f"cannot watch this process ({error}); if it dies, the others wait until its lease expires")

    @property
    def _is_restart_awaited(self) -> bool:
        """Whether the lease outlives this process, for a replay: it is exact, or the peers must wait anyway."""
        needs_all = self._options.min_peers >= len(self._attendance.expected.peers)
        return self._policy.may_replay and (self._policy.is_synchronous or needs_all)

    def attach(self, roster: Roster) -> None:
        """After `meet`: let work decide who yields, if this worker and its peers keep a history."""
        roster.arbiter = self._arrival.arbiter(roster.table, self._policy.slack or 0, self._lease_s)
        if roster.arbiter is not None:
            roster.publish_side = self.lease.show_side
        self.lease.side = roster.side

    def wait_for_peers_to_start(self) -> None:
        """Wait until the peers have started too, which needs this worker's lease. Call it before `close`."""
        peers, self._started_with = self._started_with, {}
        while peers and time.monotonic() < self._started_at + PEER_START_TIMEOUT_S:
            if not any(
                lease is not None and lease.incarnation == peers.get(peer) and lease.is_meeting
                for peer, lease in self._attendance.read_leases().items()
            ):
                return
            time.sleep(POLL_S)

    def close(self) -> None:
        """Stop the heartbeat and release the lease."""
        if self._policy.newcomers is not None:
            self._policy.newcomers.close()
        self.lease.close()
        if self.lease.is_joining:
            self._arrival.undo()

    def meet(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start:
        """Wait for the peers, check that they run the same experiment, and decide how to start.

        Args:
            checkpoints: the steps of the resumable checkpoints, ascending.
            followed: from the latest checkpoint, each peer's incarnation and last applied sequence number.

        Raises:
            DisagreementError: a peer runs a different experiment; the message names the key.
            AbsentError: a peer did not start in time, or has failed.
            ResultWantedError: see `History.has_result`.
            OtherValuesError: see `Policy.open_keys`.
            BusError, LeaseExpiredError: another incarnation has taken this number, or Redis has lost the lease.
        """
        self._wait.begin(time.monotonic())
        try:
            while (start := self._poll(checkpoints, followed)) is None:
                self._keep_waiting()
                time.sleep(POLL_S)
        except DisagreementError:
            time.sleep(SEEN_S)
            raise

        if start.kind == "together":
            self._started_with, self._started_at = start.incarnations, time.monotonic()
        return start

    def _poll(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start | None:
        """Look at the peers once, and start if that is possible."""
        attendance, comparison, wait = self._attendance, self._comparison, self._wait
        self.lease.check()
        if self._bus.worker in attendance.expected.unplanned and not self.lease.is_held:
            # Only a new incarnation can move to another member's Redis.
            raise LeaseExpiredError(f"this worker's Redis has not answered for {self._lease_s:g} s")
        attendance.note_finished(self._policy.watch())
        leases = attendance.read_leases()
        self._check_ended()
        wait.note_leases(time.monotonic())
        attendance.compare_arrivals()

        is_timed_out = wait.is_over(time.monotonic()) or self._are_all_others_absent()
        alike = {self._bus.worker, *attendance.present}
        comparison.check_run_keys(self._bus.unauthenticated_workers(), len(alike), is_timed_out)
        if attendance.has_member:
            self.member_seen_at = time.monotonic()
        self._arrival.silent = attendance.silent
        self._arrival.note(attendance.present)

        if self._policy.may_replay and (start := self._replay.attempt(checkpoints, followed)):
            return start
        if start := self._late_start.attempt(checkpoints):
            return start
        if comparison.must_yield(leases, alike, is_timed_out, attendance.is_beating):
            return None
        return self._common_start.attempt(checkpoints, is_timed_out)

    def _keep_waiting(self) -> None:
        """Report the wait. Raises AbsentError if it is in vain."""
        wait, now, needs_all = self._wait, time.monotonic(), self._options.begin_with is None
        awaits_link = bool(self._attendance.silent) and needs_all and now < self.awaits_links_until
        wait.note_reach(now, is_cut_off=awaits_link or bool(self._arrival.broken_link))
        self._check_failed()
        if needs_all and wait.is_over(now):
            raise wait.error()
        wait.report(now, self._arrival.broken_link)

    def _are_all_others_absent(self) -> bool:
        """Whether every missing worker is known not to start, so that waiting for the timeout is pointless."""
        expected = self._attendance.expected
        absent = {*self._policy.absent(), *self._policy.failed(), *expected.unplanned} - self._attendance.running.keys()
        return self._options.begin_with is not None and bool(absent) and expected.workers <= self.heard | absent

    def _check_failed(self) -> None:
        """Raise AbsentError if the run needs all workers and one has failed, unless there may be a run to join."""
        has_begun = any(not lease.is_meeting for lease in self._attendance.running.values())
        failed = sorted(set(self._policy.failed()).intersection(self._attendance.missing))
        if failed and self._options.begin_with is None and not has_begun:
            raise AbsentError(
                f"worker {names(failed)} has failed before the start, and the run needs all workers; start it again "
                f"and then this one, or set {term('begin_with')}"
            )

    def _check_ended(self) -> None:
        """Raise LeaseExpiredError once the last workers of a finishing run are gone: they may have left a result."""
        held = self._attendance.running.values()
        self._saw_end |= any(lease.is_leaving for lease in held)
        if self._options.begin_with is not None and self._saw_end and all(lease.is_meeting for lease in held):
            raise LeaseExpiredError(f"worker {self._bus.worker} started while the other workers were finishing the run")

    def furthest(self, start: Start) -> tuple[int, int]:
        """Return the highest step and term of the peers being joined, once each has renewed its lease.

        Raises:
            PeersError: this worker's lease is lost.
        """
        deadline = time.monotonic() + 2 * heartbeat_s(self._lease_s)
        initial_beats = {
            peer: lease.beat for peer, lease in self._attendance.read_leases().items() if lease is not None
        }
        step, term = start.furthest, start.term
        while initial_beats and time.monotonic() < deadline:
            self.lease.check()
            time.sleep(POLL_S)
            for peer, lease in self._attendance.read_leases().items():
                if lease is None or lease.beat != initial_beats.get(peer):
                    initial_beats.pop(peer, None)
                if lease is not None and start.incarnations.get(peer) == lease.incarnation:
                    step, term = max(step, lease.step), max(term, lease.term)
        return step, term

    def peer_info(self, peer: int, incarnation: str) -> dict[str, Any]:
        """Return the info that this incarnation of a peer has published; empty if there is none.

        Raises:
            BusError, MessageError: the info cannot be read.
        """
        hello = self._attendance.read_hello(peer, incarnation)
        return hello["peer_info"] if isinstance(hello.get("peer_info"), dict) else {}


def _expected(bus: Bus, policy: Policy) -> Expected:
    peers = tuple(peer for group in bus.servers for peer in group if policy.peers is None or peer in policy.peers)
    unplanned = range(0)
    if policy.newcomers:
        unplanned = range(len(policy.newcomers.directory.planned), policy.newcomers.directory.seats)
    if policy.workers is None:
        return Expected(peers, frozenset({bus.worker, *peers}), unplanned, follows_all=True)
    return Expected(peers, frozenset(range(policy.workers)), unplanned, follows_all=False)
