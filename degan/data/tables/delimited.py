"""Finds the separator of a CSV text, and splits it into rows."""

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import batched, islice

from degan.data.tables.headers import SEARCH_ROWS, Header, find_header
from degan.errors import UsageError
from degan.utils import text_files

# Only the cells of one block are in memory as separate strings.
BLOCK_ROWS = 2000
_MAX_BLOCK_CELLS = 2_000_000
# The separator of a table with one column: a noncharacter.
NO_SEPARATOR = "\uffff"


def likely_separators(text: str) -> str:
    """The separators that occur in most lines. Lines count, since one cell may have many commas."""
    lines = [line for line in re.sub('"[^"]*"', "", text[:100_000]).split("\n") if not line.startswith("#")]
    counts = {separator: sum(separator in line for line in lines) for separator in "\t;,"}
    most = max(counts.values())
    return "".join(separator for separator, count in counts.items() if count == most) if most else "| "


class Delimited:
    """A CSV text, with the separator under which its header has most of `names`."""

    def __init__(self, text: str, where: str, names: Collection[str]) -> None:
        self._where = where
        lines, declared = text_files.split_lines(text, "\t;,| ")
        self._lines = [line.strip(" ") for line in lines]
        self.separator = declared or text_files.guess_separator(lines, likely_separators(text))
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
            return find_header(self._split(separator), names)
        except UsageError:  # Under a wrong separator, quotes may not pair.
            return None

    def rows(self) -> Iterator[list[str]]:
        """Yield all rows, including the header and empty lines."""
        return self._split(self.separator)

    def blocks(self, header: Header) -> Iterator[Sequence[list[str]]]:
        """Yield the rows below the header."""
        size = min(BLOCK_ROWS, 1 + _MAX_BLOCK_CELLS // len(header.titles))
        return batched(islice(self.rows(), header.row + 1, None), size, strict=False)

    def _split(self, separator: str) -> Iterator[list[str]]:
        for number, row in text_files.records(self._lines, separator, self._where):
            # The # of a comment is not a cell of its own.
            if separator == " " and len(row) > 1 and self._lines[number - 1].split()[0] == "#":
                row[:2] = [f"# {row[1]}"]
            yield row
