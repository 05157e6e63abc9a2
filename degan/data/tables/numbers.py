"""Converts the cells of a column to numbers. A typed cell keeps its value; only text has a decimal mark.

The text cells of a block are joined into one string, which needs little memory and which NumPy parses in one call.
Their notation is checked by shape: with the digits 2 to 9 replaced by 1, a column has few distinct cells.
"""

import contextlib
import math
import re
from decimal import Decimal

import numpy as np

from degan.data.tables.cells import MISSING, to_text

# By decimal mark, the characters that may separate thousands. One number uses only one of them.
_GROUPING = {".": ",'\u2019 \u00a0\u2007\u2009\u202f", ",": ".'\u2019 \u00a0\u2007\u2009\u202f"}
_NOTATIONS = {
    mark: re.compile(
        rf"[-+]?(?=\{mark}?\d)(\d*|[1-9]\d{{0,2}}([{group}])\d{{3}}(\2\d{{3}})*)(\{mark}\d*)?([eE][-+]?\d+)?"
    )
    for mark, group in _GROUPING.items()
}
# This is the same integer in a table with either decimal mark.
WHOLE = re.compile(r"(-?[0-9]+)[.,]00?")
_NOT_FINITE = re.compile(r"[-+]?(inf|infinity|nan)", re.IGNORECASE | re.ASCII)
_WORDS = {
    **dict.fromkeys((*MISSING, "null", "None", "<NA>"), "nan"),
    **dict.fromkeys(("True", "TRUE", "true"), "1"),
    **dict.fromkeys(("False", "FALSE", "false"), "0"),
}
# Full-width characters and the minus sign. NFKC would also turn 10² into 102.
_TO_ASCII = {code + 0xFEE0: code for code in range(0x21, 0x7F)} | {0x2212: ord("-")}
_TO_SHAPE = bytes.maketrans(b"23456789", b"11111111")
_JOINT = "\x01"


class NotANumber(Exception):
    """Its arguments are the cell's row in its block, and its text."""


def parse(cell: str, mark: str) -> float | None:
    """Return the value of a text: NaN if it is missing, and None if it is not a number with this decimal mark."""
    text = to_text(cell).translate(_TO_ASCII)
    text = _WORDS.get(text, text)
    return float(_plain(text, mark)) if _NOTATIONS[mark].fullmatch(text) or _NOT_FINITE.fullmatch(text) else None


def is_number(cell: str) -> bool:
    """Whether a text is a number in digits, with either decimal mark."""
    return bool(_NOTATIONS["."].fullmatch(cell) or _NOTATIONS[","].fullmatch(cell))


def is_word(cell: str) -> bool:
    """Whether a text is neither a value nor missing, with either decimal mark."""
    return not is_number(cell) and parse(cell, ".") is None and parse(cell, ",") is None


class Numbers:
    """The cells of one column in one block, kept until the decimal mark is known."""

    def __init__(self, cells: np.ndarray) -> None:
        self._typed: np.ndarray | None = None
        self._text: str | None = None
        if cells.dtype.kind in "biuf":
            self._typed = cells
            return

        texts = cells.tolist() if cells.dtype == object else cells.astype(str).tolist()
        try:
            self._text = _JOINT.join(texts)
        except TypeError:
            kinds = (float, int, Decimal)
            self._typed = np.array([cell if isinstance(cell, kinds) else math.nan for cell in texts], float)
            texts = ["" if isinstance(cell, kinds) else to_text(cell) for cell in texts]
            self._text = _JOINT.join(texts) if any(texts) else None
        if self._text and self._text.count(_JOINT) >= len(texts):
            self._text = _JOINT.join(text.replace(_JOINT, "\ufffd") for text in texts)

    def marked_shapes(self) -> set[str]:
        """Return the shapes of the text cells, if any of them has a point or a comma."""
        text = self._text or ""
        return _shapes(text) if "." in text or "," in text else set()

    def ambiguous(self) -> list[str]:
        """Return the text cells whose value depends on the decimal mark."""
        return list(filter(is_ambiguous, dict.fromkeys((self._text or "").split(_JOINT))))

    def values(self, mark: str) -> np.ndarray:
        """Return the values, with NaN for missing ones. Raises NotANumber."""
        if self._text is None:
            assert self._typed is not None
            return self._typed
        values = _parse_joined(self._text, mark)
        return values if self._typed is None else np.where(np.isnan(values), self._typed, values)


def is_ambiguous(cell: str) -> bool:
    """Whether a text, such as 1.015, is a different number with each decimal mark."""
    values = {parse(cell, "."), parse(cell, ",")}
    return len(values) == 2 and not any(value is None or math.isnan(value) for value in values)


def _plain(text: str, mark: str) -> str:
    for character in _GROUPING[mark]:
        text = text.replace(character, "")
    return text.replace(",", ".")


def _shapes(text: str) -> set[str]:
    return set(text.encode().translate(_TO_SHAPE).decode().split(_JOINT))


def _parse_joined(joined: str, mark: str) -> np.ndarray:
    """Equivalent to `parse` for each cell. Raises NotANumber."""
    cells = joined.split(_JOINT)
    text = _JOINT.join(map(_WORDS.get, cells, cells, strict=True))
    has_groups = any(character in text for character in _GROUPING[mark])
    if not has_groups or all(
        _NOTATIONS[mark].fullmatch(shape) or parse(shape, mark) is not None for shape in _shapes(text)
    ):
        # The first cell keeps NumPy from skipping a blank line.
        line = f"0{_JOINT}{_plain(text, mark)}"
        with contextlib.suppress(ValueError):
            return np.loadtxt([line], delimiter=_JOINT, comments=None)[1:]

    distinct = {cell: parse(cell, mark) for cell in set(cells)}
    # Beside 1.0, however, 1.234 may not be thousands.
    foreign = {cell: WHOLE.fullmatch(to_text(cell)) for cell in distinct if _GROUPING[mark][0] in cell}
    if all(foreign.values()):
        distinct |= {cell: float(whole[1]) for cell, whole in foreign.items() if whole}
    values = [distinct[cell] for cell in cells]
    if None in values:
        row = values.index(None)
        raise NotANumber(row, to_text(cells[row]))
    return np.array(values)
