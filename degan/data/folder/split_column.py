"""Finds the split column of a label list, and reads its values. An unknown value is named, and voids no test mark."""

from degan.data.dataset_summary import Unsettled
from degan.data.folder import conventions
from degan.data.folder.conventions import (
    DIAGNOSIS_HEADERS,
    FLAG_HEADERS,
    LABEL_HEADERS,
    MAYBE_SPLIT_HEADERS,
    NO,
    YES,
    role,
)
from degan.data.folder.tables import LabelTable
from degan.data.guesses import Guesses
from degan.data.names import few, shown
from degan.data.tables.headers import normalise_header
from degan.errors import DataError

# A column with more values holds something else.
_MAX_VALUES = 20
_FIX = "write train, val or test"


def find(table: LabelTable, labels: int | None) -> int | None:
    """The split column, if no setting names it. `labels` is the user's label column."""
    found = conventions.part_column(table, labels)
    if found is not None:
        return found

    # The conventions overlook these columns if they have a single unknown value.
    reserved = labels, *table.named((*LABEL_HEADERS, *DIAGNOSIS_HEADERS))
    for column, title in enumerate(map(normalise_header, table.titles)):
        if column in reserved or len(table.values(column)) > _MAX_VALUES:
            continue
        parts = set(_known_parts(table, column).values())
        if "test" in parts and ("train" in parts or title in MAYBE_SPLIT_HEADERS):
            return column
    return None


def parts_by_value(table: LabelTable, column: int, guesses: Guesses) -> dict[str, str]:
    """Map the column's values to "train", "test" or "valid".

    The images of other values are left out. If the column marks only held-out images, the other values may be
    misspelt marks, and so are `Unsettled`.

    Raises:
        DataError: the training set is unclear.
    """
    values = sorted(table.values(column))
    parts = _known_parts(table, column)
    unknown = [value for value in values if value not in parts]
    if not unknown:
        return parts

    named = few([repr(shown(value)) for value in unknown])
    problem = f"the split column {shown(table.titles[column])} has unknown values ({named})"
    if "train" in parts.values():
        guesses.warn(f"{problem}, which are left out; {_FIX}")
        return parts
    if parts:
        guesses.warn(Unsettled(f"{problem}, which are read as train; {_FIX} there, or set data.part_column: none"))
        return parts | dict.fromkeys(unknown, "train")
    raise DataError(f"{table.where}: {problem}; {_FIX}")


def _known_parts(table: LabelTable, column: int) -> dict[str, str]:
    flag_parts = FLAG_HEADERS.get(normalise_header(table.titles[column]))
    parts = {}
    for value in table.values(column):
        if part := role(value):
            parts[value] = part
        elif flag_parts and value.casefold() in (*YES, *NO):
            parts[value] = flag_parts[value.casefold() in NO]
    return parts
