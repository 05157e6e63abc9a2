"""Applies an algorithm's in-place writes to `self.model` or `self.network(name)` to the networks.

Both return a copy. Code that keeps it (`m = self.model`) owns it, and may change it without changing the networks.
A copy that is dropped in the statement that read it has no owner, so whatever was written into it is meant for the
networks: by an assignment to a slice, by numpy, by torch, or by a user function.

Such a copy is compared with the networks when it is dropped, and the values that differ are loaded. A copy that is
kept, returned, or passed to degan is never compared, so reading costs what it would without this module. The one
exception is a copy that only feeds an expression, as in `self.model - before`, which costs one more pass.
"""

import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple, cast

import numpy as np

# The number of values compared at once, so that the result stays in the CPU cache.
BLOCK_VALUES = 1 << 16


class ReadLocation(NamedTuple):
    """The call and statement that read a vector. Holds no frame, which would keep the call's variables alive."""

    frame_id: int
    code: CodeType
    offset: int
    line: int

    def is_running(self) -> bool:
        """Whether that call is still in the same statement; a multi-line statement ends on its first line."""
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and not (id(frame) == self.frame_id and frame.f_code is self.code):
            frame = frame.f_back
        return frame is not None and frame.f_lasti >= self.offset and (frame.f_lineno or 0) <= self.line


class NetworkVector(NamedTuple):
    """Access to a network vector: `pieces` returns its values in order, possibly as views, and `load` sets them."""

    pieces: Callable[[], list[np.ndarray]]
    load: Callable[[np.ndarray], None]


@dataclass
class WatchedCopy:
    """A copy that the algorithm holds.

    Attributes:
        values: its memory.
        given: the array over that memory which the algorithm has received.
        original: the values when it was read; None while the networks still have them.
    """

    vector: NetworkVector
    values: np.ndarray
    given: weakref.ref[np.ndarray]
    original: np.ndarray | None


class WriteTracker:
    """Tracks the copies that an algorithm has read in statements that may still be running.

    Args:
        log: called once for each source line that writes.

    Attributes:
        is_notified: whether each change of the networks is announced by `before_change`.
    """

    def __init__(self, log: Callable[[str], None]):
        self.is_notified = True
        self._log = log
        self._copies: dict[ReadLocation, WatchedCopy] = {}
        self._logged: set[tuple[CodeType, int]] = set()
        self._spare: np.ndarray | None = None

    def spare(self, size: int) -> np.ndarray | None:
        """Take a dropped copy's buffer for reuse: numpy cannot reuse a watched copy, and new pages are slow."""
        spare = self._spare
        self._spare = None
        return spare if spare is not None and spare.size == size else None

    def watched(self, values: np.ndarray, vector: NetworkVector, reader: FrameType) -> np.ndarray:
        """Start watching a new copy of a vector; returns the array for the statement that runs in `reader`."""
        location = ReadLocation(id(reader), reader.f_code, reader.f_lasti, reader.f_lineno or 0)
        # A slice of this array keeps it alive, whereas a slice of a plain view would keep only `values` alive.
        array = np.asarray(values.data)
        # In a loop this replaces the copy of the previous iteration, which has outlived its statement.
        reference = weakref.ref(array, lambda _: self._on_dropped(location))
        self._copies[location] = WatchedCopy(vector, values, reference, None if self.is_notified else values.copy())
        return array

    def before_change(self, *arguments: object) -> None:
        """Call before the networks may change; copies among the arguments are treated as plain values."""
        if not self._copies:
            return
        arrays = [one for one in arguments if isinstance(one, np.ndarray)]
        for location, copy in list(self._copies.items()):
            if not location.is_running() or any(np.may_share_memory(copy.values, one) for one in arrays):
                self._copies.pop(location, None)
            elif copy.original is None:
                copy.original = np.concatenate(copy.vector.pieces())

    def unwatched[Result](self, vectors: Result) -> Result:
        """Replace each watched copy in a result by the array that owns its memory, as a buffer pool requires."""
        if not self._copies or not isinstance(vectors, dict):
            return vectors
        owners = {id(copy.given()): copy.values for copy in list(self._copies.values())}
        return cast(Result, {name: owners.get(id(one), one) for name, one in vectors.items()})

    def forget(self) -> None:
        """Note that the algorithm's method has returned."""
        self._copies.clear()

    def _on_dropped(self, location: ReadLocation) -> None:
        copy = self._copies.pop(location, None)
        if copy is None or not location.is_running():
            return
        if _is_same(copy.values, copy.vector.pieces() if copy.original is None else [copy.original]):
            self._spare = copy.values
            return

        if copy.original is not None:
            is_unwritten = _bits(copy.values) == _bits(copy.original)
            np.copyto(copy.values, np.concatenate(copy.vector.pieces()), where=is_unwritten)
        copy.vector.load(copy.values)
        if (location.code, location.line) not in self._logged:
            self._logged.add((location.code, location.line))
            where = f"{Path(location.code.co_filename).name}, line {location.line}"
            self._log(f"{where} writes into the networks; if that is not intended, pass a .copy()")


def _bits(values: np.ndarray) -> np.ndarray:
    """The values as integers, so that NaN equals itself."""
    return values.view(np.int32)


def _is_same(values: np.ndarray, pieces: list[np.ndarray]) -> bool:
    start = 0
    for piece in pieces:
        mine, theirs = _bits(values[start : start + piece.size]), _bits(piece)
        for first in range(0, piece.size, BLOCK_VALUES):
            if (mine[first : first + BLOCK_VALUES] != theirs[first : first + BLOCK_VALUES]).any():
                return False
        start += piece.size
    return True
