"""Counts the bytes that leave a worker's node.

A worker writes a message once, and each reader then downloads it from the worker's node. Readers cannot write to that
node, so the writer counts the message once for each peer that it is meant for, and at least once.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping

from peers.bus.interface import Bus
from peers.types import MIN_TRANSFER_BYTES, Buffer

# The field of a worker's state hash that has its `peers.membership.directory.Listing`.
LISTING_FIELD = "directory"


def state_bytes(fields: Mapping[str, Buffer]) -> int:
    """Listings are polled for ever, as leases are. If they counted as a transfer, no wait would time out."""
    return sum(len(value) for name, value in fields.items() if name != LISTING_FIELD)


def moved_bytes(bus: Bus) -> int:
    """A measure of all that a worker has read and written, which grows for as long as a transfer makes progress.

    A reply is counted when it is complete, which on a slow link may take longer than any timeout. So the time in
    which a slow one is arriving counts as a transfer too; a socket that receives nothing fails after a few seconds.
    """
    return bus.received_bytes + bus.written_bytes + int(bus.slow_read_s * 2 * MIN_TRANSFER_BYTES)


class _Readers(threading.local):
    count = 1


class Traffic:
    """The totals of one worker's headers and payloads. Thread-safe.

    Attributes:
        written_bytes: each message once.
        sent_bytes: each message once per reader.
    """

    def __init__(self) -> None:
        self.written_bytes = self.sent_bytes = 0
        self._readers = _Readers()
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def count_readers(self, readers: int) -> Iterator[None]:
        """Count what this thread writes in the block as read by so many peers."""
        before, self._readers.count = self._readers.count, max(1, readers)
        try:
            yield
        finally:
            self._readers.count = before

    def add(self, size_bytes: int) -> None:
        """Count a message, or a part of one."""
        with self._lock:
            self.written_bytes += size_bytes
            self.sent_bytes += size_bytes * self._readers.count
