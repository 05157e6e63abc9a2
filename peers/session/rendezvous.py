"""The rendezvous: each worker reads the leases, checks that all run the same experiment, and decides how to start.

There is no coordinator and no barrier at worker 0. Each worker claims its number with a lease (`peers.session.lease`),
publishes its experiment, and polls the leases of the workers that it follows, which need not be all. There are three
cases:

* Together: all workers are waiting. They start from the latest checkpoint that all have, or from step 0.
* Replay: this worker replaced the unexpired lease of a training worker, so no peer has dropped it. Its checkpoint is
  from that training history, and every entry that the peers published since is still readable. It replays from the
  checkpoint.
* Join: the others are already training. This worker adopts the state of the most advanced peer.

Membership spreads from lease to lease. Each worker acknowledges in its lease the incarnations that it has seen. From a
peer that has acknowledged it, a worker merges the set of known workers, and intersects the checkpoints. It starts once
its peers have acknowledged it and it knows of all workers. A start therefore takes as many polls as the graph's
diameter, and needs no connections beyond the followed peers.

With `begin_with`, some workers may be absent. The lowest-numbered worker with the latest checkpoint then decides who
starts, and at which step. The others start with it, or join if they lack a checkpoint of that step, as do workers that
arrive later. If not all workers follow each other, each decides for itself. A worker with a different experiment is
left out. It exits only once its group is known to have the wrong experiment (`_check_misfits`); until then both
groups wait for more workers.

A dead run's leases take a while to expire. A lease from this host counts as dead if its process is gone. A lease from
another host counts as training only if it has been renewed since it was first seen.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple

import msgpack

from peers.bus.interface import Bus
from peers.errors import AbsentError, BusError, DisagreementError, LeaseExpiredError, MessageError
from peers.options import Options
from peers.session.lease import LeaseKeeper, heartbeat_s
from peers.session.processes import is_dead
from peers.types import Lease
from peers.wire.fields import decode_fields
from peers.wording import term

POLL_S = 0.05
# Before exiting with an error, give the peers time to read this worker's lease, so that they can report the cause too.
SEEN_S = 2.0
# A worker that finishes within this time of starting waits for the peers that have not started yet.
STAY_S = 10.0
# The longest interval between log lines during an indefinite wait.
MAX_PAUSE_S = 600.0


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
    """

    kind: str
    step: int
    incarnations: dict[int, str] = field(default_factory=dict)
    helper: int | None = None
    furthest: int = 0
    term: int = 0
    peer_infos: dict[int, dict[str, Any]] = field(default_factory=dict)


class MismatchedPeer(NamedTuple):
    """A peer with a different experiment: its incarnation, the values that differ, and a message about them."""

    incarnation: str
    values: dict[str, Any]
    said: str


class Rendezvous:
    """Brings the workers together.

    Args:
        bus: this worker's bus.
        agreed: the settings and versions that must be the same everywhere; plain values by path.
        options: the lease duration and the startup timeout.
        log: receives each log line.
        on_failure: called from the heartbeat thread if the lease is lost.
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

    Attributes:
        lease: this worker's lease.
    """

    def __init__(
        self,
        bus: Bus,
        agreed: dict[str, Any],
        options: Options,
        log: Callable[[str], None],
        on_failure: Callable[[BaseException], None],
        peer_info: dict[str, Any] | None = None,
        may_replay: bool = True,
        places: Mapping[int, str] = MappingProxyType({}),
        workers: int | None = None,
        peers: Collection[int] | None = None,
        watch: Callable[[], Collection[int]] = tuple,
        changed: Collection[str] | None = None,
        absent: Callable[[], Collection[int]] = tuple,
        failed: Callable[[], Collection[int]] = tuple,
    ):
        self._known_absent = absent
        self._known_failed = failed
        self._bus = bus
        self._agreed = agreed
        self._peers = tuple(peer for group in bus.servers for peer in group if peers is None or peer in peers)
        self._everybody = frozenset({bus.worker, *self._peers} if workers is None else range(workers))
        self._peer_info = peer_info or {}
        self._may_replay = may_replay
        self._places = places
        self._peer_infos: dict[int, dict[str, Any]] = {}
        self._misfits: dict[int, MismatchedPeer] = {}
        self._watch = watch
        self._changed = changed
        self._finished: Collection[int] = ()
        self._lease_s, self._timeout_s, self._begin_with = options.lease_s, options.timeout_s, options.begin_with
        self._sees_all = workers is None
        self._log = log
        self.lease = LeaseKeeper(bus, options.lease_s, log, on_failure, 1 + max(self._everybody))
        # By peer: the incarnation and beat of its lease when first seen.
        self._beats: dict[int, tuple[str, int]] = {}
        self._last_signs: list[str] = []
        self._saw_end = False
        # The peers with which this worker started, and the start time.
        self._begun_with: dict[int, str] = {}
        self._begun_s = -math.inf
        # The workers known to be present.
        self._heard: frozenset[int] = frozenset()

    @property
    def heard(self) -> frozenset[int]:
        """The workers known to be present, including those that are not direct peers."""
        return self._heard

    def claim(self, checkpoints: list[int]) -> None:
        """Claim this worker's number, and publish its experiment and checkpoints.

        Raises:
            DuplicateError: the number is in use.
        """
        hello = {"agreed": self._agreed, "checkpoints": checkpoints, "peer_info": self._peer_info}
        self.lease.claim(msgpack.packb(hello), checkpoints or [0])

    def stay_until_begun(self) -> None:
        """Wait until the peers have started too, which needs this worker's lease. Call it before `close`."""
        peers, self._begun_with = self._begun_with, {}
        while peers and time.monotonic() < self._begun_s + STAY_S:
            if not any(
                lease is not None and lease.incarnation == peers.get(peer) and lease.phase in ("waiting", "ready")
                for peer, lease in self._leases().items()
            ):
                return
            time.sleep(POLL_S)

    def close(self) -> None:
        """Stop the heartbeat and release the lease."""
        self.lease.close()

    def meet(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start:
        """Wait for the peers, check that they run the same experiment, and decide how to start.

        Args:
            checkpoints: the steps of the resumable checkpoints, ascending.
            followed: from the latest checkpoint, each peer's incarnation and last applied sequence number.

        Raises:
            DisagreementError: a peer runs a different experiment; the message names the key.
            AbsentError: a peer did not start in time, or has failed.
            BusError, LeaseExpiredError: another incarnation has taken this number, or Redis has lost the lease.
        """
        deadline = time.monotonic() + self._timeout_s
        agreeing: dict[int, tuple[str, list[int]]] = {}
        incarnations: dict[int, str] = {}
        heard: frozenset[int] = frozenset()
        next_line = time.monotonic() + 3.0
        pause_s = 10.0
        while True:
            self.lease.check()
            self._finished = self._watch()
            leases = self._leases()
            self._check_ended(leases)
            current = {peer: lease.incarnation for peer, lease in leases.items() if lease is not None}
            if current.items() - incarnations.items():
                # Discard the hints, which may describe a worker that has just restarted. They stay valid if a worker
                # only left.
                self._last_signs = []
            if current != incarnations or any(lease and not self._is_beating(lease) for lease in leases.values()):
                # A peer arrived or left, or a dead run's lease is about to expire: restart the timeout.
                deadline = time.monotonic() + self._timeout_s
                incarnations = current
            for peer, lease in leases.items():
                known = agreeing.get(peer) or self._misfits.get(peer) or ("",)
                if lease is not None and known[0] != lease.incarnation:
                    # The next incarnation of a peer may have other settings.
                    agreeing.pop(peer, None)
                    self._misfits.pop(peer, None)
                    common = self._check(peer, lease)
                    if common is not None:
                        agreeing[peer] = (lease.incarnation, common)
            present = {peer: lease for peer, lease in leases.items() if lease is not None and peer in agreeing}
            is_late = time.monotonic() >= deadline or self._are_all_others_absent(leases)
            self._check_strangers(1 + len(present), is_late)
            start = self._join(checkpoints, followed, present)
            if start is None and not self._check_misfits(leases, {self._bus.worker, *present}, is_late):
                start = self._begin(checkpoints, leases, agreeing, is_late)
            if start is not None:
                return start
            if not self._heard <= heard:
                deadline = time.monotonic() + self._timeout_s
                heard = self._heard
            now = time.monotonic()
            missing = [peer for peer in self._peers if leases.get(peer) is None]
            self._check_failed(leases, missing)
            if now >= deadline and self._begin_with is None:
                raise self._absent(leases, missing)
            if now >= next_line and (missing or self._unaware(leases) or self._unheard()):
                until = self._until(deadline - now)
                self._log("; ".join([f"waiting{self._awaited(missing)}, {until}", *self._signs(leases, missing)]))
                next_line, pause_s = now + pause_s, min(2 * pause_s, MAX_PAUSE_S) if self._begin_with else pause_s
            time.sleep(POLL_S)

    def _are_all_others_absent(self, leases: Mapping[int, Lease | None]) -> bool:
        """Whether every missing worker is known not to start, so that waiting for the timeout is pointless."""
        absent = {worker for worker in (*self._known_absent(), *self._known_failed()) if leases.get(worker) is None}
        return self._begin_with is not None and bool(absent) and self._everybody <= self._heard | absent

    def _check_failed(self, leases: Mapping[int, Lease | None], missing: list[int]) -> None:
        """Raise AbsentError if the run needs all workers and one has failed, unless there may be a run to join."""
        has_begun = any(lease is not None and lease.phase not in ("waiting", "ready") for lease in leases.values())
        failed = sorted(set(self._known_failed()).intersection(missing))
        if failed and self._begin_with is None and not has_begun:
            raise AbsentError(
                f"worker {_names(failed)} has failed before the start, and the run needs all workers; start it again "
                f"and then this one, or set {term('begin_with')}"
            )

    def _until(self, left_s: float) -> str:
        """Describe how long the wait will last, for the log."""
        passed = f"{min(self._timeout_s, self._timeout_s - left_s):.0f} s of {self._timeout_s:g} ({term('timeout_s')})"
        here = max(1, len(self._heard))
        if away := sorted(set(self._finished) - self._heard):
            return (
                f"because worker {_names(away)} has the final model, which this worker cannot get yet; a finished "
                "worker must run its command again, and this worker needs the same classes and code"
            )
        if self._begin_with is None or here >= self._begin_with:
            return passed
        return f"until {self._begin_with} workers are here ({term('begin_with')}); now {here}"

    def _awaited(self, missing: list[int]) -> str:
        at = ", ".join(self._places[peer] for peer in missing if peer in self._places)
        if missing:
            return f" for worker {_names(missing)} to start{f' (at {at})' if at else ''}"
        unheard = self._unheard()
        return f" for worker {_names(unheard)}, which no peer has seen" if unheard else ""

    def _unheard(self) -> list[int]:
        """Return the workers that are not direct peers, and that no peer has reported."""
        return sorted(self._everybody - self._heard - set(self._peers))

    def _join(
        self, checkpoints: list[int], followed: dict[int, tuple[str, int]], there: dict[int, Lease]
    ) -> Start | None:
        """If the others are training, decide between replay and join, and publish that in the lease; else None."""
        me, mine = self._bus.worker, self._bus.incarnation
        strangers = {
            peer: lease
            for peer, lease in there.items()
            if lease.phase == "training" and self._is_beating(lease) and lease.seen.get(me) != mine
        }
        replaced = self.lease.replaced
        if replaced is not None and self._can_replay(replaced, checkpoints, followed, strangers):
            step = checkpoints[-1] if checkpoints else 0
            seen = {peer: lease.incarnation for peer, lease in strangers.items()}
            self.lease.show(phase="training", step=step, since=replaced.since, seen=seen)
            return Start("replay", step, seen)
        if not strangers:
            return None
        helper = max(strangers, key=lambda peer: (strangers[peer].step, -peer))
        self.lease.show(phase="joining", step=0)
        furthest = max(lease.step for lease in strangers.values())
        term = max(lease.term for lease in strangers.values())
        seen = {peer: lease.incarnation for peer, lease in there.items()}
        return Start("join", 0, seen, helper, furthest, term, self._peer_infos)

    def _begin(
        self,
        checkpoints: list[int],
        leases: dict[int, Lease | None],
        agreeing: dict[int, tuple[str, list[int]]],
        is_late: bool,
    ) -> Start | None:
        """Start together with the others, and publish that in the lease; None until all know of each other.

        Args:
            agreeing: the incarnation and checkpoints of each peer that runs the same experiment.
            is_late: whether `timeout_s` has passed since the last worker arrived.

        Raises:
            DisagreementError: there is no step from which all workers could begin.
        """
        me, mine = self._bus.worker, self._bus.incarnation
        present = {peer: lease for peer, lease in leases.items() if lease is not None and peer in agreeing}
        aware = {peer: lease for peer, lease in present.items() if lease.seen.get(me) == mine}
        seen = {peer: lease.incarnation for peer, lease in present.items()}
        common = set(checkpoints or [0]).intersection(*(lease.common for lease in aware.values()))
        self.lease.show(
            phase="ready" if len(present) == len(self._peers) else "waiting", seen=seen, common=sorted(common)
        )
        self._heard = self.lease.hear(aware.values())
        is_complete = len(aware) == len(self._peers) and not self._unheard()
        if self._begin_with is not None:
            is_enough = is_late and len(aware) == len(present) and len(self._heard) >= self._begin_with
            is_complete = is_complete or is_enough and self._heard.issuperset(self._finished)
            if self._sees_all:
                return self._follow_first(leases, aware, agreeing) or (
                    self._decide(checkpoints, aware, agreeing) if is_complete else None
                )
        if not is_complete:
            return None
        if not common and self._begin_with is None:
            raise self._nothing_in_common(checkpoints, {peer: agreeing[peer][1] for peer in present})
        if common:
            return self._together(max(common), seen)
        own = max(checkpoints, default=0)
        steps = {peer: max(agreeing[peer][1], default=0) for peer in present}
        if own < max(steps.values(), default=0):
            # A peer starts from a later step, so this worker will join it.
            return None
        return self._together(own, {peer: seen[peer] for peer in present if steps[peer] == own})

    def _together(self, step: int, seen: dict[int, str]) -> Start:
        self.lease.show(phase="training", step=step, since=step, seen=seen)
        self._begun_with = seen
        self._begun_s = time.monotonic()
        return Start("together", step, seen, peer_infos=self._peer_infos)

    def _follow_first(
        self, leases: dict[int, Lease | None], aware: dict[int, Lease], agreeing: dict[int, tuple[str, list[int]]]
    ) -> Start | None:
        """Start with the workers and the step that another worker has chosen; None until one has."""
        begun = [lease for lease in aware.values() if lease.phase == "training"]
        if not begun:
            return None
        first = min(begun, key=lambda lease: lease.worker)
        chosen = first.seen | {first.worker: first.incarnation}
        here = {
            peer: incarnation
            for peer, incarnation in chosen.items()
            if (lease := leases.get(peer)) is not None and lease.incarnation == incarnation
        }
        # A worker's hello may appear slightly after its lease.
        return self._together(first.since, here) if here.keys() <= agreeing.keys() else None

    def _decide(
        self, checkpoints: list[int], aware: dict[int, Lease], agreeing: dict[int, tuple[str, list[int]]]
    ) -> Start | None:
        """Start at the latest checkpoint step with the workers that have it; only the lowest-numbered one decides."""
        steps = {peer: max(agreeing[peer][1], default=0) for peer in aware}
        steps[self._bus.worker] = max(checkpoints, default=0)
        newest = max(steps.values())
        candidates = [worker for worker, step in steps.items() if step == newest]
        if self._bus.worker != min(candidates):
            return None
        return self._together(newest, {peer: aware[peer].incarnation for peer in candidates if peer in aware})

    def _nothing_in_common(self, checkpoints: list[int], theirs: dict[int, list[int]]) -> DisagreementError:
        time.sleep(SEEN_S)
        return DisagreementError(
            f"worker {self._bus.worker} has checkpoints of steps {checkpoints or 'none'}, but "
            + ", ".join(f"worker {peer} of {steps or 'none'}" for peer, steps in theirs.items())
            + (" (other workers not shown)" if len(theirs) + 1 < len(self._everybody) else "")
            + f"; start all workers with {term('resume')} from a step that all have, or start all without it"
        )

    def _absent(self, leases: dict[int, Lease | None], missing: list[int]) -> AbsentError:
        leaving = [str(peer) for peer, lease in leases.items() if lease and lease.phase == "leaving"]
        if leaving:
            return AbsentError(
                f"worker {self._bus.worker} came too late: worker {', '.join(leaving)} is ending the run"
            )
        signs = self._signs(leases, missing)
        fix = f"start it with the same settings, or raise {term('timeout_s')}"
        unheard = self._unheard()
        if not missing and unheard:
            return AbsentError(
                f"worker {self._bus.worker} waited {self._timeout_s:g} s for worker {_names(unheard)}, which "
                f"no peer has seen; reachable workers: {_names(sorted(self._heard))}; {fix}"
            )
        return AbsentError(
            f"worker {self._bus.worker} waited {self._timeout_s:g} s for worker {_names(missing or sorted(leases))}, "
            + "; ".join(["which did not come", *signs, "give all hosts the same settings" if signs else fix])
        )

    def _unaware(self, leases: dict[int, Lease | None]) -> list[int]:
        """Return the peers that are still waiting although all are present: they expect a worker at another address."""
        if any(lease is None for lease in leases.values()):
            return []
        me, mine = self._bus.worker, self._bus.incarnation
        return [
            peer
            for peer, lease in leases.items()
            if lease is not None and lease.phase == "waiting" and lease.seen.get(me) != mine
        ]

    def _signs(self, leases: dict[int, Lease | None], missing: list[int]) -> list[str]:
        """Return log lines with evidence that the hosts' lists of nodes differ."""
        unaware = self._unaware(leases)
        if unaware:
            who = (
                f"worker {_names(unaware)} is here but still waits: it looks for worker {self._bus.worker} or another "
                "worker"
            )
            signs = [f"{who} at a different address than the one in this worker's {term('urls')}"]
        else:
            signs = self._bus.sightings(missing)
        # Remember the hints: the other worker times out at about the same time, and its traces disappear.
        self._last_signs = signs or self._last_signs
        return self._last_signs

    def furthest(self, start: Start) -> tuple[int, int]:
        """Return the highest step and term of the peers being joined, once each has renewed its lease.

        Raises:
            PeersError: this worker's lease is lost.
        """
        deadline = time.monotonic() + 2 * heartbeat_s(self._lease_s)
        before = {peer: lease.beat for peer, lease in self._leases().items() if lease is not None}
        step, term = start.furthest, start.term
        while before and time.monotonic() < deadline:
            self.lease.check()
            time.sleep(POLL_S)
            for peer, lease in self._leases().items():
                if lease is None or lease.beat != before.get(peer):
                    before.pop(peer, None)
                if lease is not None and start.incarnations.get(peer) == lease.incarnation:
                    step, term = max(step, lease.step), max(term, lease.term)
        return step, term

    def _leases(self) -> dict[int, Lease | None]:
        leases: dict[int, Lease | None] = {}
        for server, group in enumerate(self._bus.servers):
            peers = [peer for peer in group if peer in self._peers]
            if not peers:
                continue
            try:
                found = self._bus.leases(server, peers)
                # A dead run's lease remains for a while after its worker has exited.
                leases.update(
                    {p: None if lease is not None and is_dead(lease) else lease for p, lease in found.items()}
                )
            except BusError:
                leases.update(dict.fromkeys(peers))
        return leases

    def _check_ended(self, leases: Mapping[int, Lease | None]) -> None:
        """Raise LeaseExpiredError once the last workers of a finishing run are gone: they may have left a result."""
        phases = {lease.phase for lease in leases.values() if lease is not None}
        self._saw_end = self._saw_end or "leaving" in phases
        if self._begin_with is not None and self._saw_end and phases <= {"waiting", "ready"}:
            raise LeaseExpiredError(f"worker {self._bus.worker} started while the other workers were finishing the run")

    @property
    def _is_tolerant(self) -> bool:
        """Whether a mismatch may be the peer's fault, and so is not immediately fatal for this worker."""
        return self._begin_with is not None or self._changed is not None

    def _check_strangers(self, alike: int, is_late: bool) -> None:
        """Raise DisagreementError if a peer has a different run key.

        With `_is_tolerant`, raise only if such peers outnumber the `alike` workers, or the wait for all has timed out.
        """
        strangers = self._bus.strangers()
        is_final = is_late and self._begin_with is None
        if self._is_tolerant and not is_final and len(strangers) <= alike:
            return
        for peer, why in strangers.items():
            time.sleep(SEEN_S)
            raise DisagreementError(
                f"worker {self._bus.worker} and worker {peer} cannot read each other's messages: {why}; give "
                f"all the same {term('run_key')} (if worker {peer} is not running any more, its lease ends "
                f"within {self._lease_s:g} s)"
            )

    def _check(self, peer: int, lease: Lease) -> list[int] | None:
        """Return the checkpoints of a peer with the same experiment; None if it differs or has not published yet."""
        try:
            hello = self._hello_of(peer, lease.incarnation)
            if hello is None:
                return None
            theirs = hello["agreed"]
            checkpoints = [int(step) for step in hello["checkpoints"]]
            self._peer_infos[peer] = dict(hello["peer_info"])
        except (BusError, MessageError, KeyError, TypeError, ValueError, OverflowError):
            return None
        if not isinstance(theirs, dict) or not all(isinstance(key, str) for key in theirs):
            return None
        mine = self._agreed
        different = sorted(key for key in mine.keys() | theirs.keys() if mine.get(key) != theirs.get(key))
        if different:
            named = "; ".join(f"{key} is {mine.get(key)!r} here and {theirs.get(key)!r} there" for key in different[:3])
            message = (
                f"worker {self._bus.worker} and worker {peer} ({lease.host.split('/', 1)[0]}, process "
                f"{lease.pid}) have different experiments: {named}"
            )
            if not self._is_tolerant or set(different) & set(self._changed or ()):
                time.sleep(SEEN_S)
                raise DisagreementError(message)
            self._log(f"{message}; starting without worker {peer}, unless the majority agrees with it")
            self._misfits[peer] = MismatchedPeer(
                lease.incarnation, {key: theirs.get(key) for key in different}, message
            )
            return None
        return checkpoints

    def _check_misfits(self, leases: Mapping[int, Lease | None], alike: set[int], is_late: bool) -> bool:
        """Whether a group with a different experiment has priority: it is larger, or ties with a lower worker number.

        Args:
            alike: the workers that agree with this one, itself included.
            is_late: whether `timeout_s` has passed since the last worker arrived.

        Raises:
            DisagreementError: such a group has most of the seats or is training, or the wait for all workers has timed
                out.
        """
        here = {
            peer: (misfit, lease)
            for peer, misfit in sorted(self._misfits.items())
            if (lease := leases.get(peer)) is not None and lease.incarnation == misfit.incarnation
        }
        needed = self._begin_with or len(self._everybody)
        # Require two training workers as evidence, because a single one may have started alone with its own
        # `begin_with`. But on a graph, only one peer may be visible.
        min_training = min(2, needed, len(self._everybody) if self._sees_all else len(self._peers))
        must_yield = False
        for misfit, _ in here.values():
            group = [lease for other, lease in here.values() if other.values == misfit.values]
            training = [lease for lease in group if lease.phase == "training" and self._is_beating(lease)]
            is_over = is_late and self._begin_with is None
            if is_over or len(training) >= min_training or 2 * len(group) > len(self._everybody):
                time.sleep(SEEN_S)
                raise DisagreementError(misfit.said)
            must_yield |= len(group) >= needed and (len(group), -group[0].worker) > (len(alike), -min(alike))
        return must_yield

    def _hello_of(self, peer: int, incarnation: str) -> dict[str, Any] | None:
        state = self._bus.get_state(peer, incarnation, ["hello"])
        return decode_fields(state["hello"]) if "hello" in state else None

    def peer_info(self, peer: int, incarnation: str) -> dict[str, Any]:
        """Return the info that this incarnation of a peer has published; empty if there is none.

        Raises:
            BusError, MessageError: the info cannot be read.
        """
        hello = self._hello_of(peer, incarnation) or {}
        return hello["peer_info"] if isinstance(hello.get("peer_info"), dict) else {}

    def _is_beating(self, lease: Lease) -> bool:
        """Whether a lease's worker is known to be alive: it is on this host, or has renewed since it was first seen."""
        first = self._beats.setdefault(lease.worker, (lease.incarnation, lease.beat))
        if first[0] != lease.incarnation:
            first = self._beats[lease.worker] = (lease.incarnation, lease.beat)
        return self.lease.is_of_this_host(lease) or lease.beat != first[1]

    def _can_replay(
        self,
        old: Lease,
        checkpoints: list[int],
        followed: dict[int, tuple[str, int]],
        strangers: dict[int, Lease],
    ) -> bool:
        if not self._may_replay or old.phase != "training":
            return False
        if (checkpoints[-1] if checkpoints else 0) < old.since:
            return False
        if not checkpoints:
            # Replay from step 0, if the original peers are still in the same incarnations.
            followed = {peer: (incarnation, 0) for peer, incarnation in old.seen.items()}
        return all(
            peer in strangers
            and followed.get(peer, ("",))[0] == strangers[peer].incarnation
            and self._bus.holds(peer, *followed[peer])
            for peer in self._peers
        )


def _names(workers: list[int]) -> str:
    return ", ".join(map(str, workers))
