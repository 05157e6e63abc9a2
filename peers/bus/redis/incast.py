"""Keeps many nodes that send to one reader from overflowing a thin link's queue (TCP incast).

Each connection would probe for the whole link. The losses waste the senders' links, and a loss at the end of a chunk
stops the whole round for a retransmission timeout. So each socket gets a receive buffer that holds only its share of
what the link delivers in two round trips, or a few segments. TCP then sends no more than that at a time, and all nodes
send at the same rate. A small buffer must be emptied at once, so whoever waits for one socket reads all of them.

Fast or long links, and the loopback interface, get no limit. Neither do systems other than Linux.

Source: Wu et al., "ICTCP: Incast Congestion Control for TCP in Data Center Networks", CoNEXT 2010 (the reader sets
the windows). Unlike there, the limit is fixed until the link's rate changes.
"""

from __future__ import annotations

import select
import socket
import ssl
import struct
import sys
import time
from collections import deque
from typing import NamedTuple

from peers.types import Buffer

# In bytes a second from each node. Faster connections need the kernel's large buffers, which fill while the reader
# computes.
MAX_RATE = 3_000_000
# Fewer segments in flight cannot repair a loss without a timeout.
MIN_SEGMENTS = 6
# A longer path is left to the kernel.
MAX_BUFFER_BYTES = 48 * 1024
# With less from each node, a transfer shows the latency and not the rate.
MIN_SAMPLE_BYTES = 64 * 1024
# The shares of the known rate outside of which it is outdated.
SLOWER, FASTER = 0.4, 1.5
MAX_LATE = 3
MAX_PAUSE = 64
# `tcpi_advmss` and `tcpi_min_rtt`, in microseconds, of Linux's `struct tcp_info`.
TCP_INFO = struct.Struct("84xI60xI")


class LinkRate:
    """The rate from which the limits follow. No I/O.

    A limit could itself slow the transfer down, for example behind other traffic's long queue. So several slow
    transfers in a row lift it, and the rate is measured again without. The pause doubles each time that the next limit
    is no better. A single slow transfer is no reason: a reader without a limit takes the links from those with one.

    Attributes:
        per_node: bytes a second from each node; None for no limit.
    """

    def __init__(self) -> None:
        self.per_node: float | None = None
        # In transfers.
        self._late = 0
        self._pause = self._next_pause = 1

    def is_late(self, size_bytes: int, nodes: int, took_s: float) -> bool:
        """Whether a transfer that has delivered at most so much is too slow for the limit."""
        return self.per_node is not None and size_bytes < SLOWER * self.per_node * nodes * took_s

    def note(self, size_bytes: int, nodes: int, took_s: float, is_limited: bool) -> None:
        """Record a whole transfer. On a fast link it had no limit, although the rate was known."""
        if nodes < 2 or size_bytes < nodes * MIN_SAMPLE_BYTES or took_s <= 0:
            return
        measured = size_bytes / nodes / took_s
        if not is_limited:
            self._pause = max(0, self._pause - 1)
            self.per_node = None if self._pause else measured
        elif self.is_late(size_bytes, nodes, took_s):
            self._late += 1
            if self._late == MAX_LATE:
                self.lift()
        elif self.per_node is not None:
            self._late, self._next_pause = 0, 1
            self.per_node = measured if measured > FASTER * self.per_node else self.per_node

    def lift(self) -> None:
        """Let the next transfers run without a limit."""
        self.per_node, self._late = None, 0
        self._pause, self._next_pause = self._next_pause, min(2 * self._next_pause, MAX_PAUSE)


class Path(NamedTuple):
    """Of a TCP connection: its shortest round trip, and the size of its segments."""

    round_trip_s: float
    segment_bytes: int


def buffer_bytes(rate: float, path: Path) -> int | None:
    """The receive buffer of a connection that delivers `rate` bytes a second; None for no limit."""
    # A reader with smaller buffers than the others falls behind. On short paths this gives all the same, whatever rate
    # each has measured.
    size = max(int(2 * rate * path.round_trip_s), MIN_SEGMENTS * path.segment_bytes)
    return size if rate <= MAX_RATE and size <= MAX_BUFFER_BYTES else None


def path_of(connected: socket.socket) -> Path | None:
    """A connection's path; None for a Unix socket, and where the system does not tell."""
    if sys.platform != "linux":
        return None
    try:
        segment_bytes, round_trip_us = TCP_INFO.unpack(
            connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
        )
    except (OSError, struct.error):
        return None
    return Path(round_trip_us / 1e6, segment_bytes) if segment_bytes and round_trip_us else None


class LimitedSocket:
    """A socket with a small receive buffer, for `resp.Connection`. Any thread may close it.

    Args:
        connected: plain or with TLS, and with a timeout.
        group: the sockets that are read while one of them is waited for. This one is in it until it is closed.
        max_backlog_bytes: it is not read further ahead.
    """

    def __init__(self, connected: socket.socket, size_bytes: int, group: set[LimitedSocket], max_backlog_bytes: int):
        self._socket, self._group, self._max_backlog_bytes = connected, group, max_backlog_bytes
        self._timeout_s = connected.gettimeout() or 1.0
        self._backlog: deque[memoryview] = deque()
        self._backlog_bytes = 0
        self._has_ended = False
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size_bytes)
        connected.setblocking(False)
        group.add(self)

    def sendall(self, request: Buffer) -> None:
        """Send a small request."""
        self._socket.sendall(request)

    def recv_into(self, view: memoryview) -> int:
        """As a blocking socket's. A connection that has failed ends after its last byte."""
        deadline = time.monotonic() + self._timeout_s
        while not self._backlog and not self._has_ended:
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError("no answer in time")
            self._read_group(left_s)

        filled = 0
        while self._backlog and filled < len(view):
            piece = self._backlog.popleft()
            size = min(len(piece), len(view) - filled)
            view[filled : filled + size] = piece[:size]
            filled += size
            if size < len(piece):
                self._backlog.appendleft(piece[size:])
        self._backlog_bytes -= filled
        return filled

    def _read_group(self, timeout_s: float) -> None:
        reading = {
            descriptor: one
            for one in list(self._group)
            if not one._has_ended
            and one._backlog_bytes < one._max_backlog_bytes
            and (descriptor := one._socket.fileno()) >= 0
        }
        poll = select.poll()
        for descriptor in reading:
            poll.register(descriptor, select.POLLIN)
        if not self._has_ended:
            for descriptor, _ in poll.poll(1000 * timeout_s):
                reading[descriptor]._read()

    def _read(self) -> None:
        """Add to the backlog. It asks for more than a TLS record, so nothing stays hidden from `poll`."""
        try:
            piece = self._socket.recv(MAX_BUFFER_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return
        except (OSError, ValueError):
            piece = b""
        if piece:
            self._backlog.append(memoryview(piece))
            self._backlog_bytes += len(piece)
        else:
            self._has_ended = True

    def shutdown(self, how: int) -> None:
        """Shut down without TLS's close_notify, which could block. That wakes a reading thread."""
        self._has_ended = True
        socket.socket.shutdown(self._socket, how)

    def close(self) -> None:
        self._group.discard(self)
        self._socket.close()
