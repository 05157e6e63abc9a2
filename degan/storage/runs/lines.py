"""Reads a JSON Lines file, at once or as it grows; all JSON Lines files of a run folder are parsed here.

A line that is not a JSON object (after a crash or a full disk) is left out and counted.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

Line = dict[str, Any]

# Roughly how many bytes of a file are in memory at once.
BATCH_BYTES = 1 << 18


def parse(data: bytes) -> tuple[list[Line], int]:
    """Return the parsed objects and the number of invalid lines; empty lines are ignored."""
    lines = [line for line in data.split(b"\n") if line.strip()]
    rows = [row for line in lines if isinstance(row := _parse_json(line), dict)]
    return rows, len(lines) - len(rows)


def read_lines(path: Path) -> list[Line]:
    """Read all objects of a JSON Lines file.

    Raises:
        OSError: the file cannot be read.
    """
    return parse(path.read_bytes())[0]


def read_object(path: Path) -> Line:
    """The JSON object in a file; empty if the file is missing or has other content."""
    try:
        content = _parse_json(path.read_bytes())
    except OSError:
        return {}
    return content if isinstance(content, dict) else {}


def last_bytes(path: Path, lines: int) -> tuple[int, bytes]:
    """The offset and the bytes of a file's last lines; empty if the file cannot be read."""
    try:
        with open(path, "rb") as file:
            start = file.seek(0, os.SEEK_END)
            data = b""
            while start and data.count(b"\n") <= lines:
                size = min(start, max(4096, len(data)))
                start = file.seek(start - size)
                data = file.read(size) + data
    except OSError:
        return 0, b""
    earlier, *last = data.rsplit(b"\n", lines + 1)
    skipped = len(earlier) + 1 if len(last) > lines else 0
    return start + skipped, data[skipped:]


def sample_lines(path: Path, end: int) -> list[Line]:
    """Sample objects up to about byte `end`, at offsets that grow by a factor of 1.5."""
    lines = []
    with contextlib.suppress(OSError), open(path, "rb") as file:
        while file.tell() < end:
            lines.append(file.readline())
            file.seek(file.tell() * 3 // 2)
            file.readline()
    return parse(b"".join(lines))[0]


class Tail:
    """Follows a file that another process appends to.

    A file that was replaced, or became shorter, is read from its beginning.

    Attributes:
        offset: the next byte to read.
        unreadable: how many lines of the current file were skipped.
        generation: how often the file has been created, replaced or truncated since this object was created.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = self.unreadable = self.generation = 0
        try:
            self._inode: int | None = path.stat().st_ino
        except OSError:
            self._inode = None

    def rewind(self) -> None:
        """Read from the beginning next time."""
        self.offset = self.unreadable = 0

    def batches(self, is_ended: bool = False) -> Iterator[list[Line]]:
        """Yield the objects completed since the last call, in batches; at least one batch if the file exists.

        Args:
            is_ended: whether a truncated last line counts as unreadable; otherwise it may still be completed.
        """
        with contextlib.suppress(OSError), open(self.path, "rb") as file:
            status = os.fstat(file.fileno())
            if status.st_size < self.offset or status.st_ino != self._inode:
                self._inode = status.st_ino
                self.generation += 1
                self.rewind()
            file.seek(self.offset)
            while True:
                data = file.read(BATCH_BYTES) + file.readline()
                is_last = len(data) < BATCH_BYTES or not data.endswith(b"\n")
                rest = data.rpartition(b"\n")[2]
                if rest and not is_ended and not isinstance(_parse_json(rest), dict):
                    data = data.removesuffix(rest)
                rows, unreadable = parse(data)
                self.offset += len(data)
                self.unreadable += unreadable
                yield rows
                if is_last:
                    return


def _parse_json(data: bytes) -> object:
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError, ValueError, RecursionError:
        pass
    try:
        # Slower, but accepts NaN and bytes that are not UTF-8.
        return json.loads(data.decode("utf-8", errors="replace"))
    except ValueError, RecursionError:
        return None
