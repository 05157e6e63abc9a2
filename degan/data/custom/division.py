"""Lists the items of a custom dataset for `degan.data.train_test`. They have indices instead of names."""

from collections.abc import Sequence

import numpy as np

from degan.data import history, train_test
from degan.data.holdout import can_have_copies
from degan.data.train_test import Past, SampleTable, SplitRules
from degan.settings.schema.data import Data


def past_of(data: Data) -> Past:
    """Return a run's past; a run that kept no history keeps its first split. Raises DataError if it is damaged."""
    own = history.load_for_run(data)
    if own is None and history.last_digest(data) is not None:
        return Past(None, None, [], is_unrecorded=True)
    return Past.load(data, own)


def divide(
    was_test: list[bool], contents: list[str], labels: np.ndarray, groups: np.ndarray | None, past: Past
) -> tuple[list[bool | None], list[str]]:
    """Return whether each item is a test item, or None if it is dropped; and warnings.

    Args:
        was_test: the splits that the user provides, or else the seeded 10% of a single dataset.
        groups: for a single dataset, each item's patient, or else its index; None for the user's splits.
    """
    samples = SampleTable.unnamed(contents, labels.tolist(), [""] * len(contents), "")
    if groups is None:
        samples = samples._replace(given=was_test)
    else:
        samples = samples._replace(default=was_test, files=[b"%d" % group for group in groups.tolist()])
    parts = train_test.assign(samples, past, SplitRules(finds_copies=can_have_copies(contents), keeps_given=True))
    return list(map(dict(zip(parts.kept, parts.is_test, strict=True)).get, range(len(contents)))), parts.warnings


def by_part(is_test: Sequence[bool | None], numbers: np.ndarray) -> list[list[int]]:
    """Return the positions of the training items and of the test items, each in the order of their indices."""
    order = np.argsort(numbers, kind="stable").tolist()
    return [[position for position in order if is_test[position] is part] for part in (False, True)]
