"""Chooses the test samples if the data provides none: about a tenth of each class, in whole groups.

A group is a patient, a volume, or one image. The groups whose names have the smallest SHA-256 are held out, so the
choice depends neither on the disk's order nor on a seed. Samples that a run has used before keep their split, and new
samples follow their group.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence

# The cause and the fix, if `hold_out_independently` holds out nothing.
EMPTY_HOLDOUT_HINT = (
    "with privacy.epsilon each patient is held out with probability 0.1, and none was; add more patients"
)

# An image shared by more patients than this is a blank slice or a logo, and would merge all patients into one group.
_MAX_PATIENTS = 3
# Above this many samples per distinct value (as in categorical data), equal samples do not count as duplicates.
_MAX_COPIES = 10


def can_have_copies(contents: Sequence[str]) -> bool:
    """Whether equal samples are rare enough to be treated as duplicates."""
    return len(contents) <= _MAX_COPIES * len(set(contents))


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


def hold_out_independently(groups: Sequence[bytes], fixed: Sequence[bool | None], share: float = 0.1) -> list[bool]:
    """Like `hold_out`, but decides a new group by its name alone, so that no patient affects another's split."""
    is_test = {name: int.from_bytes(hashlib.sha256(name).digest()[:8], "big") < share * 2**64 for name in groups}
    is_test |= {name: part for name, part in zip(groups, fixed, strict=True) if part is not None}
    return [is_test[name] if part is None else part for name, part in zip(groups, fixed, strict=True)]


def hold_out(
    labels: Sequence[int], groups: Sequence[bytes], fixed: Sequence[bool | None], least: int = 0, share: float = 0.1
) -> list[bool]:
    """Return whether each sample is a test sample. Every class keeps a training sample.

    Args:
        labels, groups: each sample's label and group name.
        fixed: whether each sample was a test sample before; None for a new sample.
        least: the minimum number of samples to hold out, if the groups allow it.
        share: the fraction of each class to hold out.
    """
    members: dict[bytes, list[int]] = defaultdict(list)
    for index, name in enumerate(groups):
        members[name].append(index)

    is_test = [bool(one) for one in fixed]
    unassigned = []
    for _, group in sorted(members.items(), key=lambda item: hashlib.sha256(item[0]).digest()):
        before = {fixed[index] for index in group} - {None}
        if not before:
            unassigned.append(group)
        elif before == {True}:
            for index in group:
                is_test[index] = True

    totals = Counter(labels)
    test_counts = Counter(label for label, in_test in zip(labels, is_test, strict=True) if in_test)

    def counts_of(group: list[int]) -> Counter[int]:
        return Counter(labels[index] for index in group)

    def take(group: list[int]) -> None:
        counts = counts_of(group)
        if not is_test[group[0]] and all(test_counts[label] + count < totals[label] for label, count in counts.items()):
            test_counts.update(counts)
            for index in group:
                is_test[index] = True

    # Hold out a group if that moves no class further from its target count.
    targets = {label: max(round(share * total), 1) for label, total in totals.items()}
    for group in unassigned:
        if all(count <= 2 * (targets[label] - test_counts[label]) for label, count in counts_of(group).items()):
            take(group)

    unassigned.sort(key=len)
    for group in unassigned:
        if any(not test_counts[labels[index]] for index in group):
            take(group)
    for group in unassigned:
        if test_counts.total() < least:
            take(group)
    return is_test
