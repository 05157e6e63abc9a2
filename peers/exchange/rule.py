"""The base of an exchange rule, which decides what a round sends and how received values are applied.

The two rules are `gradients` and `parameters`. A rule works with vectors, slices and codecs; it uses no bus and starts
no thread. The sender thread calls `encode`, the readers `prepare`, and the main thread all other methods.

Each array has one owner (`Owner`). An outgoing vector names the owner that gets its array back after publishing.
"""

import enum
import threading
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from peers.exchange import in_flight
from peers.exchange.layout import ExchangeLayout
from peers.rules.remote import Remote
from peers.types import Buffer, PeerMessage, Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from peers.vectors.update_filter import UpdateFilter

State = dict[str, np.ndarray]


class Owner(enum.Enum):
    """The owner of an outgoing array, which determines what happens to it after publishing."""

    # The array goes back to the buffer pool.
    POOL = "pool"
    # The rule still reads the array, and releases it when the round has been applied.
    RULE = "rule"
    # The array belongs to the caller, who may not change it until the round has been published.
    CALLER = "caller"


@dataclass(frozen=True)
class OutgoingPart:
    """The part that a round sends: a slice and its values, float32 (part.size,).

    Attributes:
        is_whole: whether the values are raw weights, although other rounds send differences.
        complete: waits for the copy from a `Remote`. `values` and `extras` are valid only after `encode` has called it.
    """

    round: int
    part: Slice
    values: np.ndarray
    extras: dict[str, float]
    is_whole: bool = False
    owner: Owner = Owner.POOL
    complete: Callable[[], object] = lambda: None


class PublishedRounds:
    """This worker's encoded but not yet applied rounds, as the others decode them.

    Thread-safe: the sender thread adds, the main thread takes.

    Args:
        backlog: how many rounds are remembered at most.
    """

    def __init__(self, backlog: int | None = None):
        self._lock = threading.Lock()
        self._published: dict[int, PeerMessage] = {}
        self._decoders: dict[int, Callable[[], np.ndarray]] = {}
        self._backlog = backlog
        self.newest = 0

    def begin(self, round: int) -> None:
        """Start or resume training after this round."""
        with self._lock:
            self._published.clear()
            self._decoders.clear()
            self.newest = round

    def add(self, published: PeerMessage, decode: Callable[[], np.ndarray] | None = None) -> None:
        """Remember a round. With `decode` the message has no values, and `take` and `state` decode them."""
        with self._lock:
            if decode is not None:
                self._decoders[published.round] = decode
            self._published[published.round] = published
            self.newest = published.round
            if self._backlog is not None:
                self._published.pop(published.round - self._backlog, None)

    def get(self, round: int) -> PeerMessage | None:
        with self._lock:
            return self._published.get(round)

    def of(self, part: Slice) -> list[PeerMessage]:
        """Return the rounds of a part, oldest first."""
        with self._lock:
            found = [(one, self._decoders.get(round)) for round, one in self._published.items() if one.slice == part]
        return [_decoded(message, decode) for message, decode in found]

    def due(self, through: int) -> list[int]:
        """Return the numbers of the rounds up to `through`."""
        with self._lock:
            return [round for round in self._published if round <= through]

    def take(self, through: int) -> dict[int, PeerMessage]:
        """Remove and return the rounds up to `through`."""
        due = self.due(through)
        with self._lock:
            taken = [(self._published.pop(round), self._decoders.pop(round, None)) for round in due]
        return {message.round: _decoded(message, decode) for message, decode in taken}

    def state(self) -> tuple[State, dict[str, Any]]:
        """Return the stored rounds, for a checkpoint."""
        with self._lock:
            messages = (_decoded(message, self._decoders.get(round)) for round, message in self._published.items())
            arrays, fields = in_flight.to_state("outgoing", messages)
        return arrays, {"outgoing": fields}

    def load_state(self, arrays: State, values: dict[str, Any]) -> None:
        """The inverse of `state`. Call it after `begin`."""
        with self._lock:
            self._published = {one.round: one for one in in_flight.from_state("outgoing", arrays, values["outgoing"])}


def _decoded(message: PeerMessage, decode: Callable[[], np.ndarray] | None) -> PeerMessage:
    return message if decode is None else replace(message, values=decode())


class ExchangeRule(ABC):
    """One exchange rule.

    Args:
        worker: this worker's number. Sums are in worker order, so that all workers get the same result.
        lag: the staleness bound in rounds; None for unbounded.

    Attributes:
        counts: the contributions that could not be applied normally, by reason.
        screen: the update filter, which shares `counts`.
        pending: for `own: lookahead`; else None.
    """

    pending: np.ndarray | None = None
    _outgoing: PublishedRounds

    def __init__(self, worker: int, layout: ExchangeLayout, lag: int | None, buffers: BufferPool, screen: UpdateFilter):
        self._worker = worker
        self._layout = layout
        self._lag = lag
        self._buffers = buffers
        self._schedule = layout.schedule
        self._newest = self._applied = 0
        self.screen = screen
        self.counts: Counter[str] = screen.counts

    def begin(self, round: int) -> None:
        """Start or resume training after this round."""
        self._newest = self._applied = round
        self._outgoing.begin(round)

    @abstractmethod
    def offer(self, round: int, part: Slice, values: np.ndarray | Remote) -> OutgoingPart:
        """Copy out the values that a round sends; `values` is float32 (size,)."""

    @abstractmethod
    def encode(self, leaving: OutgoingPart, extras: dict[str, float]) -> Iterable[tuple[bytes, Buffer]]:
        """Encode an outgoing part. Called on the sender thread, in round order.

        Args:
            extras: the exchange's own scalars for the message header.
        """

    @abstractmethod
    def prepare(self, received: PeerMessage) -> None:
        """Called on a reader thread when a part arrives. May begin its sum, or store its values in a smaller form."""

    @abstractmethod
    def through(self, round: int, is_synchronous: bool) -> int:
        """Return the last round to apply during `round`."""

    def is_ready(self, through: int) -> bool:
        """Whether this worker's own rounds are encoded far enough to apply up to `through`."""
        return self._outgoing.newest >= min(through, self._newest)

    @abstractmethod
    def collect[Vector: np.ndarray | Remote](
        self, through: int, values: Vector, items: list[PeerMessage], sharers: int
    ) -> Vector:
        """Apply the received contributions.

        Args:
            through: the newest round to apply; see the method `through`.
            values: float32 (size,); changed in place.
            items: the peers' contributions, in worker and round order. The rule may modify them.
            sharers: how many peers count in a mean.

        Returns:
            `values`.
        """

    def reschedule(self, schedule: Schedule) -> None:
        """Switch to a new schedule of parts."""
        self.screen.reschedule(schedule)
        self._schedule = schedule

    @abstractmethod
    def begin_flush(self) -> int:
        """Start the flush after the last step, and return how many more rounds it must publish."""

    def has_flush_result(self) -> bool:
        """Whether the caller must use the values that `collect` returned for the flush."""
        return True

    @abstractmethod
    def state(self) -> tuple[State, dict[str, Any]]:
        """Return the vectors, which may be the rule's own, and the metadata for a checkpoint."""

    @abstractmethod
    def load_state(self, arrays: State, values: dict[str, Any]) -> None: ...

    def in_flight(self) -> tuple[State, dict[str, Any]]:
        """Return the state of this worker's unapplied rounds, for a checkpoint under a staleness bound."""
        arrays, values = self._outgoing.state()
        return arrays, values | {"applied": self._applied}

    def load_in_flight(self, arrays: State, values: dict[str, Any]) -> None:
        """The inverse of `in_flight`. Call it after `begin`."""
        self._outgoing.load_state(arrays, values)
        self._applied = values["applied"]

    def drop_in_flight(self) -> None:  # noqa: B027
        """After `load_state`, in place of `load_in_flight`."""

    def shared_sizes(self) -> dict[str, int]:
        """Return the sizes of the vectors that a joining worker adopts, by name."""
        return self.screen.sizes(self._schedule, self._layout.parts)

    @abstractmethod
    def shared(self) -> tuple[State, dict[str, Any]]:
        """Return the state for a joining worker: copies of the vectors of `shared_sizes`, and metadata."""

    def applied(self, round: int) -> int:
        """Return the last applied round, once `round` has been collected."""
        return round if self._lag is None else max(self._applied, round - self._lag)

    @abstractmethod
    def load_shared(self, arrays: State, values: dict[str, Any], helper: int, round: int, applied: int) -> None:
        """Adopt the state that the helper had after `round`, with contributions applied up to round `applied`.

        Raises:
            KeyError, TypeError, ValueError: the state is invalid.
        """

    def adopt_shared(self, values: np.ndarray | Remote) -> None:  # noqa: B027
        """After `load_shared`: remove from the helper's weights the steps that it will still deliver."""
