"""The audit log of a worker's messages, `wN/sent.jsonl`: one line per day, message kind, receiver and incarnation.

A line has the number of messages, their bytes, and SHA-256 over their payloads in order, before encryption. It is
written before the message is sent, so the log is complete even after a crash.

Each line has a fixed length and is updated in place. So a message costs one small write, and the file grows by a few
lines a day, however many messages there are. A writer touches only its own lines, so writers may share a file.
"""

import datetime
import errno
import hashlib
import json
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

# The mutable end of a line. JSON allows the padding before the numbers.
TOTALS_FORMAT = b', "messages": %12d, "bytes": %18d, "sha256": "%b"}\n'


class AuditLine:
    """The running totals for one day, message kind and receiver.

    Attributes:
        head: the part of the line that stays the same.
        offset: the position of the totals in the file; None if the line is not in the file yet.
    """

    def __init__(self, fields: Mapping[str, Any]):
        self.head = json.dumps(fields).encode().removesuffix(b"}")
        self.offset: int | None = None
        self.messages = self.bytes = 0
        self.digest = hashlib.sha256()

    def sums(self) -> bytes:
        return TOTALS_FORMAT % (self.messages, self.bytes, self.digest.hexdigest().encode())


class AuditLog:
    """Writes one writer's lines of the audit log. Thread-safe.

    Args:
        path: the file; it is created with the first line.
        today: returns the local date.
    """

    def __init__(self, path: Path, incarnation: str, today: Callable[[], datetime.date] = datetime.date.today):
        self.path = path
        self._incarnation = incarnation
        self._today = today
        self._lock = threading.Lock()
        self._day = today()
        self._lines: dict[tuple[str, str], AuditLine] = {}
        self._handle: int | None = None
        # The file that has our lines, and its size after the last of them.
        self._inode = -1
        self._size = 0

    def note(
        self, kind: str, receiver: str, what: str, payload: bytes | bytearray | memoryview, header_bytes: int = 0
    ) -> None:
        """Record a message that is about to be sent.

        Args:
            what: a description of this message kind, for the user.

        Raises:
            OSError: the message is not recorded, and must not be sent.
        """
        with self._lock:
            if (day := self._today()) != self._day:
                self._day = day
                self._lines = {}
            line = self._lines.get((kind, receiver))
            if line is None:
                fields = {"day": day.isoformat(), "kind": kind, "to": receiver, "incarnation": self._incarnation}
                line = AuditLine(fields | {"what": what})
            fd = self._open()

            before = line.messages, line.bytes, line.digest.copy()
            line.messages += 1
            line.bytes += header_bytes + memoryview(payload).nbytes
            line.digest.update(payload)
            try:
                self._write(fd, line)
            except OSError:
                line.messages, line.bytes, line.digest = before
                raise
            self._lines[kind, receiver] = line

    def _open(self) -> int:
        """Return the file descriptor. If the file was deleted, replaced or truncated, rewrite today's lines."""
        try:
            status = os.stat(self.path)
            is_same = status.st_ino == self._inode and status.st_size >= self._size
        except FileNotFoundError:
            is_same = False
        if is_same and self._handle is not None:
            return self._handle

        self._close()
        fd = self._handle = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o666)
        if not is_same:
            self._inode = -1
            self._size = 0
            for line in self._lines.values():
                line.offset = None
                self._write(fd, line)
            self._inode = os.fstat(fd).st_ino
        return fd

    def _write(self, fd: int, line: AuditLine) -> None:
        totals = line.sums()
        if line.offset is not None:
            _check_written(os.pwrite(fd, totals, line.offset), totals)
            return

        # A full disk or a crash may have left half a line.
        size = os.fstat(fd).st_size
        text = (b"\n" if size and os.pread(fd, 1, size - 1) != b"\n" else b"") + line.head + totals
        # Use a separate descriptor: with O_APPEND, Linux ignores the offset of `pwrite`.
        with open(self.path, "ab", buffering=0) as file:
            _check_written(file.write(text), text)
            os.fsync(file.fileno())
            self._size = file.tell()
        line.offset = self._size - len(totals)

    def _close(self) -> None:
        fd, self._handle = self._handle, None
        if fd is not None:
            os.close(fd)

    def close(self) -> None:
        """Release the file; a later message opens it again."""
        with self._lock:
            self._close()


def _check_written(count: int, data: bytes) -> None:
    if count < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
