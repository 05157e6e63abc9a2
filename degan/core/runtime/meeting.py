"""A worker's `Lifecycle`: its policy from the settings, and the sums and initial weights that precede training."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from degan.core.runtime import initial_model
from degan.core.runtime.connect import RELEASE, directory_of, fingerprint, node_addresses, release
from degan.core.runtime.context import Context
from degan.core.runtime.final_model import FinishWatch
from degan.core.runtime.first_weights import InitialWeights
from degan.core.runtime.run_values import open_keys, precedence
from degan.core.runtime.sums import SumOverSites
from degan.outgoing.fields import has_unchecked_range
from degan.settings.resuming import sole_leaders
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.runs.attendance import has_dynamic_membership
from degan.storage.runs.provenance import INITIAL, digested, undigested
from degan.training.learner.total import Summed
from peers.board import Wait
from peers.bus.interface import Bus
from peers.errors import BusError, StalledError
from peers.membership.comparison import INFERRED
from peers.membership.lease import live_leases
from peers.membership.lifecycle import HasRoster, Lifecycle
from peers.membership.rendezvous import POLL_S, Policy
from peers.membership.sides import History
from peers.membership.start import Start
from peers.options import Options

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


class Meeting[Pattern: HasRoster](Lifecycle[Pattern]):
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
        self._is_awaited, self._follows_all = is_awaited, follows_all
        self._first = (
            None if context.learner.starts_alike else InitialWeights(bus, context.learner, fingerprint(agreed))
        )
        # In these patterns a joiner gets a whole state at any step, so only its verdict needs the initial weights.
        has_join_states = may_replay or settings.mode.traits.all_reduces
        self._deletes_initial = has_join_states and 4 * context.learner.size > KEPT_INITIAL_BYTES
        self._workers = settings.max_workers
        self._pack_initial = context.pack_initial
        summed = context.learner.summed
        self._sum = None if summed is None or summed.term is None else sum_of(context, bus, agreed, summed)
        if has_unchecked_range(agreed):
            context.log(
                "data: warning: this worker scales its images by their own range, which with mode.noise it does not "
                "compare with its peers'; declare data.window, so that all scale alike"
            )
        finished = deployment.watch(bus, is_awaited)
        if (context.is_rejoining or context.is_resumed) and is_awaited and not has_dynamic_membership(settings):
            finished = FinishWatch(bus, settings, has_trained=True)

        def watch() -> Collection[int]:
            context.check_cancelled()
            return finished()

        if context.history is not None and isinstance(settings.mode, PartialExchange | Federated):
            context.history.trusts_work = settings.mode.reduce in ("mean", "sum")
        keeper = None
        if (directory := directory_of(settings, context.home)) is not None:
            from degan.core.runtime.newcomers import keeper_of

            keeper = keeper_of(directory, context.home, bus, settings.bus.lease_s, context.log)
        if INFERRED in context.peer_info:
            peer_info = (peer_info or {}) | {INFERRED: context.peer_info[INFERRED]}
        is_site = bool(settings.seats) or settings.security.study is not None
        policy = Policy(
            peer_info=peer_info,
            may_replay=may_replay,
            is_synchronous=slack == 0,
            places=node_addresses(settings),
            workers=None if follows_all else settings.workers,
            peers=near,
            watch=watch,
            changed=deployment.changed,
            absent=lambda: deployment.absent(bus, context.learner),
            failed=lambda: deployment.failed(bus),
            newcomers=keeper,
            also_agreed=undigested(agreed) | {RELEASE: release()},
            implied={RELEASE: "an earlier one"},
            history=context.history or History(),
            slack=None if is_site or context.history is None else slack,
            leaders=sole_leaders(settings),
            samples=context.samples if context.samples and context.outgoing.sends("digest") else None,
            open_keys=open_keys(settings, context.is_resumed),
            has_taken_values=context.has_taken_values,
            precedence=precedence(settings, context.is_resumed),
        )
        super().__init__(bus, digested(agreed), options, context.log, policy)
        self._may_be_joined = settings.max_workers > 1
        if context.is_rejoining:
            self.rendezvous.awaits_links_until += REJOIN_TIMEOUTS * options.timeout_s

    def meet(self, checkpoints: list[int], followed: dict[int, tuple[str, int]] | None = None) -> Start:
        if (model := self._pack_initial()) is not None:
            initial_model.offer(self._bus, model)
            del model
        return super().meet(checkpoints, followed)

    def _await_peers(self, checkpoints: list[int], followed: dict[int, tuple[str, int]]) -> Start:
        """Also raises as `SumOverSites.gather`."""
        if self._sum is not None:
            self._sum.offer(is_resumed=bool(checkpoints))
        start = super()._await_peers(checkpoints, followed)
        if self._sum is not None:
            self._sum.gather(start, self.lease.check)
        if self._first is not None and not step_to_load(start, checkpoints):
            with self.joining():
                self._sync_initial_weights(self._first, start)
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
                if all(self._bus.latest_sequence(peer, incarnation) for peer, incarnation in peers.items()):
                    self._bus.delete_board(INITIAL)
                    return
            except BusError:
                return

    def _known_others(self, start: Start) -> set[int]:
        return {*start.incarnations, *self.rendezvous.heard} - {self._bus.worker}

    def _fail(self, error: BaseException) -> None:
        if self._is_awaited:
            super()._fail(error)
        else:
            self._log(f"{error}; continuing, as no peer waits for this worker's steps")
