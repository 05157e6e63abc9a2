"""How a worker starts while its peers are already training: it replays, joins, or starts alone so that they join it."""

import math
import time
from collections.abc import Callable

from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.errors import AbsentError
from peers.membership.arrival import Arrival
from peers.membership.attendance import Attendance, incarnations_of
from peers.membership.lease import LeaseKeeper
from peers.membership.sides import History
from peers.membership.start import Start
from peers.membership.state import OwnEvent
from peers.types import Lease
from peers.wording import names


class Replay:
    """Takes the place of this worker's predecessor, which no peer has dropped yet."""

    def __init__(self, bus: Bus, attendance: Attendance, lease: LeaseKeeper, arrival: Arrival):
        self._bus, self._attendance, self._lease, self._arrival = bus, attendance, lease, arrival

    def attempt(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start | None:
        """Publish the replay in the lease; None unless all that the peers have sent since is still readable."""
        old = self._lease.replaced
        step = checkpoints[-1] if checkpoints else 0
        if old is None or not old.is_training or step < old.since:
            return None
        if not checkpoints:
            # Replay from step 0, if the original peers are still in the same incarnations.
            followed = {peer: (incarnation, 0) for peer, incarnation in old.seen.items()}

        peers, seen = self._attendance.expected.peers, incarnations_of(self._attendance.training)
        if not all(peer in seen and peer in followed and followed[peer][0] == seen[peer] for peer in peers):
            return None
        if not all(ask_all(lambda peer: self._bus.retains(peer, *followed[peer]), peers)):
            return None
        self._arrival.replay(seen, step)
        self._lease.move(OwnEvent.TRAINS, step=step, since=old.since, seen=seen)
        return Start("replay", step, seen)


class LateStart:
    """Chooses the peer whose state this worker adopts, unless its own model is the better one.

    Args:
        begin_alone: starts from the checkpoint of a step, without any peer.
    """

    def __init__(
        self,
        attendance: Attendance,
        lease: LeaseKeeper,
        arrival: Arrival,
        history: History,
        begin_alone: Callable[[int], Start],
        timeout_s: float,
        log: Callable[[str], None],
    ):
        self._attendance, self._lease, self._arrival, self._history = attendance, lease, arrival, history
        self._begin_alone, self._timeout_s, self._log = begin_alone, timeout_s, log
        # When to give up, while only peers with ruined weights are training.
        self._awaits_sound_until = math.inf

    def attempt(self, checkpoints: list[int]) -> Start | None:
        """If the others are training, decide how to start, and publish that in the lease; else None."""
        present, training = self._attendance.present, self._attendance.training
        if not training:
            return None
        if all(lease.is_ruined for lease in training.values()):
            return self._pass_over_ruined(checkpoints, sorted(training))
        self._awaits_sound_until = math.inf

        if (top := self._arrival.strongest(training)) is not None:
            if checkpoints and self._arrival.outranks(top):
                # A lease that was written before this worker came may lack the peer's latest work.
                is_current = self._attendance.is_renewed(present[top])
                return self._begin_alone(checkpoints[-1]) if is_current else None
            if (members := self._arrival.join(top)) is None:
                return None
            present = {peer: one for peer, one in present.items() if members.get(peer) == one.incarnation}
            training = {peer: one for peer, one in training.items() if peer in present}
        return self._join(present, training)

    def _join(self, present: dict[int, Lease], training: dict[int, Lease]) -> Start:
        failed = self._history.failed_helpers
        helper = min(
            training,
            key=lambda peer: (present[peer].is_ruined, present[peer].incarnation in failed, -present[peer].step, peer),
        )
        # A waiting worker that finds itself in `seen` would take this for a common start.
        self._lease.move(OwnEvent.ASKS, step=0, seen={})
        furthest = max(lease.step for lease in training.values())
        term = max(lease.term for lease in training.values())
        return Start("join", 0, incarnations_of(present), helper, furthest, term, self._attendance.peer_infos)

    def _pass_over_ruined(self, checkpoints: list[int], ruined: list[int]) -> Start | None:
        """Start alone from a checkpoint, so that the ruined peers join this worker. Raises AbsentError without one."""
        if not all(map(self._attendance.is_beating, self._attendance.present.values())):
            # A sound peer may not have shown yet that it lives.
            return None
        what = f"the training of worker {names(ruined)} has diverged"
        if checkpoints:
            self._log(f"{what}; continuing with this worker's own weights")
            return self._begin_alone(checkpoints[-1])

        self._awaits_sound_until = min(self._awaits_sound_until, time.monotonic() + self._timeout_s / 2)
        if time.monotonic() >= self._awaits_sound_until:
            raise AbsentError(f"{what}, and nobody else has weights to give; resume from an earlier checkpoint")
        return None
