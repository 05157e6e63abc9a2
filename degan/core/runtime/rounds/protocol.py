"""The interface between the rounds runner and the features that change a round, and its plain form.

`degan.assemble` selects a run's protocol. What decides which values leave a worker is abstract, so that no protocol
sends a plain answer by omission.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from degan.algorithms import Algorithm, OnRounds
from degan.core.runtime.carry import Carry
from degan.core.runtime.connect import SPEED_RATIO
from degan.core.runtime.context import Context
from degan.core.runtime.driver import Driver
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements, check_board, float_bytes
from degan.core.runtime.rounds import swaps
from degan.core.runtime.rounds.layout import (
    ASKED,
    EMA,
    KEPT_ROUNDS,
    KEPT_STATES,
    MODEL,
    MOMENTS,
    RESULT,
    Kinds,
    answer_codec,
    leader_outbox_bytes,
    state_kinds,
)
from degan.core.runtime.rounds.leader import Leader
from degan.core.runtime.rounds.member import Member, RoundParts
from degan.core.runtime.rounds.recovery import GIVEN
from degan.core.runtime.rounds.shared_vectors import SharedVectors
from degan.core.runtime.sums import SumOverSites
from degan.errors import UsageError
from degan.settings.resuming import leaders_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.training.learner.codecs import build_codec, codec_for
from degan.training.learner.protocol import Learner
from degan.training.learner.total import Summed
from degan.training.optim import names
from peers.bus.interface import Bus
from peers.codecs.base import Codec
from peers.rounds.layout import RoundLayout


class Side(NamedTuple):
    """One worker's side of a protocol.

    Attributes:
        peer_info: what the protocol adds to this worker's rendezvous message.
        sum_of: see `degan.core.runtime.meeting.Meeting`.
    """

    peer_info: dict[str, Any]
    sum_of: Callable[[Context, Bus, dict[str, Any], Summed], SumOverSites]
    vectors: type[SharedVectors]
    roles: Callable[[RoundParts], tuple[Member, Leader]]


class RoundProtocol(Program, ABC):
    """An `OnRounds` algorithm, and how its answers reach the leader.

    Attributes:
        answer_kind: the message kind of an answer; a run has only one.
        control_kinds: the kinds of the protocol's messages without vectors.
        follows_all: whether each worker must follow all others.
        awaits_restarts: whether a round without a deadline, and with fewer answers than `bus.min_peers`, waits for
            members that resume. Otherwise the other workers' passes, which may have taken hours, would be lost.
        work: what a worker does per round, for the log; empty if it trains.
    """

    answer_kind: str
    control_kinds: tuple[str, ...]
    follows_all: bool
    awaits_restarts = False
    work = ""

    @abstractmethod
    def answer_layout(self, learner: Learner, rehearsal: Rehearsal) -> tuple[int, Codec]:
        """The size and codec of an answer."""

    @abstractmethod
    def side(self, context: Context) -> Side:
        """Create a worker's side, before the rendezvous. Raises UsageError."""

    def norm_gate(self) -> float:
        """`bus.norm_gate`, widened for FedAvg or weights by work with `local_time_s`."""
        mode = self.settings.mode
        is_timed_fedavg = (
            isinstance(mode, Federated)
            and mode.local_time_s
            and (mode.algorithm in ("Federated", "FedAvg") or mode.weighting == "work")
        )
        return self.settings.bus.norm_gate * (SPEED_RATIO if is_timed_fedavg else 1)

    def has_quorum(self, live: Collection[int], shared: SharedVectors) -> bool:
        """Whether the algorithm can take its next round with these workers."""
        return True

    def begin(self, bus: Bus) -> None:
        """Called before the rendezvous. Raises UsageError, PeersError."""

    def record(self, shared: SharedVectors) -> None:
        """Write down what the shared vectors say about the run; called while a worker waits for peers."""

    def finish(self, driver: Driver, shared: SharedVectors) -> None:
        """Called after the last round. Raises UsageError: the model is not complete."""

    # --- what follows from the above ----------------------------------------------------------

    def swapped_network(self, learner: Learner) -> str:
        """The name of the network that the workers pass on to each other; "" if there is none, or it is kept local."""
        name = self._configured_swap()
        return "" if name in learner.local_networks else name

    def _configured_swap(self) -> str:
        mode = self.settings.mode
        if isinstance(mode, MultiDiscriminator) and mode.own_classes:
            return ""
        return self.algorithm.swapped if issubclass(self.algorithm, OnRounds) else ""

    def message_kinds(self, learner: Learner, rehearsal: Rehearsal) -> Kinds:
        """The size and codec of each message kind. Raises UsageError: `swapped` is not the name of a network."""
        mode = as_round_settings(self.settings.mode)
        swapped = self.swapped_network(learner)
        kinds = {self.answer_kind: self.answer_layout(learner, rehearsal)}
        if rehearsal.asked is None:
            kinds[GIVEN] = sum(rehearsal.given.values()), codec_for(build_codec("raw"), rehearsal.given)
        if swapped and not names.network_vectors(learner.sizes, swapped):
            known = ", ".join(dict.fromkeys(map(names.network_of, learner.sizes)))
            raise UsageError(f"{mode.algorithm}.swapped: there is no network {swapped!r}; this run has {known}")
        if swapped:
            kinds[swaps.SWAP] = swaps.size(learner, self.settings, swapped), build_codec("raw")
        return kinds

    def followed_peers(self, worker: int) -> tuple[int, ...]:
        """The workers that a worker follows: all others if it may lead or they swap, else the potential leaders."""
        leaders = leaders_of(self.settings)
        # Any two workers may swap.
        follows_all = worker in leaders or bool(self._configured_swap()) or self.follows_all
        others = (peer for peer in range(self.settings.workers) if peer != worker)
        return tuple(peer for peer in others if follows_all or peer in leaders)

    def requirements(self, learner: Learner, rehearsal: Rehearsal) -> Requirements:
        """What a worker needs: its answers for each leader, networks for each peer, and as a leader its boards."""
        settings = self.settings
        kinds = self.message_kinds(learner, rehearsal)
        layout = RoundLayout(bytes(8), kinds, states=state_kinds(settings, learner, rehearsal))
        for board in ((MODEL, EMA), (MOMENTS,), (ASKED,)):
            check_board(layout.states[name] for name in board if name in layout.states)
        sizes = {name: layout.board_layout.payload_bytes(name) for name in layout.states}
        streams: list[tuple[str, ...]] = [(self.answer_kind,)] * min(
            len(leaders_of(settings)), settings.max_workers - 1, settings.workers
        )
        if swaps.SWAP in kinds:
            streams = [(RESULT, swaps.SWAP)] * (settings.workers - 1)
        round_bytes = sizes.pop(ASKED, sizes[MODEL])
        states = KEPT_ROUNDS["round_end"] + (KEPT_STATES if rehearsal.asked else 0)
        boards_bytes = KEPT_ROUNDS["round_start"] * round_bytes + states * sum(sizes.values())
        return Requirements(
            outbox_bytes=leader_outbox_bytes(layout, streams) + boards_bytes,
            state_bytes=float_bytes(Carry(settings, learner).sizes),
            step_bytes=round_bytes,
        )


class PlainProtocol(RoundProtocol):
    """Each member sends its answer as it is."""

    answer_kind = RESULT
    control_kinds = ()
    follows_all = False

    def __init__(self, settings: Experiment, algorithm: type[Algorithm], awaits_restarts: bool):
        super().__init__(settings, algorithm)
        self.awaits_restarts = awaits_restarts

    def answer_layout(self, learner: Learner, rehearsal: Rehearsal) -> tuple[int, Codec]:
        return sum(rehearsal.answer.values()), answer_codec(self.settings, learner, rehearsal)

    def side(self, context: Context) -> Side:
        return Side({}, SumOverSites, SharedVectors, self._roles)

    def _roles(self, parts: RoundParts) -> tuple[Member, Leader]:
        member = Member(parts)
        return member, Leader(parts, member)
