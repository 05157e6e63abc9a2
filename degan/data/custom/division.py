"""Splits a custom dataset into training and test sets, so that no test sample has been trained on.

If degan holds out the test set, duplicates stay together, and samples that an earlier start or the `init_from` run
trained on stay in the training set. If the user provides the splits, test samples that the `init_from` run trained on
are dropped. An existing run keeps its splits.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from degan.data import history, overlap
from degan.data.history import History, Rules
from degan.data.holdout import hold_out
from degan.settings.schema.data import Data

# Above this many samples per distinct value (as in categorical data), equal samples do not count as duplicates.
MAX_COPIES = 10


class PartAssignment(NamedTuple):
    """The assignment of samples to the training and test sets.

    Attributes:
        is_test: whether each sample is a test sample; None if it is dropped.
        rules, inherited: for the run's `History`.
    """

    is_test: list[bool | None]
    rules: Rules
    inherited: list[str]
    warnings: list[str]


def assign_provided_parts(is_test: Sequence[bool], contents: Sequence[str], data: Data) -> PartAssignment:
    """Assign the samples of user-provided splits. Raises DataError if a history is damaged."""
    before = history.load_for_run(data)
    rules, inherited = _rules(data, before)
    are_known = overlap.mark_copies(contents, is_test, set(inherited))
    drop_warnings = [
        f"init_from: {sum(are_known):,} of the {sum(is_test):,} test samples were trained on in the earlier run, and "
        "are left out; to test on them, start without init_from"
    ]
    parts = [None if is_inherited else in_test for in_test, is_inherited in zip(is_test, are_known, strict=True)]
    return PartAssignment(
        parts, rules, inherited, drop_warnings * any(are_known) + _warnings(parts, contents, inherited)
    )


def assign_holdout(
    is_default_test: Sequence[bool],
    contents: Sequence[str],
    labels: Sequence[int],
    groups: Sequence[int],
    data: Data,
) -> PartAssignment:
    """Assign the samples of a single dataset. Raises DataError if a history is damaged.

    Args:
        is_default_test: whether each sample is in the default test set, a seeded 10%; these samples come last.
        groups: each sample's patient, or else its index.
    """
    before = history.load_for_run(data)
    rules, inherited = _rules(data, before)
    names = [b"%d" % group for group in groups]
    if rules == Rules.CURRENT and can_have_copies(contents):
        names = overlap.merge_groups(names, contents, set(names) if len(set(names)) < len(names) else ())

    is_stored = before is None and rules != Rules.CURRENT
    fixed = _earlier_parts(
        None if is_stored else before or history.load_for_ancestor(data), contents, before is not None
    )
    if before is None:
        known = set(inherited)
        fixed = [False if content in known else part for part, content in zip(fixed, contents, strict=True)]

    test_groups = {name for name, in_test in zip(names, is_default_test, strict=True) if in_test}
    has_divided_group = any(
        name in test_groups for name, in_test in zip(names, is_default_test, strict=True) if not in_test
    )
    is_test = hold_out(labels, names, fixed) if has_divided_group or set(fixed) != {None} else list(is_default_test)
    parts: list[bool | None] = [*(is_test if any(is_test) and not all(is_test) else is_default_test)]
    return PartAssignment(parts, rules, inherited, _warnings(parts, contents, inherited))


def can_have_copies(contents: Sequence[str]) -> bool:
    """Whether equal samples are rare enough to be treated as duplicates."""
    return len(contents) <= MAX_COPIES * len(set(contents))


def _rules(data: Data, before: History | None) -> tuple[Rules, list[str]]:
    """Return the run's rules, and the digests of the samples that its initial weights were trained on."""
    if before is None and history.first_release_info(data) is not None:
        return Rules.GUESSED, []
    return Rules.CURRENT if before is None else before.version, history.inherited_digests(data, before)


def _earlier_parts(earlier: History | None, contents: Sequence[str], is_resumed: bool) -> list[bool | None]:
    """Return whether each sample was a test sample, or None if it is new. Duplicates are matched in order."""
    if earlier is None:
        return [None] * len(contents)
    parts: dict[str, list[bool]] = defaultdict(list)
    for entry in reversed((*earlier.entries, *earlier.removed)):
        parts[entry.content].append(entry.is_test)
    was_test = [parts[content].pop() if parts.get(content) else None for content in contents]
    # Randomly augmented samples cannot be matched; a resumed run of such data used the default test set.
    is_unmatched = is_resumed and 2 * (len(was_test) - was_test.count(None)) < len(earlier.entries)
    return [None] * len(contents) if is_unmatched else was_test


def _warnings(parts: Sequence[bool | None], contents: Sequence[str], inherited: Sequence[str]) -> list[str]:
    tested = [content for content, part in zip(contents, parts, strict=True) if part]
    trained = {content for content, part in zip(contents, parts, strict=True) if part is False}
    return overlap.warnings(tested, trained if can_have_copies(contents) else (), set(inherited), "test")
