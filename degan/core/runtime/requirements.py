"""The resource requirements of one worker: bytes on its node's Redis and on the wire, computed from the settings.

Each runner computes them (`Runner.needs`) from the layout and limits of its training. The
worker prints them at its start, and the doctor compares them with a node's memory.
"""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from degan.errors import UsageError
from peers.bus.redis.board import MAX_ENTRIES
from peers.codecs.base import Codec
from peers.wire.layout import payload_sizes


@dataclass(frozen=True)
class Requirements:
    """Upper bounds on one worker's requirements, in bytes.

    Attributes:
        outbox_bytes: its streams and boards, when full.
        state_bytes: its state hash, from which a joiner reads.
        step_bytes: bytes that one peer reads from this worker in a step.
    """

    outbox_bytes: int = 0
    state_bytes: int = 0
    step_bytes: int = 0

    @property
    def redis_bytes(self) -> int:
        """The memory that its node's Redis must have."""
        return self.outbox_bytes + self.state_bytes

    def __str__(self) -> str:
        """The text for the log message at a worker's start."""
        outbox, state = self.outbox_bytes / 2**20, self.state_bytes / 2**20
        return f"at most {outbox:,.1f} MiB of streams and {state:,.1f} MiB of states on this node's Redis"


def entry_bytes(size: int, codec: Codec) -> int:
    """The mean payload of the entries of a vector of `size` values, rounded up."""
    sizes = payload_sizes(size, codec)
    return -(-sum(sizes) // len(sizes))


def check_board(vectors: Iterable[tuple[int, Codec]]) -> None:
    """Refuse vectors, each a size and a codec, that do not fit into one round of a board. Raises UsageError."""
    listed = list(vectors)
    # One more entry may hold metadata.
    entries = 1 + sum(len(payload_sizes(size, codec)) for size, codec in listed)
    if entries > MAX_ENTRIES:
        values = sum(size for size, _ in listed)
        raise UsageError(
            f"this mode sends {values:,} values in one message, and at most {values * MAX_ENTRIES // entries:,} fit; "
            "share fewer weights (freeze some, or use keep_local), or use mode.name: partial_exchange"
        )


def float_bytes(arrays: dict[str, np.ndarray] | dict[str, int]) -> int:
    """Bytes of float32 vectors by name, given as arrays or as numbers of values."""
    return 4 * sum(array if isinstance(array, int) else array.size for array in arrays.values())
