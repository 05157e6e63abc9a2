"""How workers that are all waiting start together, and from which step.

Membership spreads from lease to lease. Each worker acknowledges in its lease the incarnations that it has seen. From a
peer that has acknowledged it, a worker merges the set of known workers, and their checkpoints. It starts once
its peers have acknowledged it and it knows of all workers. A start therefore takes as many polls as the graph's
diameter, and needs no connections beyond the followed peers. Step 0 spreads like a checkpoint: a worker with
`History.not_new` does not offer it, so that nobody trains.

With `begin_with`, some workers may be absent. The lowest-numbered worker with the latest checkpoint then decides who
starts, and at which step. The others start with it, or join if they lack a checkpoint of that step, as do workers that
arrive later. If not all workers follow each other, each decides for itself.
"""

import time
from collections.abc import Collection, Mapping
from dataclasses import replace

from peers.errors import DisagreementError, ResultWantedError
from peers.membership.arrival import Arrival
from peers.membership.attendance import Attendance, incarnations_of
from peers.membership.lease import LeaseKeeper
from peers.membership.sides import History
from peers.membership.start import Start
from peers.membership.state import OwnEvent
from peers.options import Options
from peers.wording import term

# The checkpoint steps of each present worker, this one included.
type Held = dict[int, list[int]]


class CommonStart:
    """One worker's side of a start together. `Policy` describes `history`, `leaders` and `slack`."""

    def __init__(
        self,
        attendance: Attendance,
        lease: LeaseKeeper,
        arrival: Arrival,
        options: Options,
        history: History,
        leaders: Collection[int] | None,
        slack: int,
    ):
        self._attendance, self._lease, self._arrival, self._options = attendance, lease, arrival, options
        self._history, self._leaders, self._slack = history, leaders, slack
        self._me, self._expected = attendance.worker, attendance.expected
        self._may_start_apart = options.may_start_apart and options.begin_with is None

    def offered(self, checkpoints: list[int]) -> list[int]:
        """The steps from which this worker could start."""
        return checkpoints if checkpoints or self._history.not_new else [0]

    def attempt(self, checkpoints: list[int], is_timed_out: bool) -> Start | None:
        """Start together with the others, and publish that in the lease; None until all know of each other.

        Args:
            is_timed_out: whether `timeout_s` has passed since the last worker arrived.

        Raises:
            DisagreementError: there is no step from which all workers could begin.
            ResultWantedError: see `History.has_result`.
        """
        attendance, needs_all = self._attendance, self._options.begin_with is None
        aware, seen = attendance.aware, incarnations_of(attendance.present)
        held = {peer: attendance.agreeing[peer].checkpoints for peer in seen} | {self._me: checkpoints}
        common = set(self.offered(checkpoints)).intersection(*(lease.common for lease in aware.values()))
        newest = self._newest_step(held)
        event = OwnEvent.SEES_ALL if len(seen) == len(self._expected.peers) else OwnEvent.MISSES_PEERS
        self._lease.move(event, seen=seen, common=sorted(common), step=0 if self._expected.follows_all else newest)
        attendance.note_heard(self._lease.merge_heartbeats(aware.values()))
        if error := self._arrival.foreign(aware, needs_all=needs_all):
            raise error

        is_complete = self._is_complete(is_timed_out)
        if is_complete:
            self._check_may_start(held, common, newest)
        if self._expected.follows_all and (newest or not needs_all or self._has_interim):
            start = self._adopt_chosen_start()
            if start is None and is_complete:
                start = self._choose_start(held, takes_newest=bool(newest))
            return _with_joiners(start, seen) if start and newest else start

        if newest:
            if (is_complete or self._has_begun) and (start := self._start_on_graph(newest, held, seen)):
                return start
            # The holder of that step may have died since; then the remaining workers decide among themselves.
            if not is_timed_out or time.monotonic() < attendance.heard_at + 2 * self._options.timeout_s:
                return None
        return self._start_at_common_step(held, common, seen, is_complete)

    def begin_alone(self, step: int) -> Start:
        """Start without any peer, so that all join this worker."""
        return self._begin(step, {})

    def _begin(self, step: int, seen: dict[int, str]) -> Start:
        """Start with these incarnations, and publish that in the lease."""
        self._arrival.begin(seen, step)
        self._lease.move(OwnEvent.TRAINS, step=step, since=step, seen=seen)
        is_interim = self._history.is_interim or not self._attendance.interim.isdisjoint(seen)
        return Start("together", step, seen, peer_infos=self._attendance.peer_infos, is_interim=is_interim)

    @property
    def _has_interim(self) -> bool:
        return self._history.is_interim or bool(self._attendance.interim)

    @property
    def _has_begun(self) -> bool:
        """Whether a peer has started. Waiting for all may then be in vain: one that joins it acknowledges nobody."""
        return any(lease.is_training for lease in self._attendance.aware.values())

    def _is_complete(self, is_timed_out: bool) -> bool:
        """Whether all workers know of each other, or enough of them after the timeout."""
        attendance, begin_with = self._attendance, self._options.begin_with
        if len(attendance.aware) == len(self._expected.peers) and not attendance.unreported:
            return True
        if begin_with is None or not is_timed_out or len(attendance.aware) < len(attendance.present):
            return False
        return len(attendance.heard) >= begin_with and attendance.heard.issuperset(attendance.finished)

    def _check_may_start(self, held: Held, common: set[int], newest: int) -> None:
        if self._history.takes_newest and not (newest or common or any(held.values())):
            raise DisagreementError(
                self._history.not_new
                or f"worker {self._me} would begin the run again, but another host has its checkpoints; give each host "
                "the worker number that it had, and start them again"
            )
        if newest and newest not in common and self._history.has_result:
            raise ResultWantedError("a worker lacks the final model")

    def _newest_step(self, held: Held) -> int:
        """The newest step that this worker has heard of; 0 if there is none, or the workers need a common one."""
        hellos = [self._attendance.agreeing[peer] for peer in held.keys() - {self._me}]
        if not self._history.takes_newest or not all(hello.takes_newest for hello in hellos):
            return 0
        steps = [step for steps in self._of_leaders(held).values() for step in steps]
        if not self._expected.follows_all and self._leaders is None:
            steps += [lease.step if lease.is_meeting else lease.since for lease in self._attendance.aware.values()]
        return max(steps, default=0)

    def _of_leaders(self, held: Held) -> Held:
        return {worker: steps for worker, steps in held.items() if self._leaders is None or worker in self._leaders}

    # --- one worker decides for all -----------------------------------------------------------

    def _adopt_chosen_start(self) -> Start | None:
        """Start with the workers and the step that another worker has chosen; None until one has."""
        # A worker that has only its final mean left is leaving at once, and still waits for this one.
        started = [lease for lease in self._attendance.aware.values() if lease.is_training or lease.is_leaving]
        if not started:
            return None
        first = min(started, key=lambda lease: lease.worker)
        chosen = first.seen | {first.worker: first.incarnation}
        running = incarnations_of(self._attendance.running)
        present = {peer: incarnation for peer, incarnation in chosen.items() if running.get(peer) == incarnation}
        # A worker's hello may appear slightly after its lease.
        return self._begin(first.since, present) if present.keys() <= self._attendance.agreeing.keys() else None

    def _choose_start(self, held: Held, takes_newest: bool) -> Start | None:
        """Start at the newest step, or else at the recent one that most workers have; its lowest holder decides."""
        aware = self._attendance.aware
        held = {worker: held[worker] or [0] for worker in (*aware, self._me)}
        held = self._arrival.without_weaker(held, self._slack if takes_newest else 0)
        if takes_newest:
            chosen = max(map(max, (self._of_leaders(held) or held).values()))
        else:
            oldest = max(map(max, held.values())) - self._options.checkpoint_lag
            recent = {step for steps in held.values() for step in steps if step >= oldest}
            chosen = max(recent, key=lambda step: (sum(step in steps for steps in held.values()), step))
        candidates = [worker for worker, steps in held.items() if chosen in steps]
        # A newcomer without a state must not begin the run again, where its members are only away.
        if self._me != min(candidates) or (self._me in self._expected.unplanned and not chosen):
            return None
        if self._history.needs_equal_start and self._has_interim:
            # During a shutdown, each may have finished its last step without the others.
            candidates = []
        return self._begin(chosen, {peer: aware[peer].incarnation for peer in candidates if peer in aware})

    # --- each worker decides for itself -------------------------------------------------------

    def _start_on_graph(self, newest: int, held: Held, seen: dict[int, str]) -> Start | None:
        """Start with the peers that have the newest step; None if this worker must join."""
        own = held[self._me]
        if self._may_start_apart:
            step, starters = max(own, default=0), [peer for peer in seen if held[peer]]
        else:
            step, starters = newest, [peer for peer in seen if newest in held[peer]]
        if step not in own:
            return None
        return _with_joiners(self._begin(step, {peer: seen[peer] for peer in starters}), seen)

    def _start_at_common_step(
        self, held: Held, common: set[int], seen: dict[int, str], is_complete: bool
    ) -> Start | None:
        """Start at the latest step that all have, or else at this worker's own, where the steps may differ."""
        # On a graph, the worker with an interim checkpoint may be no neighbour.
        sees_only_some = len(self._expected.peers) + 1 < len(self._expected.workers)
        may_differ = self._has_interim or (bool(held[self._me]) and sees_only_some)
        has_begun_apart = may_differ and not common and self._has_begun
        if not is_complete and not has_begun_apart:
            return None
        if common:
            return self._begin(max(common), seen)

        steps = {worker: max(checkpoints, default=0) for worker, checkpoints in held.items()}
        own_step = steps[self._me]
        if self._may_start_apart and all(held.values()):
            return self._begin(own_step, seen)
        if self._options.begin_with is None and not may_differ:
            raise self._no_common_step_error(held)
        if own_step < max(steps.values()):
            # A peer starts from a later step, so this worker will join it.
            return None
        return self._begin(own_step, {peer: seen[peer] for peer in seen if steps[peer] == own_step})

    def _no_common_step_error(self, held: Held) -> DisagreementError:
        return DisagreementError(
            f"worker {self._me} has checkpoints of steps {held[self._me] or 'none'}, but "
            + ", ".join(f"worker {peer} of {steps or 'none'}" for peer, steps in held.items() if peer != self._me)
            + (" (other workers not shown)" if len(held) < len(self._expected.workers) else "")
            + f"; start all workers with {term('resume')} from a step that all have, or start all without it; "
            + f"with {term('begin_with')} the others join the newest one"
        )


def _with_joiners(start: Start, present: Mapping[int, str]) -> Start:
    joiners = {peer: incarnation for peer, incarnation in present.items() if peer not in start.incarnations}
    # No joiner can read the parts in flight that a checkpoint holds.
    return replace(start, joiners=joiners, is_interim=start.is_interim or bool(joiners))
