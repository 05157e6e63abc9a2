"""Consecutive rows of a table: as columns of cells, or as lines of text that are split only on demand."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from degan.data.tables.numbers import WORDS, replace_words

_WORD_VALUES = {text: float(value) for word, value in WORDS.items() for text in (word, value)}


@dataclass(frozen=True)
class Cells:
    """Rows as one array for each column."""

    arrays: list[np.ndarray]

    @classmethod
    def of(cls, rows: Sequence[Sequence[Any]], width: int) -> Cells:
        # `np.array` would unpack a cell that is a list.
        return cls(list(np.fromiter(chain.from_iterable(rows), object).reshape(len(rows), width).T))

    def __len__(self) -> int:
        return len(self.arrays[0])

    def rows(self, indices: Sequence[int]) -> list[list[Any]]:
        return [[array[index] for array in self.arrays] for index in indices]

    def columns(self, places: Sequence[int]) -> list[np.ndarray]:
        return [self.arrays[place] for place in places]

    def numbers(self, places: Sequence[int], mark: str) -> list[np.ndarray]:
        return self.columns(places)


@dataclass(frozen=True)
class Lines:
    """Lines of a CSV file, each of which is one row. `initials` (rows, columns) has each cell's first character."""

    lines: list[str]
    separator: str
    initials: np.ndarray

    @classmethod
    def of(cls, lines: list[str], separator: str) -> Lines | None:
        """None unless the lines are equally long rows, which NumPy splits as `csv` does."""
        if separator == " " or not lines[0]:
            return None
        try:
            # A quoted cell that is still open swallows the added line.
            initials = _load([*lines, lines[0]], separator, "U1")[:-1]
        except ValueError:
            return None

        # Only `csv` skips the spaces before a quoted cell, and those of a blank line.
        has_spaces = ord(" ") in initials.view(np.uint32)
        if has_spaces and any(' "' in line or line.isspace() for line in lines):
            return None
        return cls(lines, separator, initials) if len(initials) == len(lines) else None

    def __len__(self) -> int:
        return len(self.lines)

    def rows(self, indices: Sequence[int]) -> list[list[Any]]:
        lines = [self.lines[index] for index in indices]
        return list(_load(lines, self.separator, object).tolist()) if lines else []

    def columns(self, places: Sequence[int]) -> list[np.ndarray]:
        return list(_load(self.lines, self.separator, object, places).T) if places else []

    def numbers(self, places: Sequence[int], mark: str) -> list[np.ndarray]:
        """Return `columns`, but as floats if all are in plain notation, which avoids a string for each cell.

        Args:
            mark: the decimal mark; "" if it is unknown, so that a cell with a point or a comma must remain text.
        """
        if not places:
            return []
        lines = self.lines
        separator = self.separator
        if mark != ".":
            comma = "." if mark else ","
            lines = "\n".join(lines).replace(".", "_").replace(",", comma).split("\n")
            separator = separator.replace(",", comma)

        booleans = [place for place in places if self.initials[0, place] in ("T", "t", "F", "f")]
        others = self.initials[:, [place for place in places if place not in booleans]]
        initials = distinct_characters(others)
        shift = 0
        if any(word[:1] in initials for word in WORDS):
            # With an added column on each side, every cell lies between two separators.
            padded = f"{separator}0\n0{separator}".join(["", *lines, ""])
            lines = replace_words(padded, separator, initials).split("\n")[1:-1]
            shift = 1

        converters = {place + shift: _WORD_VALUES.__getitem__ for place in booleans}
        with contextlib.suppress(ValueError):
            return list(_load(lines, separator, float, [place + shift for place in places], converters=converters).T)
        return self.columns(places)


Block = Cells | Lines


def distinct_characters(initials: np.ndarray) -> set[str]:
    """Return the values of an array of single characters, without creating a string for each."""
    codes = np.flatnonzero(np.bincount(initials.ravel().view(np.uint32)))
    return {chr(code).strip("\0") for code in codes.tolist()}


def _load(
    lines: list[str], separator: str, dtype: Any, places: Sequence[int] | None = None, **options: Any
) -> np.ndarray:
    return np.loadtxt(
        lines,
        dtype,
        comments=None,
        delimiter=separator,
        usecols=places,
        quotechar='"',
        ndmin=2,
        encoding=None,
        **options,
    )
