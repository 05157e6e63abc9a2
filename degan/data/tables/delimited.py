"""Finds the separator of a CSV text, and splits it into rows."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator
from itertools import chain, islice

from degan.data.tables.blocks import Lines
from degan.data.tables.headers import SEARCH_ROWS, Header, find_header
from degan.errors import DataError
from degan.utils import text_files

# The cells of such a block stay in the processor's cache.
BLOCK_ROWS = 2000
# The separator of a table with one column: a noncharacter.
NO_SEPARATOR = "\uffff"


def likely_separators(text: str) -> str:
    """The separators that occur in most lines. Lines count, since one cell may have many commas."""
    lines = [line for line in re.sub('"[^"]*"', "", text[:100_000]).split("\n") if not line.startswith("#")]
    counts = {separator: sum(separator in line for line in lines) for separator in "\t;,"}
    most = max(counts.values())
    return "".join(separator for separator, count in counts.items() if count == most) if most else "| "


def may_have_commas(text: str, separator: str) -> bool:
    """Whether a cell may be a number with a comma. Between commas, such a cell is quoted."""
    if separator != ",":
        return "," in text
    return '"' in text and bool(re.search(r'"(?:[^\w",\n]|\d)*,\d(?:[^\w"\n]|[\deE])*"', text))


class Delimited:
    """A CSV text, with the separator under which its header has most of `names`."""

    def __init__(self, text: str, where: str, names: Collection[str]) -> None:
        self._where = where
        self._lines = text.split("\n")
        while self._lines and not self._lines[-1].strip(" "):
            self._lines.pop()

        # A spreadsheet may name the separator in a line of its own.
        if declared := re.match("(?i)sep=([\t;,| ])\n", text):
            self._lines[0] = ""
            self.separator = declared[1]
        else:
            self.separator = text_files.guess_separator(self._lines, likely_separators(text))
        self.header = find_header(self.rows(), names)
        if self.header and not declared:
            self.separator, self.header = self._better_separator(self.header, names)

    def _better_separator(self, header: Header, names: Collection[str]) -> tuple[str, Header]:
        """Commas and spaces also occur within cells, so the header has the last word."""
        best = self.separator, header
        if header.matches == len(names) and len(header.titles) > 1:
            return best
        for separator in "\t;|," if self.separator in ", |" else "":
            if (other := self._header_with(separator, names)) and len(other.titles) > 1:
                best = max(best, (separator, other), key=lambda one: (one[1].matches, len(one[1].titles) > 1))
        if best[1].matches and len(best[1].titles) > 1:
            return best

        whole = self._header_with(NO_SEPARATOR, names)
        if not whole or not whole.matches or (re.search("[\t;|,]", whole.titles[0]) and whole.titles[0] not in names):
            return best
        has_empty_column = any(row[1:] and not row[-1] for row in islice(self.rows(), whole.row + SEARCH_ROWS))
        return best if has_empty_column else (NO_SEPARATOR, whole)

    def _header_with(self, separator: str, names: Collection[str]) -> Header | None:
        try:
            return find_header((row for row, _ in self._records(0, separator)), names)
        except DataError:  # Under a wrong separator, quotes may not pair.
            return None

    def rows(self) -> Iterator[list[str]]:
        """Yield all rows, including the header and empty lines."""
        return (row for row, _ in self._records(0, self.separator))

    def blocks(self, header: Header) -> Iterator[Lines | list[list[str]]]:
        """Yield the rows below the header: as `Lines` where they are regular, else as lists of cells."""
        _, start = next(islice(self._records(0, self.separator), header.row, None))
        while start < len(self._lines):
            if (block := Lines.of(self._lines[start : start + BLOCK_ROWS], self.separator)) is not None:
                start += len(block)
                yield block
            else:
                records = list(islice(self._records(start, self.separator), BLOCK_ROWS))
                start = records[-1][1]
                yield [row for row, _ in records]

    def _records(self, start: int, separator: str) -> Iterator[tuple[list[str], int]]:
        """Yield each row from the line `start`, and the index of the line after it. Raises DataError."""
        count = len(self._lines)
        lines = (self._lines[index].strip(" ") for index in range(start, count))
        if separator == " ":
            # The # of a comment is not a cell of its own.
            lines = (re.sub("^# ", "#\u00a0", " ".join(line.split())) for line in lines)
        # Only a quoted cell that is still open reads the added line.
        reader = csv.reader((f"{line}\n" for line in chain(lines, [""])), delimiter=separator, skipinitialspace=True)
        end = start
        try:
            while end < count:
                row = next(reader)
                if start + reader.line_num > count > end + 1:
                    raise csv.Error("a quoted cell reaches to the end of the file")
                end = start + reader.line_num
                yield row, end
        except csv.Error as error:
            raise DataError(
                f"{self._where}, line {end + 1}: not a valid table row ({error}); is a quotation mark missing?"
            ) from None
