"""The message layout that sender and receiver share, so that a receiver knows each size before it allocates.

A vector is sent in chunks of its codec's size. From the layout, a receiver computes the slice, number of chunks and
exact payload sizes that a header may announce. Everything else is rejected (`peers.wire.assembler`).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Protocol

from peers.codecs.base import Codec
from peers.types import Slice
from peers.wire.fields import MAX_FIELDS_BYTES
from peers.wire.kinds import Kinds

# The minimum payload size that reads are sized for. Most maps are far smaller than their limit.
MIN_PAYLOAD_BYTES = MAX_FIELDS_BYTES // 16


class Layout(Protocol):
    """The message layout that all workers of a run must share. Each pattern has an implementation."""

    @property
    def fingerprint(self) -> bytes:
        """An 8-byte hash of the vector layout and the settings that must agree."""

    @property
    def message_kinds(self) -> Kinds:
        """The kinds of messages of this run."""

    def allows(self, kind: str, round: int, whole: Slice) -> bool:
        """Whether a vector of this kind and round may cover that slice."""


class AtMost(int):
    """In `WholeVectors`: the limit of a vector whose size only its sender knows."""


def payload_sizes(size: int, codec: Codec) -> list[int]:
    """Return the payload size of each entry of a vector with `size` values."""
    return [codec.at(piece).encoded_bytes(piece.size) for piece in codec.pieces(Slice(0, size))]


@dataclass(frozen=True)
class WholeVectors:
    """A `Layout` in which each kind of vector is sent complete, with a fixed size and codec.

    Attributes:
        fingerprint: an 8-byte hash of the vector layout and the settings that must agree.
        kinds: the size and codec of each kind of vector.
        maps: the kinds of small maps that a mode uses in addition to `common_maps`.
        common_maps: the kinds of small maps that the communication pattern itself uses.
    """

    fingerprint: bytes
    kinds: Mapping[str, tuple[int, Codec]]
    maps: frozenset[str] = frozenset()

    common_maps: ClassVar[frozenset[str]] = frozenset()

    @cached_property
    def message_kinds(self) -> Kinds:
        return Kinds({kind: (codec,) for kind, (_, codec) in self.kinds.items()}, self.common_maps | self.maps)

    def allows(self, kind: str, round: int, whole: Slice) -> bool:
        """Whether a message of this kind may cover that slice."""
        if kind not in self.kinds:
            return False
        size = self.kinds[kind][0]
        return whole.start == 0 and (0 <= whole.stop <= size if isinstance(size, AtMost) else whole.stop == size)

    def entries(self, kind: str) -> int:
        return len(payload_sizes(*self.kinds[kind]))

    def payload_bytes(self, kind: str) -> int:
        """Return the payload size of one message of this kind."""
        return self._payloads[kind]

    @cached_property
    def _payloads(self) -> dict[str, int]:
        return {kind: sum(payload_sizes(size, codec)) for kind, (size, codec) in self.kinds.items()}

    def largest_payload_bytes(self) -> int:
        """The largest payload of any entry, for sizing reads."""
        return max([MIN_PAYLOAD_BYTES, *(max(payload_sizes(*kind)) for kind in self.kinds.values())])
