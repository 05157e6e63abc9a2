"""A worker's session, from rendezvous to shutdown: its lease, the failures of its threads, and cleanup.

A pattern is the object that exchanges vectors, such as `Exchange` or `LeaderRounds`. The lease begins before the
pattern exists, because the pattern needs the result of the rendezvous. A failure in between is stored, and raised as
soon as the pattern has started.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from degan.core.runtime.connect import directory_of, fingerprint, node_addresses
from degan.core.runtime.context import Context
from degan.core.runtime.final_model import FinishWatch
from degan.core.runtime.first_weights import InitialWeights
from degan.core.runtime.sums import SumOverSites
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.runs.attendance import has_dynamic_membership
from degan.storage.runs.outgoing_fields import has_unchecked_range
from degan.storage.runs.provenance import INITIAL, digested, undigested
from degan.training.total import Summed
from peers.board import Wait
from peers.bus.interface import Bus
from peers.errors import BusError, PeersError, StalledError
from peers.membership import lifecycle as healing
from peers.membership.hangs import HangWatch
from peers.membership.lease import LeaseKeeper, live_leases
from peers.membership.rendezvous import POLL_S, Rendezvous, Start
from peers.options import Options

if TYPE_CHECKING:
    from peers.all_reduce.exchange import ReducedExchange
    from peers.all_reduce.group import Group
    from peers.exchange.exchange import Exchange
    from peers.neighbours.neighbours import Neighbours
    from peers.rounds.rounds import LeaderRounds

Pattern = TypeVar("Pattern", bound="Exchange | Neighbours | LeaderRounds | Group | ReducedExchange")

# Smaller initial weights stay at the node, for a worker that starts again without its folder.
KEPT_INITIAL_BYTES = 2**26
# A worker that has lost its lease, such as a laptop that wakes, waits so many connect timeouts for its network.
REJOIN_TIMEOUTS = 10


def step_to_load(start: Start, checkpoints: list[int]) -> int:
    """The step of the checkpoint that the workers agree on, or a joiner's newest one; 0 for none."""
    if start.kind != "join":
        return start.step
    return checkpoints[-1] if checkpoints else 0


def peers_met(start: Start) -> str:
    """The peers, for the log: `worker 1, 2`."""
    return f"worker {', '.join(map(str, sorted(start.incarnations)))}" if start.incarnations else "no peer"


class Meeting(Generic[Pattern]):
    """The rendezvous of one worker, and the pattern that follows it.

    Args:
        bus: closed by `close`.
        agreed: the values on which all workers must agree.
        near: the workers that this one meets; None for all peers of the bus.
        follows_all: whether its peers are all other workers.
        may_replay: whether missed entries can be read again, so that a restart need not be a join.
        peer_info: metadata about this worker for its peers.
        is_awaited: whether peers wait for this worker's steps. If not, it continues after its lease has expired or its
            peers have finished.
        sum_of: creates this worker's side of a sum over all sites.
        slack: for workers that share one model and follow all others, their staleness bound. They keep a history,
            unless they are the sites of a study, which have agreed to what a lease shows.
    """

    def __init__(
        self,
        context: Context,
        bus: Bus,
        agreed: dict[str, Any],
        options: Options,
        *,
        near: Sequence[int] | None = None,
        follows_all: bool = False,
        may_replay: bool = False,
        peer_info: dict[str, Any] | None = None,
        is_awaited: bool = True,
        sum_of: Callable[[Context, Bus, dict[str, Any], Summed], SumOverSites] = SumOverSites,
        slack: int | None = None,
    ):
        assert context.deployment is not None, "assemble has chosen one"
        settings, deployment = context.settings, context.deployment
        follows_all = follows_all or settings.bus.max_workers is not None
        self._bus, self._log, self._is_awaited = bus, context.log, is_awaited
        self._options, self._follows_all = options, follows_all
        self._first = (
            None if context.learner.starts_alike else InitialWeights(bus, context.learner, fingerprint(agreed))
        )
        # In these patterns a joiner gets a whole state at any step, so only its verdict needs the initial weights.
        has_join_states = may_replay or settings.mode.traits.all_reduces
        self._deletes_initial = has_join_states and 4 * context.learner.size > KEPT_INITIAL_BYTES
        self._slack = slack or 0
        self._workers = settings.max_workers
        self._may_be_joined = settings.max_workers > 1
        self._pattern: Pattern | None = None
        self._failure: BaseException | None = None
        self._hang_watch: HangWatch | None = None
        summed = context.learner.summed
        self._sum = None if summed is None or summed.term is None else sum_of(context, bus, agreed, summed)
        if has_unchecked_range(agreed):
            self._log(
                "data: warning: this worker scales its images by their own range, which with mode.noise it does not "
                "compare with its peers'; declare data.window, so that all scale alike"
            )
        finished = deployment.watch(bus, is_awaited)
        if context.is_rejoining and is_awaited and not has_dynamic_membership(settings):
            finished = FinishWatch(bus, settings, is_rejoining=True)

        def watch() -> Collection[int]:
            context.check_cancelled()
            return finished()

        if context.history is not None and isinstance(settings.mode, PartialExchange | Federated):
            context.history.trusts_work = settings.mode.reduce in ("mean", "sum")
        keeper = None
        if (directory := directory_of(settings, context.home)) is not None:
            from degan.core.runtime.newcomers import keeper_of

            keeper = keeper_of(directory, context.home, bus, settings.bus.lease_s, context.log)
        self.rendezvous = Rendezvous(
            bus,
            digested(agreed),
            options,
            context.log,
            self._fail,
            peer_info=peer_info,
            may_replay=may_replay,
            places=node_addresses(settings),
            workers=None if follows_all else settings.workers,
            peers=near,
            watch=watch,
            changed=deployment.changed,
            absent=lambda: deployment.absent(bus, context.learner),
            failed=lambda: deployment.failed(bus),
            newcomers=keeper,
            also_agreed=undigested(agreed),
            history=None if slack is None or settings.seats else context.history,
        )
        if context.is_rejoining:
            self.rendezvous.awaits_links_until += REJOIN_TIMEOUTS * options.timeout_s

    @property
    def lease(self) -> LeaseKeeper:
        return self.rendezvous.lease

    def meet(self, checkpoints: list[int], followed: dict[int, tuple[str, int]] | None = None) -> Start:
        """Claim this worker's number, wait for the peers, and compute the sum over all sites that the network may need.

        Arguments and errors as for `Rendezvous.meet`; errors also as for `SumOverSites.gather`.
        """
        self.rendezvous.claim(checkpoints)
        if self._sum is not None:
            self._sum.offer(is_resumed=bool(checkpoints))
        start = self.rendezvous.meet(checkpoints, followed or {})
        if self._sum is not None:
            self._sum.gather(start, self.lease.check)
        if self._first is not None and not step_to_load(start, checkpoints):
            with self.joining():
                self._sync_initial_weights(self._first, start)
        if self._may_be_joined:
            self._hang_watch = HangWatch(self._bus, self.lease, self._options, self._log)
        return start

    def _sync_initial_weights(self, weights: InitialWeights, start: Start) -> None:
        """Fetch the common initial weights, or post them."""
        if not start.incarnations:
            if self._may_be_joined:
                weights.give()
            return

        if start.kind != "together":
            # A joiner needs them until a round has been merged, and for its lone model; a replay always needs them.
            if not weights.take(start.incarnations) and start.kind == "replay":
                raise StalledError("no peer has the initial weights of this worker's first incarnation")
            return

        is_lowest = self._bus.worker < min(start.incarnations if self._follows_all else self._known_others(start))
        if not is_lowest:
            weights.wait(start.incarnations, self._options.lease_s, self._options.stall_timeout_s, self.check)
        if is_lowest or not self._follows_all:
            weights.give(len(start.incarnations) if is_lowest else 1)
        if is_lowest and self._deletes_initial and 1 + len(start.incarnations) == self._workers:
            self._delete_initial_once_taken(start.incarnations)

    def _delete_initial_once_taken(self, peers: dict[int, str]) -> None:
        """Free this node of the initial weights. A peer publishes its first entry after it has taken them."""
        for _ in Wait(self._options.stall_timeout_s, POLL_S):
            self.check()
            if {peer: lease.incarnation for peer, lease in live_leases(self._bus, peers).items()} != peers:
                return
            try:
                if all(self._bus.newest(peer, incarnation) for peer, incarnation in peers.items()):
                    self._bus.clear(INITIAL)
                    return
            except BusError:
                return

    def _known_others(self, start: Start) -> set[int]:
        return {*start.incarnations, *self.rendezvous.heard} - {self._bus.worker}

    @property
    def pattern(self) -> Pattern:
        """The exchange with the peers."""
        assert self._pattern is not None, "begin comes first"
        return self._pattern

    @pattern.setter
    def pattern(self, pattern: Pattern) -> None:
        self._pattern = pattern

    def attach(self) -> None:
        """After `meet`, and before the pattern starts; see `Rendezvous.attach`."""
        self.rendezvous.attach(self.pattern.roster, self._slack)

    def _fail(self, error: BaseException) -> None:
        if not self._is_awaited:
            self._log(f"{error}; continuing, as no peer waits for this worker's steps")
            return
        self._failure = error
        if self._pattern is not None:
            self._pattern.roster.fail(error)

    def joining(self) -> contextlib.AbstractContextManager[None]:
        """See `peers.membership.lifecycle.joining`."""
        return healing.joining(self.check)

    def check(self) -> None:
        """Raise the failure of another thread, if there was one."""
        if self._failure is not None:
            raise self._failure

    def stop_watching(self) -> None:
        """From now on no peer needs this worker, so no work of it counts as a hang."""
        watch, self._hang_watch = self._hang_watch, None
        if watch is not None:
            watch.close()

    def close(self) -> None:
        """Release the pattern, the lease and the bus."""
        try:
            self.stop_watching()
            if self._pattern is not None:
                self._pattern.close()
            with contextlib.suppress(PeersError):
                self.rendezvous.wait_for_peers_to_start()
            self.rendezvous.close()
        finally:
            self._bus.close()
