"""How a vector is split into chunks, who owns each, and the kinds of messages of an all-reduce.

| kind  | where              | meaning |
| ----- | ------------------ | ------- |
| term  | the board `terms`  | a chunk of the sender's contribution, for the chunk's owner |
| mean  | the board `means`  | a chunk that its owner has reduced, for everybody |
| vote  | outbox             | see `peers.all_reduce.agreement` |
| state | outbox             | the sender's model buffers (BatchNorm statistics), for an evaluation |
| want  | direct             | a request for the receiver's state |
| stop  | outbox             | a proposal that all workers stop after this step |

Chunks are dealt to the seats in turn, and their bounds do not depend on who is alive. So when a worker is lost, the
terms of its chunks are on the others' boards already, and all survivors share its work.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from peers.codecs.base import CHUNK_BYTES, Codec
from peers.codecs.registry import CODECS
from peers.session.mailbox import SESSION_MAPS
from peers.types import Slice
from peers.vectors.partition import balanced
from peers.wire.kinds import Kinds

TERM, MEAN = "term", "mean"
TERMS_BOARD, MEANS_BOARD = "terms", "means"
# Redis allocates in size classes. A payload of exactly 256 KiB would take 320 KiB.
MAX_PAYLOAD_BYTES = CHUNK_BYTES - 1024
# Bounds the decoded terms that an owner holds at a time.
MAX_CHUNK_VALUES = 2**18
# Below this, a chunk's header and request cost more than its balance saves.
MIN_CHUNK_VALUES = 1024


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
        seats: the number of workers that the run has room for.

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
        """The largest size of one term, and of the result."""
        return sum(chunk.codec.encoded_bytes(chunk.span.size) for chunk in self.chunks)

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

    def home(self, chunk: int) -> int:
        """The worker that owns a chunk whenever it contributes."""
        return chunk % self.seats

    def owners(self, view: Sequence[int]) -> list[int]:
        """The owner of each chunk among these workers, which are in ascending order."""
        members = set(view)
        return [
            self.home(chunk) if self.home(chunk) in members else view[chunk // self.seats % len(view)]
            for chunk in range(len(self.chunks))
        ]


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
    """See `peers.wire.layout.Layout`. A chunk is checked against its `Plan`, and never travels in an outbox.

    Attributes:
        fingerprint: an 8-byte hash of the vector layout and the settings that must agree.
        state_size: the number of values in a `state` message.
    """

    fingerprint: bytes
    state_size: int = 0

    @cached_property
    def message_kinds(self) -> Kinds:
        return Kinds({TERM: (), MEAN: (), "state": (CODECS["raw"],)}, SESSION_MAPS | {"vote", "want", "stop"})

    def allows(self, kind: str, round: int, whole: Slice) -> bool:
        return kind == "state" and whole == Slice(0, self.state_size)
