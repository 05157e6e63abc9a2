"""The rendezvous: each worker reads the leases, checks that all run the same experiment, and decides how to start.

There is no coordinator and no barrier at worker 0. Each worker claims its number with a lease,
publishes its experiment, and polls the leases of the workers that it follows, which need not be all. There are three
cases:

* Together: all workers are waiting. Those with the newest checkpoint start from it, and the others join them. Workers
  that never wait for each other each start from their own newest one. Unless all have `History.takes_newest`, they
  return to the latest checkpoint that all have.
* Replay: this worker replaced the unexpired lease of a training worker, so no peer has dropped it. Its checkpoint is
  from that training history, and every entry that the peers published since is still readable. It replays from the
  checkpoint.
* Join: the others are already training. This worker adopts the state of the most advanced peer. With a
  history it first waits until it and all members hear each other, and it starts alone if its own model has more work.
  It never asks a peer whose weights are ruined.

Membership spreads from lease to lease. Each worker acknowledges in its lease the incarnations that it has seen. From a
peer that has acknowledged it, a worker merges the set of known workers, and their checkpoints. It starts once
its peers have acknowledged it and it knows of all workers. A start therefore takes as many polls as the graph's
diameter, and needs no connections beyond the followed peers. Step 0 spreads like a checkpoint: a worker with
`History.not_new` does not offer it, so that nobody trains.

With `begin_with`, some workers may be absent. The lowest-numbered worker with the latest checkpoint then decides who
starts, and at which step. The others start with it, or join if they lack a checkpoint of that step, as do workers that
arrive later. If not all workers follow each other, each decides for itself.

`peers.membership.comparison` decides what happens to a worker with a different experiment.

A dead run's leases take a while to expire. A lease from this host counts as dead if its process is gone. A lease from
another host counts as training only if it has been renewed since it was first seen.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import msgpack

from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.errors import AbsentError, BusError, DisagreementError, LeaseExpiredError, MessageError, ResultWantedError
from peers.membership.arrival import Arrival
from peers.membership.comparison import Comparison, Description
from peers.membership.lease import LeaseKeeper, heartbeat_s, poll_leases
from peers.membership.processes import is_dead
from peers.membership.roster import Roster
from peers.membership.sides import History
from peers.membership.state import OwnEvent
from peers.options import Options
from peers.types import Lease
from peers.wire.fields import decode_fields
from peers.wording import names, term

if TYPE_CHECKING:
    from peers.membership.directory import DirectoryKeeper

POLL_S = 0.05
# Before exiting with an error, give the peers time to read this worker's lease, so that they can report the cause too.
SEEN_S = 2.0
# A worker that finishes within this time of starting waits for the peers that have not started yet.
PEER_START_TIMEOUT_S = 10.0
# How long after the last arrival a healthy peer may take to notice this worker.
MAX_NOTICE_S = 60.0
# The longest interval between log lines during an indefinite wait.
MAX_LOG_INTERVAL_S = 600.0


@dataclass
class Start:
    """How this incarnation of the worker begins.

    Attributes:
        kind: together, replay or join.
        step: the step of the checkpoint to load; 0 for a fresh start. Unused for a join.
        incarnations: the incarnation of each peer that is present.
        helper: the peer to ask for a state, for a join.
        furthest, term: for a join, the highest step and term among the training peers.
        peer_infos: the info that each peer gives about itself.
        is_interim: whether a worker lacks the parts in flight, so that all must drop them.
        joiners: the incarnations of the peers that lack this checkpoint, and are about to join.
    """

    kind: str
    step: int
    incarnations: dict[int, str] = field(default_factory=dict)
    helper: int | None = None
    furthest: int = 0
    term: int = 0
    peer_infos: dict[int, dict[str, Any]] = field(default_factory=dict)
    is_interim: bool = False
    joiners: dict[int, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Policy:
    """Whom a worker meets, and what it may conclude from their absence.

    Attributes:
        peer_info: plain values to publish for the peers.
        may_replay: whether missed entries can be read again, so that a restart need not be a join.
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


class Rendezvous:
    """Brings the workers together.

    Args:
        agreed: the settings and versions that must be the same everywhere; plain values by path.
        on_failure: called from the heartbeat thread if the lease is lost.

    Attributes:
        heard: the workers known to be present, including those that are not direct peers.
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
        peers, workers, newcomers = policy.peers, policy.workers, policy.newcomers
        self.member_seen_at = self.awaits_links_until = time.monotonic()
        history = None if policy.slack is None else policy.history
        self._arrival = Arrival(bus.worker, bus.incarnation, history, policy.may_replay)
        self._unplanned = range(len(newcomers.directory.planned), newcomers.directory.seats) if newcomers else range(0)
        self._bus = bus
        self._agreed = agreed
        self._peers = tuple(peer for group in bus.servers for peer in group if peers is None or peer in peers)
        self._all_workers = frozenset({bus.worker, *self._peers} if workers is None else range(workers))
        self._peer_infos: dict[int, dict[str, Any]] = {}
        self._is_interim: dict[int, bool] = {}
        self._takes_newest: dict[int, bool] = {}
        # When to give up, while only peers with ruined weights are training.
        self._awaits_sound_until = math.inf
        self._finished: Collection[int] = ()
        self._lease_s, self._timeout_s, self._begin_with = options.lease_s, options.timeout_s, options.begin_with
        self._checkpoint_lag = options.checkpoint_lag
        self._follows_all = workers is None
        self._may_start_apart = options.may_start_apart and options.begin_with is None
        self._log = log
        experiment = Description(agreed, policy.also_agreed, policy.implied, policy.changed, policy.samples)
        visible = len(self._all_workers if self._follows_all else self._peers)
        self._comparison = Comparison(bus.worker, experiment, len(self._all_workers), visible, options, log)
        self.lease = LeaseKeeper(bus, options.lease_s, log, on_failure, 1 + max(self._all_workers))
        self.lease.side = self._arrival.side
        self.lease.is_ruined = lambda: self._policy.history.health.is_ruined
        # By peer: the incarnation and beat of its lease when first seen.
        self._beats: dict[int, tuple[str, int]] = {}
        self._last_hints: list[str] = []
        self._saw_end = False
        # The peers with which this worker started, and the start time.
        self._started_with: dict[int, str] = {}
        self._started_at = -math.inf
        self.heard: frozenset[int] = frozenset()
        self._heard_at = time.monotonic()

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
            hello["is_interim"] = self._is_interim[self._bus.worker] = True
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
        self.lease.claim(msgpack.packb(hello), self._offered(checkpoints))
        self._arrival.replays_until = time.monotonic() + (
            self._lease_s if self._policy.may_replay and self.lease.replaced else 0.0
        )
        if self._policy.newcomers is not None:
            self._policy.newcomers.start()

    def _offered(self, checkpoints: list[int]) -> list[int]:
        """The steps from which this worker could start."""
        return checkpoints if checkpoints or self._policy.history.not_new else [0]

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
                for peer, lease in self._read_leases().items()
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
        try:
            return self._poll(checkpoints, followed)
        except DisagreementError:
            time.sleep(SEEN_S)
            raise

    def _poll(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start:
        comparison = self._comparison
        deadline = time.monotonic() + self._timeout_s
        agreeing: dict[int, tuple[str, list[int]]] = {}
        incarnations: dict[int, str] = {}
        heard: frozenset[int] = frozenset()
        next_log_at = time.monotonic() + 3.0
        log_interval_s = 10.0
        while True:
            self.lease.check()
            if self._bus.worker in self._unplanned and not self.lease.is_held:
                # Only a new incarnation can move to another member's Redis.
                raise LeaseExpiredError(f"this worker's Redis has not answered for {self._lease_s:g} s")
            self._finished = self._policy.watch()
            leases = self._read_leases()
            self._check_ended(leases)
            current = {peer: lease.incarnation for peer, lease in leases.items() if lease is not None}
            if current.items() - incarnations.items():
                # Discard the hints, which may describe a worker that has just restarted. They stay valid if a worker
                # only left.
                self._last_hints = []
            if current != incarnations or any(lease and not self._is_beating(lease) for lease in leases.values()):
                # A peer arrived or left, or a dead run's lease is about to expire: restart the timeout.
                deadline = time.monotonic() + self._timeout_s
                incarnations = current
            unchecked = {
                peer: lease
                for peer, lease in leases.items()
                if lease and (agreeing.get(peer) or comparison.mismatched.get(peer) or ("",))[0] != lease.incarnation
            }
            hellos = ask_all(self._try_hello, unchecked.items())
            # Two new workers may differ only until both have taken the values of one with checkpoints.
            arrivals = sorted(
                zip(unchecked.items(), hellos, strict=True), key=lambda one: not one[1].get("checkpoints")
            )
            for (peer, lease), hello in arrivals:
                agreeing.pop(peer, None)
                comparison.forget(peer)
                common = self._check(peer, lease, hello)
                if common is not None:
                    agreeing[peer] = (lease.incarnation, common)
            present = {peer: lease for peer, lease in leases.items() if lease is not None and peer in agreeing}
            is_timed_out = time.monotonic() >= deadline or self._are_all_others_absent(leases)
            comparison.check_run_keys(self._bus.unauthenticated_workers(), 1 + len(present), is_timed_out)
            sound = [peer for peer, lease in present.items() if not lease.is_ruined]
            if any(peer not in self._unplanned or any(agreeing[peer][1]) or present[peer].step for peer in sound):
                self.member_seen_at = time.monotonic()
            self._arrival.note(present)
            start = self._try_join(checkpoints, followed, present)
            alike = {self._bus.worker, *present}
            if start is None and not comparison.must_yield(leases, alike, is_timed_out, self._is_beating):
                start = self._begin(checkpoints, leases, agreeing, is_timed_out)
            if start is not None:
                return start
            is_cut_off = (
                self._arrival.silent and self._begin_with is None and time.monotonic() < self.awaits_links_until
            )
            if not self.heard <= heard or self._arrival.broken_link or is_cut_off:
                deadline = time.monotonic() + self._timeout_s
                heard = self.heard
            now = time.monotonic()
            missing = [peer for peer in self._peers if leases.get(peer) is None and peer not in self._unplanned]
            self._check_failed(leases, missing)
            if now >= deadline and self._begin_with is None:
                raise self._absent_error(leases, missing)
            if now >= next_log_at and self._arrival.broken_link:
                self._log(
                    f"the others are training, but {self._arrival.broken_link}; this worker joins when that is repaired"
                )
                log_interval_s = min(2 * log_interval_s, MAX_LOG_INTERVAL_S)
                next_log_at = now + log_interval_s
            if now >= next_log_at and (missing or self._unaware_peers(leases) or self._unreported_workers()):
                # On a busy host a peer takes a while to notice this worker, which says nothing about its settings.
                is_settled = now - (deadline - self._timeout_s) >= min(self._timeout_s / 2, MAX_NOTICE_S)
                hints = self._address_hints(leases, missing) if is_settled or not self._unaware_peers(leases) else []
                awaited = self._describe_awaited(missing) or " for the others to notice this worker"
                self._log("; ".join([f"waiting{awaited}, {self._describe_timeout(deadline - now)}", *hints]))
                next_log_at = now + log_interval_s
                log_interval_s = min(2 * log_interval_s, MAX_LOG_INTERVAL_S) if self._begin_with else log_interval_s
            time.sleep(POLL_S)

    def _are_all_others_absent(self, leases: Mapping[int, Lease | None]) -> bool:
        """Whether every missing worker is known not to start, so that waiting for the timeout is pointless."""
        unawaited = (*self._policy.absent(), *self._policy.failed(), *self._unplanned)
        absent = {worker for worker in unawaited if leases.get(worker) is None}
        return self._begin_with is not None and bool(absent) and self._all_workers <= self.heard | absent

    def _check_failed(self, leases: Mapping[int, Lease | None], missing: list[int]) -> None:
        """Raise AbsentError if the run needs all workers and one has failed, unless there may be a run to join."""
        has_begun = any(lease is not None and not lease.is_meeting for lease in leases.values())
        failed = sorted(set(self._policy.failed()).intersection(missing))
        if failed and self._begin_with is None and not has_begun:
            raise AbsentError(
                f"worker {names(failed)} has failed before the start, and the run needs all workers; start it again "
                f"and then this one, or set {term('begin_with')}"
            )

    def _describe_timeout(self, left_s: float) -> str:
        """Describe how long the wait will last, for the log."""
        elapsed = f"{min(self._timeout_s, self._timeout_s - left_s):.0f} s of {self._timeout_s:g} ({term('timeout_s')})"
        present_count = max(1, len(self.heard))
        if away := sorted(set(self._finished) - self.heard):
            return (
                f"because worker {names(away)} has the final model, which this worker cannot get yet; a finished "
                "worker must run its command again, and this worker needs the same classes and code"
            )
        if self._begin_with is None or present_count >= self._begin_with:
            return elapsed
        return f"until {self._begin_with} workers are here ({term('begin_with')}); now {present_count}"

    def _describe_awaited(self, missing: list[int]) -> str:
        addresses = ", ".join(self._policy.places[peer] for peer in missing if peer in self._policy.places)
        if missing:
            return f" for worker {names(missing)} to start{f' (at {addresses})' if addresses else ''}"
        unheard = self._unreported_workers()
        return f" for worker {names(unheard)}, which no peer has seen" if unheard else ""

    def _unreported_workers(self) -> list[int]:
        """Return the workers that are not direct peers, and that no peer has reported."""
        return sorted(self._all_workers - self.heard - set(self._peers))

    def _try_join(
        self, checkpoints: list[int], followed: dict[int, tuple[str, int]], present: dict[int, Lease]
    ) -> Start | None:
        """If the others are training, decide between replay and join, and publish that in the lease; else None."""
        me, own_incarnation = self._bus.worker, self._bus.incarnation
        training_peers = {
            peer: lease
            for peer, lease in present.items()
            if lease.is_training and self._is_beating(lease) and lease.seen.get(me) != own_incarnation
        }
        replaced, arrival = self.lease.replaced, self._arrival
        if replaced is not None and self._can_replay(replaced, checkpoints, followed, training_peers):
            step = checkpoints[-1] if checkpoints else 0
            seen = {peer: lease.incarnation for peer, lease in training_peers.items()}
            arrival.replay(seen, step)
            self.lease.move(OwnEvent.TRAINS, step=step, since=replaced.since, seen=seen)
            return Start("replay", step, seen)
        if not training_peers:
            return None
        if all(lease.is_ruined for lease in training_peers.values()):
            return self._pass_over_ruined(checkpoints, present, sorted(training_peers))
        self._awaits_sound_until = math.inf

        if (top := arrival.strongest(training_peers)) is not None:
            if checkpoints and arrival.outranks(top):
                # A lease that was written before this worker came may lack the peer's latest work.
                is_current = present[top].beat != self._beats[top][1]
                return self._start_together(checkpoints[-1], {}) if is_current else None
            if (members := arrival.join(top)) is None:
                return None
            present = {peer: one for peer, one in present.items() if members.get(peer) == one.incarnation}
            training_peers = {peer: one for peer, one in training_peers.items() if peer in present}
        failed = self._policy.history.failed_helpers
        helper = min(
            training_peers,
            key=lambda peer: (present[peer].is_ruined, present[peer].incarnation in failed, -present[peer].step, peer),
        )
        # A waiting worker that finds itself in `seen` would take this for a common start.
        self.lease.move(OwnEvent.ASKS, step=0, seen={})
        furthest = max(lease.step for lease in training_peers.values())
        term = max(lease.term for lease in training_peers.values())
        seen = {peer: lease.incarnation for peer, lease in present.items()}
        return Start("join", 0, seen, helper, furthest, term, self._peer_infos)

    def _pass_over_ruined(self, checkpoints: list[int], present: dict[int, Lease], ruined: list[int]) -> Start | None:
        """Start alone from a checkpoint, so that the ruined peers join this worker. Raises AbsentError without one."""
        if not all(map(self._is_beating, present.values())):
            # A sound peer may not have shown yet that it lives.
            return None
        what = f"the training of worker {names(ruined)} has diverged"
        if checkpoints:
            self._log(f"{what}; continuing with this worker's own weights")
            return self._start_together(checkpoints[-1], {})

        self._awaits_sound_until = min(self._awaits_sound_until, time.monotonic() + self._timeout_s / 2)
        if time.monotonic() >= self._awaits_sound_until:
            raise AbsentError(f"{what}, and nobody else has weights to give; resume from an earlier checkpoint")
        return None

    def _begin(
        self,
        checkpoints: list[int],
        leases: dict[int, Lease | None],
        agreeing: dict[int, tuple[str, list[int]]],
        is_timed_out: bool,
    ) -> Start | None:
        """Start together with the others, and publish that in the lease; None until all know of each other.

        Args:
            agreeing: the incarnation and checkpoints of each peer that runs the same experiment.
            is_timed_out: whether `timeout_s` has passed since the last worker arrived.

        Raises:
            DisagreementError: there is no step from which all workers could begin.
        """
        me, own_incarnation = self._bus.worker, self._bus.incarnation
        present = {peer: lease for peer, lease in leases.items() if lease is not None and peer in agreeing}
        aware = {peer: lease for peer, lease in present.items() if lease.seen.get(me) == own_incarnation}
        seen = {peer: lease.incarnation for peer, lease in present.items()}
        common = set(self._offered(checkpoints)).intersection(*(lease.common for lease in aware.values()))
        event = OwnEvent.SEES_ALL if len(present) == len(self._peers) else OwnEvent.MISSES_PEERS
        held = {peer: agreeing[peer][1] for peer in present} | {me: checkpoints}
        newest = self._newest_step(held, aware)
        self.lease.move(event, seen=seen, common=sorted(common), step=0 if self._follows_all else newest)
        if (heard := self.lease.merge_heartbeats(aware.values())) != self.heard:
            self.heard, self._heard_at = heard, time.monotonic()
        if error := self._arrival.foreign(aware, needs_all=self._begin_with is None):
            raise error
        is_complete = len(aware) == len(self._peers) and not self._unreported_workers()
        if self._begin_with is not None:
            is_enough = is_timed_out and len(aware) == len(present) and len(self.heard) >= self._begin_with
            is_complete = is_complete or (is_enough and self.heard.issuperset(self._finished))
        if is_complete and self._policy.history.takes_newest and not (newest or common or any(held.values())):
            raise DisagreementError(
                self._policy.history.not_new
                or f"worker {me} would begin the run again, but another host has its checkpoints; give each host the "
                "worker number that it had, and start them again"
            )
        if is_complete and newest and newest not in common and self._policy.history.has_result:
            raise ResultWantedError("a worker lacks the final model")
        has_interim = any(self._is_interim.values())
        if self._follows_all and (newest or self._begin_with is not None or has_interim):
            start = self._adopt_chosen_start(leases, aware, agreeing)
            if start is None and is_complete:
                start = self._choose_start(checkpoints, aware, agreeing, takes_newest=bool(newest))
            return _with_joiners(start, seen) if start and newest else start
        if newest:
            # A peer that already joins the others acknowledges nobody.
            has_begun = any(lease.is_training for lease in aware.values())
            if (is_complete or has_begun) and (start := self._start_on_graph(newest, held, seen)):
                return start
            # The holder of that step may have died since; then the remaining workers decide among themselves.
            if not is_timed_out or time.monotonic() < self._heard_at + 2 * self._timeout_s:
                return None
        # On a graph, the worker with an interim checkpoint may be no neighbour.
        may_differ = has_interim or (bool(checkpoints) and len(self._peers) + 1 < len(self._all_workers))
        # A peer that already joins the others acknowledges nobody.
        has_begun_apart = may_differ and not common and any(lease.is_training for lease in aware.values())
        if not is_complete and not has_begun_apart:
            return None
        if not common and self._may_start_apart and checkpoints and all(agreeing[peer][1] for peer in present):
            return self._start_together(max(checkpoints), seen)
        if not common and self._begin_with is None and not may_differ:
            raise self._no_common_step_error(checkpoints, {peer: agreeing[peer][1] for peer in present})
        if common:
            return self._start_together(max(common), seen)
        own_step = max(checkpoints, default=0)
        steps = {peer: max(agreeing[peer][1], default=0) for peer in present}
        if own_step < max(steps.values(), default=0):
            # A peer starts from a later step, so this worker will join it.
            return None
        return self._start_together(own_step, {peer: seen[peer] for peer in present if steps[peer] == own_step})

    def _newest_step(self, held: dict[int, list[int]], aware: dict[int, Lease]) -> int:
        """The newest step that this worker has heard of; 0 if there is none, or the workers need a common one."""
        peers = held.keys() - {self._bus.worker}
        if not self._policy.history.takes_newest or not all(self._takes_newest[peer] for peer in peers):
            return 0
        steps = [step for steps in self._of_leaders(held).values() for step in steps]
        if not self._follows_all and self._policy.leaders is None:
            steps += [lease.step if lease.is_meeting else lease.since for lease in aware.values()]
        return max(steps, default=0)

    def _of_leaders(self, held: dict[int, list[int]]) -> dict[int, list[int]]:
        leaders = self._policy.leaders
        return {worker: steps for worker, steps in held.items() if leaders is None or worker in leaders}

    def _start_on_graph(self, newest: int, held: dict[int, list[int]], seen: dict[int, str]) -> Start | None:
        """Start with the peers that have the newest step; None if this worker must join."""
        own = held[self._bus.worker]
        if self._may_start_apart:
            step, starters = max(own, default=0), [peer for peer in seen if held[peer]]
        else:
            step, starters = newest, [peer for peer in seen if newest in held[peer]]
        if step not in own:
            return None
        return _with_joiners(self._start_together(step, {peer: seen[peer] for peer in starters}), seen)

    def _start_together(self, step: int, seen: dict[int, str]) -> Start:
        self._arrival.begin(seen, step)
        self.lease.move(OwnEvent.TRAINS, step=step, since=step, seen=seen)
        self._started_with = seen
        self._started_at = time.monotonic()
        is_interim = any(map(self._is_interim.get, (self._bus.worker, *seen)))
        return Start("together", step, seen, peer_infos=self._peer_infos, is_interim=is_interim)

    def _adopt_chosen_start(
        self, leases: dict[int, Lease | None], aware: dict[int, Lease], agreeing: dict[int, tuple[str, list[int]]]
    ) -> Start | None:
        """Start with the workers and the step that another worker has chosen; None until one has."""
        # A worker that has only its final mean left is leaving at once, and still waits for this one.
        started = [lease for lease in aware.values() if lease.is_training or lease.is_leaving]
        if not started:
            return None
        first = min(started, key=lambda lease: lease.worker)
        chosen = first.seen | {first.worker: first.incarnation}
        present = {
            peer: incarnation
            for peer, incarnation in chosen.items()
            if (lease := leases.get(peer)) is not None and lease.incarnation == incarnation
        }
        # A worker's hello may appear slightly after its lease.
        return self._start_together(first.since, present) if present.keys() <= agreeing.keys() else None

    def _choose_start(
        self,
        checkpoints: list[int],
        aware: dict[int, Lease],
        agreeing: dict[int, tuple[str, list[int]]],
        takes_newest: bool,
    ) -> Start | None:
        """Start at the newest step, or else at the recent one that most workers have; its lowest holder decides."""
        held = {peer: agreeing[peer][1] or [0] for peer in aware} | {self._bus.worker: checkpoints or [0]}
        held = self._arrival.without_weaker(held, (self._policy.slack or 0) if takes_newest else 0)
        if takes_newest:
            chosen = max(map(max, (self._of_leaders(held) or held).values()))
        else:
            oldest = max(map(max, held.values())) - self._checkpoint_lag
            recent = {step for steps in held.values() for step in steps if step >= oldest}
            chosen = max(recent, key=lambda step: (sum(step in steps for steps in held.values()), step))
        candidates = [worker for worker, steps in held.items() if chosen in steps]
        # A newcomer without a state must not begin the run again, where its members are only away.
        if self._bus.worker != min(candidates) or (self._bus.worker in self._unplanned and not chosen):
            return None
        if self._policy.history.needs_equal_start and any(self._is_interim.values()):
            # During a shutdown, each may have finished its last step without the others.
            candidates = []
        return self._start_together(chosen, {peer: aware[peer].incarnation for peer in candidates if peer in aware})

    def _no_common_step_error(self, checkpoints: list[int], theirs: dict[int, list[int]]) -> DisagreementError:
        return DisagreementError(
            f"worker {self._bus.worker} has checkpoints of steps {checkpoints or 'none'}, but "
            + ", ".join(f"worker {peer} of {steps or 'none'}" for peer, steps in theirs.items())
            + (" (other workers not shown)" if len(theirs) + 1 < len(self._all_workers) else "")
            + f"; start all workers with {term('resume')} from a step that all have, or start all without it; "
            + f"with {term('begin_with')} the others join the newest one"
        )

    def _absent_error(self, leases: dict[int, Lease | None], missing: list[int]) -> AbsentError:
        leaving = [str(peer) for peer, lease in leases.items() if lease and lease.is_leaving]
        if leaving:
            return AbsentError(
                f"worker {self._bus.worker} came too late: worker {', '.join(leaving)} is ending the run"
            )
        hints = self._address_hints(leases, missing)
        fix = f"start it with the same settings, or raise {term('timeout_s')}"
        unheard = self._unreported_workers()
        if not missing and unheard:
            return AbsentError(
                f"worker {self._bus.worker} waited {self._timeout_s:g} s for worker {names(unheard)}, which "
                f"no peer has seen; reachable workers: {names(sorted(self.heard))}; {fix}"
            )
        return AbsentError(
            f"worker {self._bus.worker} waited {self._timeout_s:g} s for worker {names(missing or sorted(leases))}, "
            + "; ".join(["which did not come", *hints, "give all hosts the same settings" if hints else fix])
        )

    def _unaware_peers(self, leases: dict[int, Lease | None]) -> list[int]:
        """Return the peers that are still waiting although all are present: they expect a worker at another address."""
        if any(lease is None for lease in leases.values()):
            return []
        me, own_incarnation = self._bus.worker, self._bus.incarnation
        return [
            peer
            for peer, lease in leases.items()
            if lease is not None and lease.lacks_peers and lease.seen.get(me) != own_incarnation
        ]

    def _address_hints(self, leases: dict[int, Lease | None], missing: list[int]) -> list[str]:
        """Return log lines with evidence that the hosts' lists of nodes differ."""
        if not missing and self._comparison.mismatched:
            return [f"worker {names(self._comparison.mismatched)} has a different experiment"]
        unaware = self._unaware_peers(leases)
        if unaware:
            who = (
                f"worker {names(unaware)} is here but still waits: it looks for worker {self._bus.worker} or another "
                "worker"
            )
            hints = [f"{who} at a different address than the one in this worker's {term('urls')}"]
        else:
            hints = self._bus.misplacement_warnings(missing)
        # Remember the hints: the other worker times out at about the same time, and its traces disappear.
        self._last_hints = hints or self._last_hints
        return self._last_hints

    def furthest(self, start: Start) -> tuple[int, int]:
        """Return the highest step and term of the peers being joined, once each has renewed its lease.

        Raises:
            PeersError: this worker's lease is lost.
        """
        deadline = time.monotonic() + 2 * heartbeat_s(self._lease_s)
        initial_beats = {peer: lease.beat for peer, lease in self._read_leases().items() if lease is not None}
        step, term = start.furthest, start.term
        while initial_beats and time.monotonic() < deadline:
            self.lease.check()
            time.sleep(POLL_S)
            for peer, lease in self._read_leases().items():
                if lease is None or lease.beat != initial_beats.get(peer):
                    initial_beats.pop(peer, None)
                if lease is not None and start.incarnations.get(peer) == lease.incarnation:
                    step, term = max(step, lease.step), max(term, lease.term)
        return step, term

    def _read_leases(self) -> dict[int, Lease | None]:
        polled = poll_leases(self._bus, self._peers)
        self._arrival.silent = set(self._peers) - polled.keys()
        # A dead run's lease remains for a while after its worker has exited.
        live = {peer: lease for peer, lease in polled.items() if lease is not None and not is_dead(lease)}
        return {peer: live.get(peer) for peer in self._peers}

    def _check_ended(self, leases: Mapping[int, Lease | None]) -> None:
        """Raise LeaseExpiredError once the last workers of a finishing run are gone: they may have left a result."""
        held = [lease for lease in leases.values() if lease is not None]
        self._saw_end |= any(lease.is_leaving for lease in held)
        if self._begin_with is not None and self._saw_end and all(lease.is_meeting for lease in held):
            raise LeaseExpiredError(f"worker {self._bus.worker} started while the other workers were finishing the run")

    def _try_hello(self, holder: tuple[int, Lease]) -> dict[str, Any]:
        """Return the hello of a peer with this lease; empty if it cannot be read yet."""
        try:
            return self._read_hello(holder[0], holder[1].incarnation)
        except BusError, MessageError:
            return {}

    def _check(self, peer: int, lease: Lease, hello: dict[str, Any]) -> list[int] | None:
        """Return the checkpoints of a peer with the same experiment; None if it differs or has not published yet."""
        try:
            checkpoints = [int(step) for step in hello["checkpoints"]]
            self._peer_infos[peer] = dict(hello["peer_info"])
            self._is_interim[peer] = "is_interim" in hello
            self._takes_newest[peer] = "takes_newest" in hello
        except KeyError, TypeError, ValueError, OverflowError:
            return None
        return checkpoints if self._comparison.agrees(peer, lease, hello, self._is_beating(lease)) else None

    def _read_hello(self, peer: int, incarnation: str) -> dict[str, Any]:
        state = self._bus.get_state(peer, incarnation, ["hello"])
        return decode_fields(state["hello"]) if "hello" in state else {}

    def peer_info(self, peer: int, incarnation: str) -> dict[str, Any]:
        """Return the info that this incarnation of a peer has published; empty if there is none.

        Raises:
            BusError, MessageError: the info cannot be read.
        """
        hello = self._read_hello(peer, incarnation)
        return hello["peer_info"] if isinstance(hello.get("peer_info"), dict) else {}

    def _is_beating(self, lease: Lease) -> bool:
        """Whether a lease's worker is known to be alive: it is on this host, or has renewed since it was first seen."""
        first = self._beats.setdefault(lease.worker, (lease.incarnation, lease.beat))
        if first[0] != lease.incarnation:
            first = self._beats[lease.worker] = (lease.incarnation, lease.beat)
        return self.lease.is_on_this_host(lease) or lease.beat != first[1]

    def _can_replay(
        self,
        old: Lease,
        checkpoints: list[int],
        followed: dict[int, tuple[str, int]],
        training_peers: dict[int, Lease],
    ) -> bool:
        if not self._policy.may_replay or not old.is_training:
            return False
        if (checkpoints[-1] if checkpoints else 0) < old.since:
            return False
        if not checkpoints:
            # Replay from step 0, if the original peers are still in the same incarnations.
            followed = {peer: (incarnation, 0) for peer, incarnation in old.seen.items()}
        return all(
            peer in training_peers and followed.get(peer, ("",))[0] == training_peers[peer].incarnation
            for peer in self._peers
        ) and all(ask_all(lambda peer: self._bus.retains(peer, *followed[peer]), self._peers))


def _with_joiners(start: Start, present: Mapping[int, str]) -> Start:
    joiners = {peer: incarnation for peer, incarnation in present.items() if peer not in start.incarnations}
    # No joiner can read the parts in flight that a checkpoint holds.
    return replace(start, joiners=joiners, is_interim=start.is_interim or bool(joiners))
