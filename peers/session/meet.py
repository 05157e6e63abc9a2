"""How workers find each other: each reads the leases, checks that all train the same, and decides how it begins.

There is no coordinator and no barrier at worker 0. Each worker claims its number with a lease (`peers.session.lease`),
publishes what it trains, and looks at the leases of the workers that it follows, which need not be all. There are three
cases:

* every worker is here and waiting: they start together at the newest checkpoint that all of them have (or at the
  beginning);
* we replaced the unexpired lease of a worker in training, so no peer has dropped it, our checkpoint is of
  its line, and every entry that the peers published since can still be read: we replay from the checkpoint;
* the others are already training: we join, with the state of the most advanced of them.

The news of who is here travels from lease to lease. Each worker acknowledges in its lease the incarnations that it has
seen. From a peer that has acknowledged ours, we take over which workers it has heard of, and keep of our checkpoints
those that it has in common with them. A worker begins when its peers have acknowledged it and it has heard of all
workers. So a start takes as many looks as the graph is wide, and no connection beyond the followed peers.

With `begin_with` some workers may be absent. Then the first of those that are here decides with whom the run begins,
and at which step: the newest one that any of them has. The others follow it, or join where they lack that step. So do
the workers that come later. Where not all follow each other, each worker decides that for itself. A worker that
trains something else is left out. It ends only when it is known to be the wrong one (`_check_misfits`); until then both
sides wait for more workers.

The leases of a dead run last for a while. A lease of this host counts as dead when its process is gone; a lease of
another host counts as training only when it has been renewed since we first saw it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple

import msgpack

from peers.bus.door import Bus
from peers.errors import AbsentError, BusError, DisagreementError, LeaseExpiredError, MessageError
from peers.options import Options
from peers.session.lease import LeaseKeeper, heartbeat_s
from peers.session.processes import is_dead
from peers.types import Lease
from peers.wire.fields import decode_fields
from peers.wording import term

POLL_S = 0.05
# Before we end with an error, the peers need a moment to see our lease, so that they too can name the cause.
SEEN_S = 2.0
# For so long after its beginning a worker that ends waits for peers that have not begun.
STAY_S = 10.0
# The longest time between two lines of a worker that waits for as long as it takes.
MOST_PAUSE_S = 600.0


@dataclass
class Start:
    """How this incarnation of the worker begins.

    Attributes:
        kind: together, replay or join.
        step: the step of the checkpoint to load; 0 for the beginning. Without meaning for a join.
        incarnations: the incarnation of each peer that is there.
        helper: the peer to ask for a state, for a join.
        furthest, term: the newest step, and term, of the peers that train, for a join.
        peer_infos: the info that each peer gives about itself.
    """

    kind: str
    step: int
    incarnations: dict[int, str] = field(default_factory=dict)
    helper: int | None = None
    furthest: int = 0
    term: int = 0
    peer_infos: dict[int, dict[str, Any]] = field(default_factory=dict)


class Misfit(NamedTuple):
    """A peer that trains something else: its incarnation, its values that differ from ours, and a line about them."""

    incarnation: str
    values: dict[str, Any]
    said: str


class Rendezvous:
    """Brings the workers together.

    Args:
        bus: our door.
        agreed: the settings and versions that must be the same everywhere; plain values by path.
        options: how long a lease lasts, and how long absent peers are awaited.
        log: called with one line for a person.
        on_failure: called from the heartbeat thread when our lease is lost.
        peer_info: our info for the peers; plain values.
        may_replay: whether missed entries can be read again, so that a restart need not be a join.
        places: where each worker's node is, for the log.
        workers: the number of workers; None where the followed peers are all the others.
        peers: the peers to meet; None for all peers of the bus.
        watch: called at each look; returns the workers that have finished, without which the run must not begin again,
            or raises to end the wait.
        changed: in a study, the keys of `agreed` in which this worker departs from the study's settings; else None.
        absent: returns the workers that are known not to come. With `begin_with` they are not awaited.

    Attributes:
        lease: our own lease.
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
    ):
        self._known_absent = absent
        self._bus, self._agreed = bus, agreed
        self._peers = tuple(peer for group in bus.servers for peer in group if peers is None or peer in peers)
        self._everybody = frozenset({bus.worker, *self._peers} if workers is None else range(workers))
        self._peer_info, self._may_replay, self._places = peer_info or {}, may_replay, places
        self._peer_infos: dict[int, dict[str, Any]] = {}
        self._misfits: dict[int, Misfit] = {}
        self._watch, self._changed = watch, changed
        self._finished: Collection[int] = ()
        self._lease_s, self._timeout_s, self._begin_with = options.lease_s, options.timeout_s, options.begin_with
        self._sees_all = workers is None
        self._log = log
        self.lease = LeaseKeeper(bus, options.lease_s, log, on_failure, 1 + max(self._everybody))
        # Per peer its incarnation and the beat of its lease, as we first saw them.
        self._beats: dict[int, tuple[str, int]] = {}
        self._last_signs: list[str] = []
        self._saw_end = False
        # The peers with which this worker has begun, and when.
        self._begun_with: dict[int, str] = {}
        self._begun_s = -math.inf
        # The workers that are here, as far as we have heard.
        self._heard: frozenset[int] = frozenset()

    @property
    def heard(self) -> frozenset[int]:
        """The workers that are here, those beyond our peers included."""
        return self._heard

    def claim(self, checkpoints: list[int]) -> None:
        """Take our number, and publish what we train and which checkpoints we have.

        Raises:
            DuplicateError: the number is in use.
        """
        hello = {"agreed": self._agreed, "checkpoints": checkpoints, "peer_info": self._peer_info}
        self.lease.claim(msgpack.packb(hello), checkpoints or [0])

    def stay_until_begun(self) -> None:
        """Before `close`: wait until the peers have begun too. They need our lease for that, however short our run."""
        peers, self._begun_with = self._begun_with, {}
        while peers and time.monotonic() < self._begun_s + STAY_S:
            if not any(
                lease is not None and lease.incarnation == peers.get(peer) and lease.phase in ("waiting", "ready")
                for peer, lease in self._leases().items()
            ):
                return
            time.sleep(POLL_S)

    def close(self) -> None:
        """Stop the heartbeat and give the lease back."""
        self.lease.close()

    def meet(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start:
        """Wait for the peers, check that they train the same, and decide how to begin.

        Args:
            checkpoints: steps of the checkpoints that we could resume from, newest last.
            followed: from the newest of them, per peer the incarnation and the number of the last entry
                that was applied.

        Raises:
            DisagreementError: a peer trains something else; the message names the key.
            AbsentError: a peer did not come in time.
            BusError, LeaseExpiredError: another incarnation has taken our number, or our Redis has lost our lease.
        """
        deadline = time.monotonic() + self._timeout_s
        agreeing: dict[int, tuple[str, list[int]]] = {}
        incarnations: dict[int, str] = {}
        heard: frozenset[int] = frozenset()
        next_line, pause_s = time.monotonic() + 3.0, 10.0
        while True:
            self.lease.check()
            self._finished = self._watch()
            leases = self._leases()
            self._check_ended(leases)
            found = {peer: lease.incarnation for peer, lease in leases.items() if lease is not None}
            if found.items() - incarnations.items():
                # The signs may be of a worker that has been started anew. One that only went leaves its own.
                self._last_signs = []
            if found != incarnations or any(lease and not self._is_beating(lease) for lease in leases.values()):
                # A peer came or went, or a dead run's lease is about to end: the wait begins anew.
                deadline, incarnations = time.monotonic() + self._timeout_s, found
            for peer, lease in leases.items():
                known = agreeing.get(peer) or self._misfits.get(peer) or ("",)
                if lease is not None and known[0] != lease.incarnation:
                    # The next incarnation of a peer may have other settings.
                    agreeing.pop(peer, None)
                    self._misfits.pop(peer, None)
                    common = self._check(peer, lease)
                    if common is not None:
                        agreeing[peer] = (lease.incarnation, common)
            there = {peer: lease for peer, lease in leases.items() if lease is not None and peer in agreeing}
            is_late = time.monotonic() >= deadline or self._are_all_others_absent(leases)
            self._check_strangers(1 + len(there), is_late)
            start = self._join(checkpoints, followed, there)
            if start is None and not self._check_misfits(leases, {self._bus.worker, *there}, is_late):
                start = self._begin(checkpoints, leases, agreeing, is_late)
            if start is not None:
                return start
            if not self._heard <= heard:
                deadline, heard = time.monotonic() + self._timeout_s, self._heard
            now = time.monotonic()
            missing = [peer for peer in self._peers if leases.get(peer) is None]
            if now >= deadline and self._begin_with is None:
                raise self._absent(leases, missing)
            if now >= next_line and (missing or self._unaware(leases) or self._unheard()):
                until = self._until(deadline - now)
                self._log("; ".join([f"waiting{self._awaited(missing)}, {until}", *self._signs(leases, missing)]))
                next_line, pause_s = now + pause_s, min(2 * pause_s, MOST_PAUSE_S) if self._begin_with else pause_s
            time.sleep(POLL_S)

    def _are_all_others_absent(self, leases: Mapping[int, Lease | None]) -> bool:
        """Whether nobody else can come, so that waiting for the timeout is pointless."""
        absent = {worker for worker in self._known_absent() if leases.get(worker) is None}
        return self._begin_with is not None and bool(absent) and self._everybody <= self._heard | absent

    def _until(self, left_s: float) -> str:
        """For how long the others are awaited, for a person."""
        passed = f"{min(self._timeout_s, self._timeout_s - left_s):.0f} s of {self._timeout_s:g} ({term('timeout_s')})"
        here = max(1, len(self._heard))
        if away := sorted(set(self._finished) - self._heard):
            return (
                f"because worker {_names(away)} has the final model, and this one cannot get it here; one that has "
                "finished must run its command again, and this one needs the same classes and code"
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
        """The workers beyond our peers of which nobody has told us."""
        return sorted(self._everybody - self._heard - set(self._peers))

    def _join(
        self, checkpoints: list[int], followed: dict[int, tuple[str, int]], there: dict[int, Lease]
    ) -> Start | None:
        """Our `Start` in a run that is going on, which we then show in our lease; None where no run is."""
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
        """Our `Start` with the others, which we then show in our lease; None while not all have heard of each other.

        Args:
            agreeing: the incarnation and the checkpoints of each peer that trains the same.
            is_late: whether `timeout_s` has passed since another worker came.

        Raises:
            DisagreementError: there is no step from which all workers could begin.
        """
        me, mine = self._bus.worker, self._bus.incarnation
        there = {peer: lease for peer, lease in leases.items() if lease is not None and peer in agreeing}
        aware = {peer: lease for peer, lease in there.items() if lease.seen.get(me) == mine}
        seen = {peer: lease.incarnation for peer, lease in there.items()}
        common = set(checkpoints or [0]).intersection(*(lease.common for lease in aware.values()))
        self.lease.show(
            phase="ready" if len(there) == len(self._peers) else "waiting", seen=seen, common=sorted(common)
        )
        self._heard = self.lease.hear(aware.values())
        is_complete = len(aware) == len(self._peers) and not self._unheard()
        if self._begin_with is not None:
            is_enough = is_late and len(aware) == len(there) and len(self._heard) >= self._begin_with
            is_complete = is_complete or is_enough and self._heard.issuperset(self._finished)
            if self._sees_all:
                return self._follow_first(leases, aware, agreeing) or (
                    self._decide(checkpoints, aware, agreeing) if is_complete else None
                )
        if not is_complete:
            return None
        if not common and self._begin_with is None:
            raise self._nothing_in_common(checkpoints, {peer: agreeing[peer][1] for peer in there})
        if common:
            return self._together(max(common), seen)
        own = max(checkpoints, default=0)
        steps = {peer: max(agreeing[peer][1], default=0) for peer in there}
        if own < max(steps.values(), default=0):
            # A peer begins with a newer step, and we join it.
            return None
        return self._together(own, {peer: seen[peer] for peer in there if steps[peer] == own})

    def _together(self, step: int, seen: dict[int, str]) -> Start:
        self.lease.show(phase="training", step=step, since=step, seen=seen)
        self._begun_with, self._begun_s = seen, time.monotonic()
        return Start("together", step, seen, peer_infos=self._peer_infos)

    def _follow_first(
        self, leases: dict[int, Lease | None], aware: dict[int, Lease], agreeing: dict[int, tuple[str, list[int]]]
    ) -> Start | None:
        """Begin with the workers, and at the step, that another worker has chosen; None while none has."""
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
        # The hello of a worker may come a moment after its lease.
        return self._together(first.since, here) if here.keys() <= agreeing.keys() else None

    def _decide(
        self, checkpoints: list[int], aware: dict[int, Lease], agreeing: dict[int, tuple[str, list[int]]]
    ) -> Start | None:
        """As the first worker: begin at the newest step, with those that have it; None where another is the first."""
        steps = {peer: max(agreeing[peer][1], default=0) for peer in aware}
        steps[self._bus.worker] = max(checkpoints, default=0)
        newest = max(steps.values())
        able = [worker for worker, step in steps.items() if step == newest]
        if self._bus.worker != min(able):
            return None
        return self._together(newest, {peer: aware[peer].incarnation for peer in able if peer in aware})

    def _nothing_in_common(self, checkpoints: list[int], theirs: dict[int, list[int]]) -> DisagreementError:
        time.sleep(SEEN_S)
        return DisagreementError(
            f"worker {self._bus.worker} has checkpoints of steps {checkpoints or 'none'}, but "
            + ", ".join(f"worker {peer} of {steps or 'none'}" for peer, steps in theirs.items())
            + (" (other workers not shown)" if len(theirs) + 1 < len(self._everybody) else "")
            + f"; start all with {term('resume')} and a step that all have, or all without"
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
        """The peers that have not seen us, although all are here: they look for a worker in another place."""
        if any(lease is None for lease in leases.values()):
            return []
        me, mine = self._bus.worker, self._bus.incarnation
        return [
            peer
            for peer, lease in leases.items()
            if lease is not None and lease.phase == "waiting" and lease.seen.get(me) != mine
        ]

    def _signs(self, leases: dict[int, Lease | None], missing: list[int]) -> list[str]:
        """Signs that the `peers` of the hosts differ, a line each."""
        unaware = self._unaware(leases)
        if unaware:
            who = (
                f"worker {_names(unaware)} is here and still waits: it looks for worker {self._bus.worker}, or another"
            )
            signs = [f"{who}, in another place than the one in this worker's {term('urls')}"]
        else:
            signs = self._bus.sightings(missing)
        # The other one gives up at about the same time, and then leaves no sign.
        self._last_signs = signs or self._last_signs
        return self._last_signs

    def furthest(self, start: Start) -> tuple[int, int]:
        """The newest step and term of the peers that we join, once each has renewed its lease.

        Raises:
            PeersError: our own lease is lost.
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
                # A dead run's lease lasts for a while; no worker stands behind it.
                leases.update(
                    {p: None if lease is not None and is_dead(lease) else lease for p, lease in found.items()}
                )
            except BusError:
                leases.update(dict.fromkeys(peers))
        return leases

    def _check_ended(self, leases: Mapping[int, Lease | None]) -> None:
        """Raise LeaseExpiredError once the last workers of an ending run are gone: they may have left its result."""
        phases = {lease.phase for lease in leases.values() if lease is not None}
        self._saw_end = self._saw_end or "leaving" in phases
        if self._begin_with is not None and self._saw_end and phases <= {"waiting", "ready"}:
            raise LeaseExpiredError(f"worker {self._bus.worker} came while the others were ending")

    @property
    def _is_tolerant(self) -> bool:
        """Whether a peer that differs may be the wrong one, and so does not end this worker."""
        return self._begin_with is not None or self._changed is not None

    def _check_strangers(self, alike: int, is_late: bool) -> None:
        """Raise DisagreementError for another run key; a tolerant worker only if more workers have that than ours."""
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
        """The checkpoints of a peer that trains the same as we do; None if the peer has not published them yet."""
        try:
            hello = self._hello_of(peer, lease.incarnation)
            if hello is None:
                return None
            theirs, checkpoints = hello["agreed"], [int(step) for step in hello["checkpoints"]]
            self._peer_infos[peer] = dict(hello["peer_info"])
        except (BusError, MessageError, KeyError, TypeError, ValueError, OverflowError):
            return None
        if not isinstance(theirs, dict) or not all(isinstance(key, str) for key in theirs):
            return None
        mine = self._agreed
        different = sorted(key for key in mine.keys() | theirs.keys() if mine.get(key) != theirs.get(key))
        if different:
            named = "; ".join(f"{key} is {mine.get(key)!r} here and {theirs.get(key)!r} there" for key in different[:3])
            said = (
                f"worker {self._bus.worker} and worker {peer} ({lease.host.split('/', 1)[0]}, process "
                f"{lease.pid}) have different experiments: {named}"
            )
            if not self._is_tolerant or set(different) & set(self._changed or ()):
                time.sleep(SEEN_S)
                raise DisagreementError(said)
            self._log(f"{said}; starting without worker {peer}, unless the majority agrees with it")
            self._misfits[peer] = Misfit(lease.incarnation, {key: theirs.get(key) for key in different}, said)
            return None
        return checkpoints

    def _check_misfits(self, leases: Mapping[int, Lease | None], alike: set[int], is_late: bool) -> bool:
        """Whether a group that trains something else has the better claim to begin: it is larger, or else first.

        Args:
            alike: the workers that agree with this one, itself included.
            is_late: whether `timeout_s` has passed since another worker came.

        Raises:
            DisagreementError: such a group has most of the seats, or is training; or the wait for all workers is over.
        """
        here = {
            peer: (misfit, lease)
            for peer, misfit in sorted(self._misfits.items())
            if (lease := leases.get(peer)) is not None and lease.incarnation == misfit.incarnation
        }
        needed = self._begin_with or len(self._everybody)
        # A single worker may have begun by a `begin_with` of its own. On a graph one peer may be all that we see.
        telling = min(2, needed, len(self._everybody) if self._sees_all else len(self._peers))
        must_yield = False
        for misfit, _ in here.values():
            group = [lease for other, lease in here.values() if other.values == misfit.values]
            training = [lease for lease in group if lease.phase == "training" and self._is_beating(lease)]
            is_over = is_late and self._begin_with is None
            if is_over or len(training) >= telling or 2 * len(group) > len(self._everybody):
                time.sleep(SEEN_S)
                raise DisagreementError(misfit.said)
            must_yield |= len(group) >= needed and (len(group), -group[0].worker) > (len(alike), -min(alike))
        return must_yield

    def _hello_of(self, peer: int, incarnation: str) -> dict[str, Any] | None:
        state = self._bus.get_state(peer, incarnation, ["hello"])
        return decode_fields(state["hello"]) if "hello" in state else None

    def peer_info(self, peer: int, incarnation: str) -> dict[str, Any]:
        """The info that a peer gives about itself in this incarnation; empty if it gives none.

        Raises:
            BusError, MessageError: the info cannot be read.
        """
        hello = self._hello_of(peer, incarnation) or {}
        return hello["peer_info"] if isinstance(hello.get("peer_info"), dict) else {}

    def _is_beating(self, lease: Lease) -> bool:
        """Whether a lease certainly belongs to a living worker: one of this host, or renewed since we first saw it."""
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
            # From the very beginning, if the peers with which we began are still in that incarnation.
            followed = {peer: (incarnation, 0) for peer, incarnation in old.seen.items()}
        return all(
            peer in strangers
            and followed.get(peer, ("",))[0] == strangers[peer].incarnation
            and self._bus.holds(peer, *followed[peer])
            for peer in self._peers
        )


def _names(workers: list[int]) -> str:
    return ", ".join(map(str, workers))
