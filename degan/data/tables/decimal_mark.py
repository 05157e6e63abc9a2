"""Decides whether the numbers that a table stores as text have a decimal point or a decimal comma."""

from collections.abc import Iterator
from itertools import islice

from degan.data.names import few
from degan.data.tables.cells import MISSING, to_text
from degan.data.tables.delimited import BLOCK_ROWS
from degan.data.tables.numbers import WHOLE, Numbers, is_ambiguous, is_number, parse
from degan.data.tables.table import Table
from degan.errors import DataError

_ADVICE = 'pass decimal="." or ","'


class DecimalMark:
    """The first wanted cells that show a mark decide; failing that, integers such as 1.0, the format and other columns.

    Attributes:
        known: the mark, or "" while no cell has shown it.
    """

    def __init__(self, table: Table, given: str) -> None:
        self.known = given
        self._table = table
        self._shapes: set[str] = set()
        self._examples: list[str] = []

    def observe(self, numbers: Numbers) -> None:
        if self.known:
            return
        shapes = numbers.marked_shapes() - self._shapes
        self._shapes |= shapes
        if lead := _lead_of_points({shape for shape in shapes if not WHOLE.fullmatch(shape.strip())}):
            self.known = "." if lead > 0 else ","
        elif not self._examples and any(map(is_ambiguous, shapes)):
            self._examples = numbers.ambiguous()

    def decide(self, where: str) -> tuple[str, list[str]]:
        """Return the mark and any warnings, once all wanted cells are observed. Raises DataError if it is unclear."""
        if not self.known and (lead := _lead_of_points(self._shapes)):
            return "." if lead > 0 else ",", []
        if self.known or not self._examples:
            return self.known or ".", []

        written = {mark for shape in filter(is_ambiguous, self._shapes) for mark in ".," if mark in shape}
        expects_points = self._table.has_points and "," not in written
        lead = next(filter(None, islice(self._leads_by_block(written), 1 if expects_points else None)), 0)
        if expects_points and lead >= 0:
            return ".", []
        if expects_points or not lead:
            raise DataError(f"{where}: the decimal mark of {few(self._examples)} is unclear; {_ADVICE}")

        mark = "." if lead > 0 else ","
        if written == {mark}:
            return mark, []
        return mark, [f"{few(self._examples)}: read as thousands, as other columns suggest; {_ADVICE}"]

    def _leads_by_block(self, written: set[str]) -> Iterator[int]:
        """Any cell may confirm a `written` mark, but only a column of numbers may contradict it."""
        has_words = [False] * len(self._table.titles)
        for block in self._table.blocks():
            total = 0
            for place, column in enumerate(block.columns[: len(has_words)]):
                cells = {to_text(cell) for cell in column[:BLOCK_ROWS] if isinstance(cell, str)} - MISSING
                has_words[place] |= not all(map(is_number, cells))
                lead = _lead_of_points({cell for cell in cells if "." in cell or "," in cell})
                if not has_words[place] or ("." if lead > 0 else ",") in written:
                    total += lead
            yield total


def _lead_of_points(cells: set[str]) -> int:
    """Count the cells that are numbers only with a decimal point, minus those that need a decimal comma."""
    return sum((parse(cell, ",") is None) - (parse(cell, ".") is None) for cell in cells)
