"""How a vector is split into chunks, who owns each, and the kinds of messages of an all-reduce.

| kind  | where              | meaning |
| ----- | ------------------ | ------- |
| term  | a board `terms`    | a chunk of the sender's contribution, for the chunk's owner |
| mean  | a board `means`    | a chunk that its owner has reduced, for everybody |
| vote  | outbox             | see `peers.all_reduce.agreement` |
| state | outbox             | the sender's model buffers (BatchNorm statistics), for an evaluation |
| want  | direct             | a request for the receiver's state |
| stop  | outbox             | a proposal that all workers stop after this step |

The chunks' bounds do not depend on who is alive. Their owners do: the workers of a view divide them by their shares.
"""

import heapq
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from peers.all_reduce.agreement import Operation
from peers.codecs.base import CHUNK_BYTES, Codec
from peers.codecs.registry import CODECS
from peers.session.mailbox import SESSION_MAPS
from peers.types import Slice
from peers.vectors.partition import balanced
from peers.wire.kinds import Kinds

# Workers compare it when they meet, so that two versions of the boards and votes never wait for each other.
PROTOCOL = "all-reduce 2"
TERM, MEAN = "term", "mean"
# The most operations that run at a time, and the most bytes of their contributions. Larger ones only compete for the
# link.
LANES, MAX_OVERLAP_BYTES = 4, 16 * 2**20
# Redis allocates in size classes. A payload of exactly 256 KiB would take 320 KiB.
MAX_PAYLOAD_BYTES = CHUNK_BYTES - 1024
# Bounds the decoded contributions that an owner holds at a time.
MAX_CHUNK_VALUES = 2**18
# Below this, a chunk's header and request cost more than its balance saves.
MIN_CHUNK_VALUES = 1024


def lane_of(operation: Operation) -> int:
    """Operations that run at the same time are in different lanes."""
    return (operation.round + operation.turn) % LANES


def board_of(kind: str, operation: Operation) -> str:
    return f"{kind}s.{lane_of(operation)}"


def overlap_bytes(payload_bytes: int, slack: int) -> int:
    """The most bytes of chunks on a worker's node, if each operation has at most `payload_bytes`."""
    return max(payload_bytes, min(min(slack, LANES) * payload_bytes, MAX_OVERLAP_BYTES))


class Segment(NamedTuple):
    """A span of a vector that is sent in one way. A chunk is a small segment.

    Attributes:
        is_statistic: whether it holds running statistics, which are sent as they are and replaced by their mean. A
            rounded or stale difference could make a variance negative.
    """

    span: Slice
    codec: Codec
    is_statistic: bool = False

    @property
    def place(self) -> slice:
        """Where it is in the whole vector."""
        return slice(self.span.start, self.span.stop)


class Plan:
    """The chunks of consecutive segments; the same at all workers.

    Args:
        seats: the number of workers that were planned.

    Attributes:
        span: the values that the chunks cover.
    """

    def __init__(self, segments: Iterable[Segment], seats: int):
        self.segments = tuple(segments)
        self.seats = seats
        self.span = Slice(self.segments[0].span.start, self.segments[-1].span.stop)
        self.chunks = tuple(
            segment._replace(span=span) for segment in self.segments for span in _split(segment, seats) if span.size
        )

    @cached_property
    def payload_bytes(self) -> int:
        """The largest size of one contribution, and of the result."""
        return sum(chunk.codec.encoded_bytes(chunk.span.size) for chunk in self.chunks)

    @cached_property
    def chunk_bytes(self) -> int:
        """The largest size of one chunk."""
        return max((chunk.codec.encoded_bytes(chunk.span.size) for chunk in self.chunks), default=0)

    @property
    def is_exact(self) -> bool:
        return all(segment.codec.is_exact for segment in self.segments)

    def exact(self) -> Plan:
        """The plan for the same values, without lossy codecs."""
        raw = CODECS["raw"]
        return Plan((one if one.codec.is_exact else one._replace(codec=raw) for one in self.segments), self.seats)

    def local(self, chunk: Segment) -> slice:
        """The place of a chunk in an array that holds `span`."""
        return slice(chunk.span.start - self.span.start, chunk.span.stop - self.span.start)

    def owners(self, shares: Mapping[int, float]) -> list[int]:
        """The owner of each chunk among these workers, in proportion to their shares; equally if all are 0.

        Chunk `c` stays with worker `c mod seats` as far as its share allows, and with it its residual.
        """
        shares = {worker: share for worker, share in shares.items() if share} or dict.fromkeys(shares, 1.0)
        turns = heapq.merge(*itertools.starmap(_turns, shares.items()))
        room = Counter(worker for _, worker in itertools.islice(turns, len(self.chunks)))
        homes: list[int | None] = []
        for chunk in range(len(self.chunks)):
            home = chunk % self.seats
            homes.append(home if room[home] > 0 else None)
            room[home] -= 1
        # Contributions are written in ascending order, so each owner's chunks are spread over the vector.
        spread = sorted((k / left, worker) for worker, left in room.items() for k in range(left))
        others = (worker for _, worker in spread)
        return [next(others) if home is None else home for home in homes]


def _turns(worker: int, share: float) -> Iterator[tuple[float, int]]:
    """When a worker is dealt its chunks, by the method of Sainte-Laguë."""
    return (((count + 0.5) / share, worker) for count in itertools.count())


def _split(segment: Segment, seats: int) -> list[Slice]:
    """Split a segment into equal chunks, the same number for each seat if it is large enough."""
    codec, size = segment.codec, segment.span.size
    most = min(codec.chunk_values, MAX_CHUNK_VALUES)
    while codec.encoded_bytes(most) > MAX_PAYLOAD_BYTES:
        most = most * MAX_PAYLOAD_BYTES // (codec.encoded_bytes(most) + 1)
    count = -(-size // (most * seats)) * seats
    return balanced(segment.span, max(1, min(count, size // MIN_CHUNK_VALUES), -(-size // most)))


@dataclass(frozen=True)
class ReduceLayout:
    """See `peers.wire.layout.Layout`. A chunk is checked against its `Plan`, and is never sent in an outbox.

    Attributes:
        fingerprint: an 8-byte hash of the vector layout and the settings that must agree.
        state_size: the number of values in a `state` message.
    """

    fingerprint: bytes
    state_size: int = 0

    @cached_property
    def message_kinds(self) -> Kinds:
        return Kinds({TERM: (), MEAN: (), "state": (CODECS["raw"],)}, SESSION_MAPS | {"vote", "want", "stop", "clock"})

    def allows(self, kind: str, round: int, whole: Slice) -> bool:
        return kind == "state" and whole == Slice(0, self.state_size)
