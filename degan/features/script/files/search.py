"""Finds many short byte strings in a large file, in one reading.

Wherever a needle of 16 bytes lies, it covers an aligned word of 8 bytes. So only the file's aligned words are looked
up, in a table of the needles' words at all 8 shifts.
"""

from collections.abc import Collection, Iterator

import numpy as np

from degan.features.script.files.containers import BLOCK_BYTES, File, read

NEEDLE_BYTES, WORD_BYTES = 16, 8
TABLE_BITS = 22
# Fibonacci hashing.
MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


def _slots(words: np.ndarray) -> np.ndarray:
    slots: np.ndarray = ((words * MULTIPLIER) >> np.uint64(64 - TABLE_BITS)).view(np.int64)
    return slots


class Search:
    """A search for these needles, each of `NEEDLE_BYTES`."""

    def __init__(self, needles: Collection[bytes]):
        self._needles = needles
        rows = np.frombuffer(b"".join(needles), np.uint8).reshape(-1, NEEDLE_BYTES)
        words = np.concatenate([rows[:, shift : shift + WORD_BYTES].copy().view(np.uint64) for shift in range(8)])
        # Files have long runs of zeros.
        self._words = np.sort(words[words != 0])
        self._table = np.zeros(2**TABLE_BITS, bool)
        self._table[_slots(self._words)] = True

    def find(self, file: File, start: int, size: int) -> Iterator[tuple[bytes, int]]:
        """Yield each needle in this part of a file, with its offset in the file."""
        for offset in range(0, size if len(self._words) else 0, BLOCK_BYTES):
            data = read(file, start + offset, min(BLOCK_BYTES + NEEDLE_BYTES, size - offset))
            words = np.frombuffer(data, np.uint64, len(data) // WORD_BYTES)
            hits = np.flatnonzero(self._table[_slots(words)])
            nearest = self._words.take(self._words.searchsorted(words[hits]), mode="clip")
            for hit in hits[nearest == words[hits]].tolist():
                for first in range(max(0, hit * WORD_BYTES - 7), min(hit * WORD_BYTES + 1, BLOCK_BYTES)):
                    if (needle := data[first : first + NEEDLE_BYTES]) in self._needles:
                        yield needle, start + offset + first
