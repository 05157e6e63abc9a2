"""Zero-copy implementation of the Redis wire protocol (RESP2), for bulk data.

Sending gathers small headers and the caller's buffers in one system call. Receiving fills a large buffer, and replies
are views into it. A buffer is reused only when no view of it is left. Python tracks this itself: a bytearray with an
exported view cannot be resized.

Every size that a server announces is checked before memory is allocated for it.
"""

import contextlib
import select
import socket
import struct
from collections.abc import Callable, Iterable
from typing import Any

from peers.bus.busy import BusyTimer
from peers.bus.redis.diagnosis import printable
from peers.bus.redis.tls import TlsLink
from peers.types import Buffer

MAX_BULK_BYTES = 64 * 1024 * 1024
MAX_REPLY_BYTES = 4 * MAX_BULK_BYTES
MAX_ITEMS = 1 << 20
# The minimum memory overhead of an array item, which counts towards the size of a reply.
ITEM_OVERHEAD_BYTES = 64
MAX_DEPTH = 8
MAX_LINE_BYTES = 64 * 1024
# Linux accepts at most 1024 buffers in one call (IOV_MAX).
IOV_LIMIT = 1000
MAX_POOLED_BUFFERS = 8
MIN_WAITALL_BYTES = 8 * 1024
SEND_BUFFER_BYTES = 1024 * 1024

# An alias that the argument `socket` does not shadow.
_Socket = socket.socket


class ReplyError(Exception):
    """An error reply from the server. The text begins with the error code."""


class ProtocolError(ConnectionError):
    """The data is not valid RESP2, or announces an excessive size. The connection is unusable afterwards."""


def command(*arguments: Buffer) -> bytes:
    """Encode a command with small arguments as one byte string."""
    return b"*%d\r\n" % len(arguments) + encode_bulks(*arguments)


def encode_bulks(*arguments: Buffer) -> bytes:
    return b"".join([b"$%d\r\n%b\r\n" % (len(argument), bytes(argument)) for argument in arguments])


class ReplyParser:
    """Parses a stream of replies.

    Bulk strings are returned as memoryviews, which stay valid as long as a reference is held; arrays as lists, nil as
    None. An error reply, also a nested one, is returned as a `ReplyError`, not raised.

    Args:
        receive_into: blocks for data, writes it into the view, and returns the byte count, or 0 at EOF. Its second
            argument is the number of bytes needed: it may block for that many, but not for more.
        buffer_bytes: the default buffer size; a reply that needs more gets a larger buffer.
        busy: entered while a reply is arriving, from its first byte to its last.
    """

    def __init__(
        self, receive_into: Callable[[memoryview, int], int], buffer_bytes: int, busy: BusyTimer | None = None
    ):
        self._receive_into = receive_into
        self._buffer_bytes = buffer_bytes
        self._busy = busy or BusyTimer()
        self._buffers: list[bytearray] = []
        self._buffer = bytearray()
        self._view = memoryview(self._buffer)
        # The bytes from `_offset` to `_end` are received but not yet parsed.
        self._offset = self._end = 0
        self._left_bytes = 0

    def read(self) -> Any:
        """Read and return the next reply.

        Raises:
            ProtocolError, ConnectionError, OSError: nothing more can be read from this connection.
        """
        if self._offset == self._end:
            self._switch_buffer(self._buffer_bytes)
            self._fill(1)
        self._left_bytes = MAX_REPLY_BYTES
        with self._busy:
            return self._read_value(MAX_DEPTH)

    @property
    def has_unparsed_bytes(self) -> bool:
        return self._offset < self._end

    def expect(self, text: bytes) -> bool:
        """Consume `text` if exactly that comes next, and return whether it did. Raises the same errors as `read`."""
        while True:
            available = min(len(text), self._end - self._offset)
            if self._buffer[self._offset : self._offset + available] != text[:available]:
                return False
            if available == len(text):
                self._offset += available
                return True
            self._fill(available + 1)

    def _read_value(self, depth: int) -> Any:
        line = self._read_line()
        kind = line[:1]
        rest = line[1:]
        if kind == b"$":
            size = self._length(rest, MAX_BULK_BYTES)
            if size < 0:
                return None
            return self._read_bulk(size)
        if kind == b"*":
            size = self._length(rest, MAX_ITEMS)
            if not depth:
                raise ProtocolError(f"arrays are nested more than {MAX_DEPTH} levels deep")
            return None if size < 0 else self._read_array(size, depth)
        if kind == b":":
            return self._length(rest, 2**63)
        if kind == b"+":
            self._charge_bytes(len(rest))
            return rest
        if kind == b"-":
            self._charge_bytes(len(rest))
            return ReplyError(rest.decode(errors="replace"))
        raise ProtocolError(f"expected a RESP2 reply, got {printable(line, 32)}")

    def _read_array(self, size: int, depth: int) -> list[Any]:
        self._charge_bytes(ITEM_OVERHEAD_BYTES * size)
        return [self._read_value(depth - 1) for _ in range(size)]

    def _charge_bytes(self, size: int) -> None:
        """Charge `size` bytes to this reply. Raises ProtocolError if that exceeds its limit."""
        self._left_bytes -= size
        if self._left_bytes < 0:
            raise ProtocolError(f"a reply is larger than the limit of {MAX_REPLY_BYTES} bytes")

    def _read_bulk(self, size: int) -> memoryview:
        self._charge_bytes(size)
        if self._end - self._offset < size + 2:
            self._fill(size + 2)
        start = self._offset
        self._offset = start + size + 2
        if self._buffer[start + size : self._offset] != b"\r\n":
            raise ProtocolError("a bulk string does not end at its announced length")
        return self._view[start : start + size]

    def _length(self, text: bytes, limit: int) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ProtocolError(f"expected a number, got {printable(text, 32)}") from None
        if not -1 <= value <= limit:
            raise ProtocolError(f"expected a number from -1 to {limit}, got {value}")
        return value

    def _read_line(self) -> bytes:
        searched = 0
        while True:
            line_end = self._buffer.find(b"\r\n", self._offset + searched, self._end)
            if line_end >= 0:
                line = bytes(self._view[self._offset : line_end])
                self._offset = line_end + 2
                return line
            # The last byte may be the CR of a CRLF.
            count = self._end - self._offset
            searched = max(0, count - 1)
            if searched > MAX_LINE_BYTES:
                raise ProtocolError(f"a line is longer than the limit of {MAX_LINE_BYTES} bytes")
            if self._end == len(self._buffer):
                # Grow by a whole buffer; growing byte by byte would copy quadratically.
                self._switch_buffer(count + self._buffer_bytes)
            self._fill(count + 1)

    def _fill(self, size: int) -> None:
        """Block until `size` unparsed bytes are buffered."""
        while self._end - self._offset < size:
            if self._offset + size > len(self._buffer):
                self._switch_buffer(size)
            received = self._receive_into(self._view[self._end :], size - (self._end - self._offset))
            if not received:
                raise ConnectionError("the server has closed the connection")
            self._end += received

    def _switch_buffer(self, size: int) -> None:
        """Switch to a buffer of at least `size` bytes that has no views, and copy the unparsed bytes into it."""
        count = self._end - self._offset
        old = self._buffer
        self._view.release()
        fresh = self._acquire_buffer(size, old if count else None)
        fresh[:count] = old[self._offset : self._end]
        self._buffer = fresh
        self._view = memoryview(fresh)
        self._offset = 0
        self._end = count

    def _acquire_buffer(self, size: int, exclude: bytearray | None) -> bytearray:
        for buffer in self._buffers:
            if buffer is not exclude and len(buffer) >= size and _has_no_views(buffer):
                return buffer
        buffer = bytearray(max(size, self._buffer_bytes))
        self._buffers.append(buffer)
        del self._buffers[:-MAX_POOLED_BUFFERS]
        return buffer


def _has_no_views(buffer: bytearray) -> bool:
    try:
        last = buffer.pop()
    except BufferError:
        return False
    buffer.append(last)
    return True


def _use_kernel_timeout(connected: socket.socket) -> None:
    """Use SO_RCVTIMEO and SO_SNDTIMEO: Python's socket timeout polls before each call, and defeats MSG_WAITALL."""
    timeout_s = connected.gettimeout()
    if timeout_s:
        packed = struct.pack("@ll", int(timeout_s), int(timeout_s % 1 * 1e6))
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, packed)
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, packed)
        connected.settimeout(None)


def _enlarge_send_buffer(connected: socket.socket) -> None:
    """Enlarge the send buffer of a Unix socket. By default it holds less than one entry, so the sender would block."""
    if connected.family == socket.AF_UNIX:
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)


class _Receiver:
    """Tunes a socket, and receives from it.

    It is separate from `Connection`, because a reference cycle would keep the buffers of a dropped connection, which
    can be as large as a model, until the garbage collector runs.
    """

    def __init__(self, socket: socket.socket):
        self._socket = socket
        self._is_plain = type(socket) is _Socket
        if self._is_plain:
            self._timeout_ms = int(1000 * (socket.gettimeout() or 1))
            _use_kernel_timeout(socket)
            _enlarge_send_buffer(socket)
            self._poll = select.poll()
            self._poll.register(socket, select.POLLIN)

    def receive_into(self, view: memoryview, needed: int) -> int:
        try:
            if not self._is_plain or needed < MIN_WAITALL_BYTES:
                return self._socket.recv_into(view)
            received = self._receive_now(view)
            if received < needed:
                left = needed - received
                self._wait_for_bytes(left)
                received += self._socket.recv_into(view[received:], left, socket.MSG_WAITALL)
            return received
        except BlockingIOError:
            raise TimeoutError("no answer in time") from None

    def _receive_now(self, view: memoryview) -> int:
        """Read without blocking, and return the number of bytes read."""
        try:
            return self._socket.recv_into(view, len(view), socket.MSG_DONTWAIT)
        except BlockingIOError:
            return 0

    def _wait_for_bytes(self, size: int) -> None:
        """Sleep until `size` bytes have arrived or the timeout expires.

        On a slow link every packet would otherwise wake this thread, and take the CPU and the GIL from the training
        thread.
        """
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
        self._poll.poll(self._timeout_ms)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


class Connection:
    """A connected socket that speaks RESP2.

    Args:
        socket: connected, authenticated and with a timeout. Closed by `close`.
        buffer_bytes, busy: as in `ReplyParser`.
    """

    def __init__(self, socket: socket.socket, buffer_bytes: int, busy: BusyTimer | None = None):
        self._socket = socket
        self._replies = ReplyParser(_Receiver(socket).receive_into, buffer_bytes, busy)
        self.read, self.expect = self._replies.read, self._replies.expect

    def has_reply(self, timeout_s: float) -> bool:
        """Wait until a reply begins to arrive or the connection ends, and return whether it has."""
        is_buffered = self._replies.has_unparsed_bytes or (isinstance(self._socket, TlsLink) and self._socket.pending())
        if is_buffered or (descriptor := self._socket.fileno()) < 0:
            return True
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        return bool(poll.poll(1000 * timeout_s))

    def send_small(self, text: bytes) -> None:
        """Send a small command. Raises the same errors as `send`."""
        try:
            self._socket.sendall(text)
        except BlockingIOError:
            raise TimeoutError("sending timed out") from None

    def send(self, pieces: Iterable[Buffer]) -> None:
        """Send the buffers in order, without copying them.

        Raises:
            OSError: nothing more can be sent on this connection.
        """
        views = [memoryview(piece) for piece in pieces if len(piece)]
        first = 0
        while first < len(views):
            try:
                sent = self._socket.sendmsg(views[first : first + IOV_LIMIT])
            except BlockingIOError:
                raise TimeoutError("sending timed out") from None
            except NotImplementedError, AttributeError:
                # TLS copies every byte anyway, to encrypt it.
                self._socket.sendall(views[first])
                sent = len(views[first])
            while first < len(views) and sent >= len(views[first]):
                sent -= len(views[first])
                first += 1
            if sent:
                views[first] = views[first][sent:]

    def close(self) -> None:
        """Close the connection. A thread that is blocked on a reply gets an error."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
