"""Prevents leakage from training into evaluation, through duplicates or through a warm start.

Samples are compared by the digests of their content. If degan holds out the test part, duplicates form one group. If
the data provides the splits, a test image that is trained on under another name is dropped.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import TypeVar

from degan.data.dataset_summary import LeftOut
from degan.data.history import SampleRecord
from degan.data.names import shown

COPY = "copy of an image in another part"

# An image shared by more patients than this is a blank slice or a logo, and would merge all patients into one group.
_MAX_PATIENTS = 3

T = TypeVar("T")


def merge_groups(groups: Sequence[bytes], contents: Sequence[str], patients: Collection[bytes] = ()) -> list[bytes]:
    """Merge the groups that share a duplicate image, under the smallest of their names, and return each sample's group.

    Args:
        patients: the groups that are patients.
    """
    holders: dict[str, set[bytes]] = defaultdict(set)
    for group, content in zip(groups, contents, strict=True):
        holders[content].add(group)

    parent: dict[bytes, bytes] = {}

    def name_of(group: bytes) -> bytes:
        while group in parent:
            group = parent[group]
        return group

    for sharing in holders.values():
        if len(sharing) > 1 and sum(group in patients for group in sharing) <= _MAX_PATIENTS:
            root, *rest = sorted(set(map(name_of, sharing)))
            parent |= dict.fromkeys(rest, root)
    return list(map(name_of, groups))


def fixed_parts(
    earlier: Sequence[SampleRecord | None], contents: Sequence[str], inherited: Collection[str], is_resumed: bool
) -> list[bool | None]:
    """For a hold-out, return each sample's fixed `is_test`, or None if it is free. See `adjust_for_warm_start`.

    If the initial weights were trained on all samples, the earlier test samples stay, and `warnings` reports that.
    """
    parts = [None if entry is None else entry.is_test for entry in earlier]
    fixed = [
        False if content in inherited and not (is_resumed and part) else part
        for part, content in zip(parts, contents, strict=True)
    ]
    return fixed if any(part is not False for part in fixed) else parts


def adjust_for_warm_start(
    given: Sequence[bool],
    contents: Sequence[str],
    inherited: Collection[str],
    earlier: Sequence[SampleRecord | None],
    is_resumed: bool,
) -> tuple[list[bool], list[str]]:
    """Adjust user-provided splits for a warm start. Returns each sample's `is_test`, and a warning if it changed.

    Samples that the initial weights were trained on stay in the training set. If that leaves no test sample, the
    earlier test samples stay too.

    Args:
        given: whether the data says that each sample is a test sample.
        inherited: the digests of the samples that the initial weights were trained on.
        earlier: each sample's entry in the run's history if it is resumed, or else in the history of `init_from`.
    """
    if not inherited or not any(given):
        return list(given), []
    is_test = [in_test and content not in inherited for in_test, content in zip(given, contents, strict=True)]
    moved = sum(given) - sum(is_test)
    if moved and (is_resumed or not any(is_test)):
        were_tested = (entry is not None and entry.is_test and entry.content not in inherited for entry in earlier)
        is_test = [now or before for now, before in zip(is_test, were_tested, strict=True)]
    if not moved or not any(is_test):
        return list(given), []

    stayed = sum(now and not was_marked for now, was_marked in zip(is_test, given, strict=True))
    return is_test, [
        f"init_from: {moved:,} of the {sum(given):,} images that the data marks for testing were trained on in the "
        f"earlier run, and stay in the training part{f'; its {stayed:,} test images stay test images' * bool(stayed)}; "
        "to test on the marked ones, start without init_from"
    ]


def mark_copies(contents: Sequence[str], is_evaluated: Sequence[bool], used: Collection[str]) -> list[bool]:
    """Mark the evaluated samples that are in `used`, to be dropped. If that would drop all of them, mark none."""
    are_copies = [in_test and content in used for content, in_test in zip(contents, is_evaluated, strict=True)]
    return are_copies if sum(are_copies) < sum(is_evaluated) else [False] * len(contents)


def drop_marked(values: Sequence[T], are_copies: Sequence[bool]) -> list[T]:
    """Return the values whose entry in `are_copies` is False."""
    return [value for value, is_copy in zip(values, are_copies, strict=True) if not is_copy]


def leave_out(names: Sequence[str], left_out: LeftOut) -> list[str]:
    """Count the samples that `mark_copies` marked, and return a warning if there are any."""
    left_out.add(COPY, *names)
    return [
        f"{len(names):,} copies of images in another part are left out of the evaluation ({shown(name)})"
        for name in names[:1]
    ]


def training_digests(contents: Sequence[str], is_test: Sequence[bool]) -> set[str]:
    """Return the digests of the training samples."""
    return {content for content, in_test in zip(contents, is_test, strict=True) if not in_test}


def patient_warnings(patients: Sequence[str], is_test: Sequence[bool]) -> list[str]:
    """Warn if a patient has both training and test samples. "" means no patient."""
    train_patients = training_digests(patients, is_test) - {""}
    shared = sum(in_test and patient in train_patients for patient, in_test in zip(patients, is_test, strict=True))
    return [
        f"{shared:,} of {sum(is_test):,} test images are from patients who also have training images, so the test "
        "results are too good"
    ] * bool(shared)


def warnings(evaluated: Sequence[str], used: Collection[str], inherited: Collection[str], part: str) -> list[str]:
    """Warn of evaluated samples, given by their digests, that the model has nevertheless seen."""
    causes = {"are copies of training images": used, "were trained on in the earlier run (init_from)": inherited}
    counts = {cause: sum(content in seen for content in evaluated) for cause, seen in causes.items()}
    return [
        f"{count:,} of {len(evaluated):,} {part} images {cause}, so the {part} results are too good"
        for cause, count in counts.items()
        if count
    ]
