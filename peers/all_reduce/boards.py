"""One operation's chunks on this worker's node. The sender thread writes them, while the operation reads its peers'."""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from peers.all_reduce.agreement import Operation
from peers.all_reduce.layout import ReduceLayout, Segment, board_of
from peers.bus.interface import Bus
from peers.types import Buffer
from peers.wire.encode import encode_chunk

# The most entries of one request. On another host's node each request costs a round trip.
MAX_BATCH_ENTRIES = 64


class Chunk(NamedTuple):
    """An encoded chunk: its number in the plan, its place, and the scalars for its header."""

    number: int
    segment: Segment
    payload: Buffer
    extras: dict[str, float]


class ChunkBoards:
    """The boards for the contributions and the means of one operation. One thread at a time may call the methods.

    Args:
        submit: queues a job for the sender thread.
    """

    def __init__(
        self, bus: Bus, layout: ReduceLayout, operation: Operation, submit: Callable[[Callable[[], None]], None]
    ):
        self.operation = operation
        self._bus, self._layout, self._submit = bus, layout, submit
        # By kind, for the boards that are in use.
        self._unwritten: dict[str, deque[Chunk]] = {}

    def post(self, kind: str, chunks: Iterable[Chunk], readers: int) -> None:
        """Queue chunks in ascending order. Those that wait for the sender thread are written together."""
        unwritten = self._unwritten.setdefault(kind, deque())
        unwritten.extend(chunks)
        self._submit(partial(self._write, kind, unwritten, readers))

    def clear(self) -> None:
        """Discard the queued chunks, and delete the written ones."""
        for kind in self._discard():
            self._submit(partial(self._bus.delete_board, board_of(kind, self.operation)))

    def abandon(self) -> None:
        """Like `clear`, for a worker whose sender thread is about to stop. Raises as `Bus.delete_board`."""
        for kind in self._discard():
            self._bus.delete_board(board_of(kind, self.operation))

    def _discard(self) -> list[str]:
        used, self._unwritten = self._unwritten, {}
        return list(used)

    def _write(self, kind: str, unwritten: deque[Chunk], readers: int) -> None:
        round = self.operation.round
        while unwritten and self._unwritten.get(kind) is unwritten:
            batch = [unwritten.popleft() for _ in range(min(len(unwritten), MAX_BATCH_ENTRIES))]
            entries = [
                (number, encode_chunk(self._layout, kind, round, chunk.span, chunk.codec, payload, extras), payload)
                for number, chunk, payload, extras in batch
            ]
            with self._bus.count_readers(readers):
                self._bus.put_chunks(round, entries, board_of(kind, self.operation))
