"""The life of a worker among its peers, for degan's workers and for `Averaging` alike.

    one incarnation (`Lifecycle`):  claim -> meet -> attach -> start or join -> rounds -> close
    all of them (`heal`):           after an error that a new incarnation survives, begin again

A pattern is the object that exchanges vectors, such as `Exchange` or `LeaderRounds`. The lease may begin before the
pattern exists. A failure in between is stored, and `check` raises it.

Invariants: a worker with ruined weights shows that in its lease, gives them to no joiner, and yields to any sound peer,
whatever their work. While no peer is sound, it continues.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

from peers import activity
from peers.bus.interface import Bus
from peers.errors import BusError, LeaseExpiredError, MessageError, PeersError, StalledError
from peers.membership.hangs import HangWatch
from peers.membership.lease import TAKEN_OVER, live_leases
from peers.membership.rendezvous import POLL_S, Policy, Rendezvous
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.options import Options
from peers.types import Lease
from peers.vectors.divergence import DivergenceWatch
from peers.wording import names

RUINED_WARNING = (
    "warning: this worker's weights are not finite, or have exploded; no peer will adopt them. Lower its learning "
    "rate, or check its data"
)


class HasRoster(Protocol):
    roster: Roster
    divergence: DivergenceWatch

    def close(self) -> None: ...


def can_heal(error: BaseException) -> bool:
    """Whether a new incarnation can continue, once this worker's own Redis answers."""
    return isinstance(error, LeaseExpiredError) or (isinstance(error, BusError) and error.code != TAKEN_OVER)


def heal[Result](
    attempt: Callable[[], Result],
    renew: Callable[[PeersError], None],
    may_heal: Callable[[PeersError], bool] = can_heal,
    retries: float = math.inf,
) -> Result:
    """Return the result of `attempt`. After each error that `may_heal`, call `renew` and try again."""
    while True:
        try:
            return attempt()
        except PeersError as error:
            if retries == 0 or not may_heal(error):
                raise
            retries -= 1
            renew(error)


class Lifecycle[Pattern: HasRoster]:
    """One incarnation. It closes its bus and its pattern. See `Rendezvous` for the arguments."""

    def __init__(self, bus: Bus, agreed: dict[str, Any], options: Options, log: Callable[[str], None], policy: Policy):
        self._bus, self._options, self._log = bus, options, log
        self.history = policy.history
        self.rendezvous = Rendezvous(bus, agreed, options, log, self._fail, policy)
        self.lease = self.rendezvous.lease
        self._may_be_joined = True
        self._pattern: Pattern | None = None
        self._failure: BaseException | None = None
        self._hang_watch: HangWatch | None = None
        self._helper = ""
        self._joiners: Mapping[int, str] = {}
        self._round = 0
        self._has_warned = self._is_closed = False
        # While this worker would yield for its ruined weights: the first beat that it has seen of each sound peer.
        self._sound_beats: dict[str, int] = {}

    # --- beginning ----------------------------------------------------------------------------

    def meet(self, checkpoints: list[int], followed: dict[int, tuple[str, int]] | None = None) -> Start:
        """Claim this worker's number, and wait for the peers. Arguments and errors as for `Rendezvous.meet`."""
        self.rendezvous.claim(checkpoints)
        history, identity = self.history, self.history.identity
        start = self._await_peers(checkpoints, followed or {})
        if identity not in ("", history.identity):
            history.incarnations = ()
        history.note_met([self._bus.incarnation, *start.incarnations.values(), *start.joiners.values()])
        self._joiners = start.joiners
        self._helper = "" if start.helper is None else start.incarnations[start.helper]
        self._round = max(start.step, start.furthest)
        if self._may_be_joined:
            self._hang_watch = HangWatch(self._bus, self.lease, self._options, self._log)
        # Another thread may have closed this incarnation during the rendezvous, when there was no watch to stop.
        if self._is_closed:
            self.stop_watching()
        return start

    def _await_peers(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start:
        """A subclass adds what must pass between the workers before they train."""
        return self.rendezvous.meet(checkpoints, followed)

    @property
    def pattern(self) -> Pattern:
        """The exchange with the peers."""
        assert self._pattern is not None, "begin comes first"
        return self._pattern

    @pattern.setter
    def pattern(self, pattern: Pattern) -> None:
        self._pattern = pattern

    def attach(self) -> None:
        """After `meet`, and before the pattern starts: let the peers' leases decide who yields."""
        roster = self.pattern.roster
        roster.on_leases = self._yield_if_ruined
        self.rendezvous.attach(roster)

        divergence = self.pattern.divergence
        divergence.health = self.history.health
        if roster.arbiter is not None:
            divergence.growth = self.history.growth.begin()

    def await_joiners(self, is_stopped: Callable[[], bool], serve: Callable[[], object] | None = None) -> bool:
        """Before the first round, wait until the peers with an older checkpoint have asked; False without any.

        Otherwise the run would advance without their data while they load, or even end.

        Args:
            serve: for a pattern whose rounds wait for no download. It is called until the joiners train.
        """
        if not self._joiners:
            return False
        roster = self.pattern.roster
        self._log(f"waiting for worker {names(sorted(self._joiners))} to join from an older state")
        deadline = time.monotonic() + self._options.timeout_s
        while True:
            roster.check()
            awaited = set(self._joiners)
            if serve is None:
                view = roster.company(self._round)
                awaited -= {*view.live, *view.returning}
            else:
                serve()
            is_coming = any(
                lease.incarnation == self._joiners[peer] and not lease.is_training
                for peer, lease in live_leases(self._bus, awaited).items()
            )
            if not is_coming or is_stopped() or time.monotonic() >= deadline:
                return True
            activity.current().note_waiting()
            time.sleep(POLL_S)

    @contextlib.contextmanager
    def joining(self) -> Iterator[None]:
        """Wrap the fetch of a peer's state. Raises LeaseExpiredError from its failure, to force a new rendezvous."""
        try:
            yield
        except (StalledError, BusError, MessageError) as error:
            self.check()
            if isinstance(error, MessageError):
                self.history.failed_helpers.add(self._helper)
            # Some peers may wait for this incarnation; only a new incarnation lets them continue.
            raise LeaseExpiredError(str(error)) from error

    # --- health and failures ------------------------------------------------------------------

    def inspect(self, magnitude: float) -> None:
        """Judge this worker's weights between two calls of `note_weights`; see `Health.inspect`."""
        self.history.health.inspect(magnitude)
        self.lease.show_health()

    def note_weights(self, round: int, magnitude: float, is_accepted: bool) -> None:
        """After a round; see `Health.end_round`."""
        self._round = round
        self.history.health.end_round(magnitude, is_accepted)
        self.lease.show_health()
        if self.history.health.needs_reset and not self._has_warned:
            self._has_warned = True
            self._log(RUINED_WARNING)

    def _yield_if_ruined(self, leases: Mapping[int, Lease | None]) -> None:
        health, roster = self.history.health, self.pattern.roster
        # No mean repairs a worker that is alone, or that `min_peers` has paused.
        is_stuck = health.is_ruined and (not roster.members() or roster.missing_peer_count(self._round + 1))
        if not (health.needs_reset or is_stuck) or self.lease.is_joining or roster.has_failed:
            self._sound_beats.clear()
            return

        # Only a renewal shows that a peer lives, and that it was not ruined at the same time.
        sound = [lease for lease in leases.values() if lease and lease.is_training and not lease.is_ruined]
        if any(self._sound_beats.setdefault(lease.incarnation, lease.beat) != lease.beat for lease in sound):
            roster.fail(self.history.growth.error(self._round + 1, {}))

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        if self._pattern is not None:
            self._pattern.roster.fail(error)

    def check(self) -> None:
        """Raise the failure of the heartbeat, if there was one."""
        if self._failure is not None:
            raise self._failure

    # --- end ----------------------------------------------------------------------------------

    def stop_watching(self) -> None:
        """From now on no peer needs this worker, so no work of it counts as a hang."""
        watch, self._hang_watch = self._hang_watch, None
        if watch is not None:
            watch.close()

    def close(self) -> None:
        """Release the pattern, the lease and the bus, once."""
        if self._is_closed:
            return
        self._is_closed = True
        with contextlib.closing(self._bus), contextlib.closing(self.rendezvous):
            self.stop_watching()
            if self._pattern is not None:
                self._pattern.close()
            with contextlib.suppress(PeersError):
                self.rendezvous.wait_for_peers_to_start()
