"""The value types that the layers of this package share."""

import math
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple

import msgspec
import numpy as np

Buffer = bytes | bytearray | memoryview

# A wait that takes longer than this logs a line.
LOG_AFTER_S = 5.0
# The maximum lengths of the lists in a lease.
MAX_WORKERS, MAX_STEPS = 1 << 16, 1 << 12
# The largest weight of a worker in a mean.
MAX_WEIGHT = 1e30
# The most worker numbers of a run that takes workers which were not planned.
MAX_SEATS = 256
# What `Lease.beat` grows by, in addition, if the worker has moved `MIN_TRANSFER_BYTES` since the previous renewal.
TRANSFER_BEAT, MIN_TRANSFER_BYTES = 1 << 32, 32 * 1024
# The bit of `Lease.beat` that is set while the worker is blocked.
BLOCKED_BEAT = 1 << 31
# The bit that is set while its weights are ruined.
RUINED_BEAT = 1 << 30
# A non-negative integer from another worker, validated on decoding.
Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Short = Annotated[str, msgspec.Meta(max_length=512)]
Incarnation = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]{1,64}\Z")]


class Slice(NamedTuple):
    """A half-open range of a vector's elements."""

    start: int
    stop: int

    @property
    def size(self) -> int:
        return self.stop - self.start


Work = Annotated[float, msgspec.Meta(ge=0, le=1e300)]


class Side(msgspec.Struct, frozen=True, omit_defaults=True):
    """With whom a worker trains, and on which model; see `peers.membership.sides`.

    Attributes:
        members: by worker, the incarnations that it waits for or is joining, and its own.
        history, work: the identity of its history, and the work in its model after `step`.
        pace, lead: its own work in a round, and that of all members in the next few rounds.
        bid: its work and lead when it met another side.
        is_young: whether the history has only just begun, without a checkpoint.
        may_replay: in the rendezvous, whether it may yet take the place of its predecessor.
        lost: the incarnations without which it has continued.
        silent: the workers whose node does not answer it.
        origin: names the rendezvous in which the side has begun; empty before the worker starts or joins.
    """

    members: dict[Count, Incarnation]
    history: Short = ""
    work: Work = 0.0
    step: Count = 0
    pace: Work = 1.0
    lead: Work = 0.0
    bid: Work | None = None
    is_young: bool = False
    may_replay: bool = False
    lost: dict[Count, Incarnation] = {}
    silent: tuple[Count, ...] = ()
    origin: Short = ""


class Lease(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A live worker's record, which expires when the worker stops renewing it.

    A reader rejects a lease with an unknown field, so a new one locks out every site that has not upgraded.

    Attributes:
        incarnation: one lifetime of a worker process.
        host, pid, birth: the process that wrote the lease; birth is its start time, which detects pid reuse.
        phase: waiting (for all peers), ready (has seen them), joining (a running group), training, leaving,
            hung (it was left out, and this lease is its last).
        step: the latest step that the worker has finished. In a rendezvous on a graph, the newest checkpoint that it
            has heard of.
        since: the step at which the worker started or joined its current training history.
        beat: changes with each renewal. If it has changed between two polls, the worker is alive. Its upper bits are
            `transfers`, `is_blocked` and `is_ruined`.
        seen: worker -> incarnation of the peers with which the worker started.
        term: the highest term in which the worker has followed a leader, or led; 0 in modes without a leader.
        heard: for each worker, the time of its latest known renewal, in seconds on its own clock. It may have been
            relayed by others; 0 if there is none.
        common: during the rendezvous, the checkpoint steps that all known workers have; 0 is a fresh start.
        helper: the peer whose state the worker asks for, while it is joining.
        side: None if the worker keeps no history.
    """

    worker: Count
    incarnation: Incarnation
    host: Short
    pid: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    birth: Short
    phase: Short = "waiting"
    step: Count = 0
    since: Count = 0
    beat: Count = 0
    seen: dict[Count, Incarnation] = {}
    term: Count = 0
    heard: Annotated[list[Count], msgspec.Meta(max_length=MAX_WORKERS)] = []
    common: Annotated[list[Count], msgspec.Meta(max_length=MAX_STEPS)] = []
    helper: Count | None = None
    side: Side | None = None

    @property
    def transfers(self) -> int:
        """The number of renewals before which the worker had read or written vectors. It grows during a transfer."""
        return self.beat // TRANSFER_BEAT

    @property
    def is_blocked(self) -> bool:
        """Whether the worker has waited for its peers for longer than its limit; see `peers.membership.hangs`."""
        return bool(self.beat & BLOCKED_BEAT)

    @property
    def is_ruined(self) -> bool:
        """Whether nobody may adopt the worker's weights; see `peers.vectors.divergence.Health`."""
        return bool(self.beat & RUINED_BEAT)

    @property
    def is_meeting(self) -> bool:
        """Whether the worker is still in the rendezvous."""
        return self.phase in ("waiting", "ready")

    @property
    def lacks_peers(self) -> bool:
        return self.phase == "waiting"

    @property
    def is_joining(self) -> bool:
        return self.phase == "joining"

    @property
    def is_training(self) -> bool:
        return self.phase == "training"

    @property
    def is_leaving(self) -> bool:
        return self.phase == "leaving"

    @property
    def is_hung(self) -> bool:
        return self.phase == "hung"


def decode_record[Record: msgspec.Struct](value: Buffer | None, kind: type[Record]) -> Record | None:
    """Decode a lease or another record that a peer has written; None if it is missing or invalid."""
    try:
        return None if value is None else msgspec.msgpack.decode(value, type=kind)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None


class MembershipView(NamedTuple):
    """A worker's view of the membership since its incarnation began.

    Attributes:
        live: the live peers, except the returning ones.
        lost: the peers that disappeared without a goodbye, and have not contributed since.
        has_finished: whether a peer has said goodbye after the last round of the run.
        returning: the peers that have joined or returned, and have not contributed yet.
    """

    live: tuple[int, ...]
    lost: tuple[int, ...]
    has_finished: bool
    returning: tuple[int, ...] = ()

    @property
    def is_isolated(self) -> bool:
        """Whether the worker is alone because peers were lost, not because they stopped or finished."""
        return bool(self.lost) and not self.live and not self.has_finished


class StreamEntry(NamedTuple):
    """One stream entry as read, still encoded, with its sender's number, incarnation and sequence number."""

    sender: int
    incarnation: str
    sequence: int
    is_contiguous: bool
    header: Buffer
    payload: Buffer
    is_direct: bool = False


class RoundQuery(NamedTuple):
    """A request for a round on a peer's board.

    Attributes:
        low, high: the latest complete round from `low` to `high` is returned; `high` None means no upper bound.
        board: the name of the board; empty for the board that every peer reads.
    """

    incarnation: str
    low: int
    high: int | None
    board: str = ""


class ChunkQuery(NamedTuple):
    """A request for one chunk, counted from 0, on a board of a peer's incarnation."""

    peer: int
    incarnation: str
    board: str
    chunk: int


class PostedRound(NamedTuple):
    """A complete round as read from a board, still encoded.

    Attributes:
        round: its number; above the requested range if the board has only later rounds.
        entries: in order; None for a round above the range.
    """

    round: int
    entries: list[StreamEntry] | None


class RoundEntry(NamedTuple):
    """One entry of a board's round, still encoded; None marks the end of the round."""

    round: int
    entry: StreamEntry | None


@dataclass(frozen=True)
class Cursor:
    """How far a peer's stream has been applied.

    Attributes:
        incarnation: the incarnation of the peer that published the entries.
        round: the newest round applied.
        sequence: the number of that round's last entry in the stream; 0 if unknown.
    """

    incarnation: str
    round: int
    sequence: int

    def to_plain(self) -> list[Any]:
        return [self.incarnation, self.round, self.sequence]

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Cursor:
        """The inverse of `to_plain`.

        Raises:
            ValueError, TypeError: `plain` is invalid.
        """
        incarnation, round, sequence = plain
        return cls(str(incarnation), int(round), int(sequence))


_NO_VALUES = np.empty(0, np.float32)


@dataclass(slots=True, eq=False)
class PeerMessage:
    """A peer's complete, decoded message. Exchange rules also use it for the local contribution, as peers decode it.

    Whoever holds the message owns its values. The assembler takes them from a buffer pool, and the exchange returns
    them after applying them.

    Attributes:
        kind, round: as in the message's header.
        incarnation: the sender's incarnation; empty for this worker's own message.
        slice: the piece of the vector that the values cover.
        values: float32 (slice.size,) for the kinds that carry a vector, else empty.
        fields: the dict of the kinds that carry a map, else empty.
        last_sequence: number of the message's last entry in its stream.
        extras: scalars sent with a vector.
        is_whole: whether the values are raw weights, although other messages carry differences.
        at_s: the monotonic arrival time, if it is recorded.
        norm: the norm that the update filter compares; NaN until it has been measured.
    """

    kind: str
    sender: int
    incarnation: str
    round: int
    slice: Slice = Slice(0, 0)
    values: np.ndarray = field(default_factory=lambda: _NO_VALUES)
    fields: dict[str, Any] = field(default_factory=dict)
    last_sequence: int = 0
    extras: dict[str, float] = field(default_factory=dict)
    is_whole: bool = False
    at_s: float = 0.0
    norm: float = math.nan

    def take_values(self) -> np.ndarray:
        """Return the values, and keep their memory alive no longer."""
        values, self.values = self.values, _NO_VALUES
        return values
