"""Assigns samples to the training and test sets. Readers only list their samples, and `assign` divides them.

| the data has | the test set is |
| --- | --- |
| a test set | that set, without copies of training samples and without samples that the initial weights trained on |
| none | a tenth of each class (`degan.data.holdout`), in whole patients, or else files, or else slices |
| none, but a default | the default, unless it divides a patient or duplicates, or contradicts an earlier start |

Invariants of a held-out test set: a sample keeps the split that the run's history records, duplicates stay together,
and a sample that the initial weights were trained on is not tested. Where the data leaves no other choice, a warning
says so. Samples are compared by the digests of their content.

Stored runs depend on each reader's details, so these are the fields of `SplitRules`, and must never change.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from degan.data import history
from degan.data.dataset_summary import Unsettled
from degan.data.history import History, Matches, SampleRecord
from degan.data.holdout import hold_out, hold_out_independently, merge_groups
from degan.data.names import normal, shown
from degan.settings.schema.data import Data

# The reason in `LeftOut`.
COPY = "copy of an image in another part"
ONE_PART = "keep each patient in one part, or write data.group_by: none to count each image as a patient"
# The metrics of a GAN need at least two test images.
MIN_TEST_IMAGES = 2


class SampleTable(NamedTuple):
    """The samples that a reader lists; each column has one value per sample.

    Attributes:
        names, contents, labels: as in `SampleRecord`.
        pixels: like `contents`, but equal for all duplicates of an image.
        patients: "" if it is unknown.
        files: the name of a sample's group if it has no patient; the slices of a volume share it.
        keys: the name of the sample alone.
        paths: where the user finds it.
        given: whether the data marks it for testing; None if the data provides no test set.
        default: whether the reader would hold it out; None to choose by the names.
    """

    names: list[str]
    contents: list[str]
    labels: list[int]
    pixels: list[str]
    patients: list[str]
    files: list[bytes]
    keys: list[bytes]
    paths: list[str]
    given: list[bool] | None = None
    default: list[bool] | None = None

    @classmethod
    def unnamed(cls, contents: list[str], labels: list[int], patients: list[str], path: str) -> SampleTable:
        """List samples that only their digests identify."""
        keys = [content.encode() for content in contents]
        return cls(contents, contents, labels, contents, patients, keys, keys, [path] * len(keys))

    def at(self, positions: Sequence[int]) -> SampleTable:
        columns: list[Any] = [None if column is None else [column[one] for one in positions] for column in self]
        return SampleTable(*columns)

    @property
    def groups(self) -> list[bytes]:
        """Each sample's group name: a zero byte and its patient, or else its file."""
        return [b"\0" + normal(who) if who else file for who, file in zip(self.patients, self.files, strict=True)]

    def joined(self, groups: Sequence[bytes]) -> list[bytes]:
        """Merge the groups that contain duplicates of the same image."""
        return merge_groups(groups, self.pixels, {group for group in groups if group.startswith(b"\0")})

    def among(self, digests: Collection[str]) -> set[str]:
        """Return `digests`, plus the contents of the samples whose pixels are among them."""
        known = set(digests)
        return known.union(one for one, pixels in zip(self.contents, self.pixels, strict=True) if pixels in known)


class Past(NamedTuple):
    """What earlier starts mean for a split.

    Attributes:
        own: the run's history; None for a new run.
        earlier: `own`, or else the history of `init_from`. Its samples keep their splits.
        inherited: the digests of the samples that the initial weights were trained on, sorted.
        is_unrecorded: whether the run has trained without a history, and so must keep the reader's default split.
    """

    own: History | None
    earlier: History | None
    inherited: list[str]
    is_unrecorded: bool = False

    @classmethod
    def load(cls, data: Data, own: History | None) -> Past:
        """Add the `init_from` run to a run's history. Raises DataError if a history is damaged."""
        earlier = own or history.load_for_ancestor(data)
        return cls(own, earlier, history.inherited_digests(data, own))

    def record(self, digest: str, entries: list[SampleRecord], **fields: Any) -> History:
        """Return the history of this start alone, with further `fields`; see `history.update_history`."""
        return History(digests=(digest,), entries=entries, inherited=self.inherited, **fields)


class SplitRules(NamedTuple):
    """How the readers differ.

    Attributes:
        is_independent: hold out each patient by its name alone, so that no patient affects another's split.
        independent_skips_inherited: even then, keep the samples of `Past.inherited` in the training set.
        min_test: the number of samples to hold out at least, if the groups allow it.
        tops_up: to reach it, also hold out a class's only image; other sites train on that class.
        always_joins_copies: keep duplicates together even if nothing is held out then.
        finds_copies: whether equal samples count as duplicates.
        keeps_given: never move a sample of given splits, and drop only the test samples of `Past.inherited`.
    """

    is_independent: bool = False
    independent_skips_inherited: bool = False
    min_test: int = 0
    tops_up: bool = False
    always_joins_copies: bool = False
    finds_copies: bool = True
    keeps_given: bool = False


@dataclass
class Assignment:
    """The samples that are used, and their splits.

    Attributes:
        kept: each sample's position in the reader's table.
        matches: each sample's entry in `Past.earlier`.
        copies: the paths of the samples that are left out as `COPY`.
        unit, groups: what is held out as a whole ("patient", "file", "slice" or ""), and each sample's group.
    """

    samples: SampleTable
    is_test: list[bool]
    kept: list[int]
    matches: Matches
    warnings: list[str] = field(default_factory=list)
    copies: list[str] = field(default_factory=list)
    unit: str = ""
    groups: Sequence[bytes] = ()

    @property
    def entries(self) -> list[SampleRecord]:
        samples = self.samples
        return list(map(SampleRecord, samples.names, samples.contents, samples.labels, self.is_test, strict=False))

    @property
    def trained(self) -> set[str]:
        """The pixel digests of the training samples."""
        return {one for one, in_test in zip(self.samples.pixels, self.is_test, strict=True) if not in_test}

    def drop_tested(self, digests: Sequence[str], used: Collection[str]) -> list[str]:
        """Drop the test samples whose digests are in `used`, unless these are all of them. Returns their paths."""
        is_dropped = [in_test and one in used for one, in_test in zip(digests, self.is_test, strict=True)]
        if not 0 < sum(is_dropped) < sum(self.is_test):
            return []
        paths = list(itertools.compress(self.samples.paths, is_dropped))
        rest = [position for position, dropped in enumerate(is_dropped) if not dropped]
        self.samples = self.samples.at(rest)
        self.is_test, self.kept = [self.is_test[one] for one in rest], [self.kept[one] for one in rest]
        self.matches = self.matches._replace(entries=[self.matches.entries[one] for one in rest])
        return paths

    def drop_copies(self, used: Collection[str]) -> None:
        """Like `drop_tested`, by the pixels, with a warning."""
        self.copies = self.drop_tested(self.samples.pixels, used)
        self.warnings += [
            f"{len(self.copies):,} copies of images in another part are left out of the evaluation ({shown(path)})"
            for path in self.copies[:1]
        ]


def assign(samples: SampleTable, past: Past, rules: SplitRules) -> Assignment:
    """Divide the samples into the training and test sets. Either may be empty."""
    matches = history.match(past.earlier, samples.names, samples.contents)
    parts = Assignment(samples, samples.given or [], list(range(len(samples.names))), matches)
    inherited = samples.among(past.inherited)
    if rules.finds_copies:
        parts.warnings += _label_warnings(samples)

    if samples.default is not None:
        parts.is_test = _adjust_default(samples, samples.default, past, rules)
    elif samples.given is None:
        _hold_out(parts, inherited, past, rules)
    elif not rules.keeps_given:
        _move_inherited(parts, inherited, is_resumed=past.own is not None)
        parts.drop_copies(parts.trained - _recorded_copies(parts, past))
    elif dropped := parts.drop_tested(samples.contents, inherited):
        parts.warnings.append(
            f"init_from: {len(dropped):,} of the {sum(samples.given):,} test samples were trained on in the earlier "
            "run, and are left out; to test on them, start without init_from"
        )

    parts.warnings += _leakage_warnings(parts, parts.trained if rules.finds_copies else (), past, "test")
    return parts


def assign_validation(samples: SampleTable, others: Assignment, past: Past) -> Assignment:
    """Drop from a given validation set what `others` or the initial weights use. `is_test` is true for the rest."""
    count = len(samples.names)
    valid = Assignment(samples, [True] * count, list(range(count)), Matches([None] * count))
    valid.drop_copies({*others.samples.pixels, *_inherited_pixels(samples, past)})
    valid.warnings += _leakage_warnings(valid, others.trained, past, "validation")
    return valid


def patient_warnings(patients: Sequence[str], is_test: Sequence[bool]) -> list[str]:
    """Return an `Unsettled` warning if a patient has both training and test samples. "" means no patient."""
    trained = {patient for patient, in_test in zip(patients, is_test, strict=True) if patient and not in_test}
    shared = sum(patient in trained for patient in itertools.compress(patients, is_test))
    if not shared:
        return []
    problem = f"{shared:,} of {sum(is_test):,} test images are from patients who also have training images"
    return [Unsettled(f"{problem}, so the test results are too good; {ONE_PART}")]


def _label_warnings(samples: SampleTable) -> Iterator[str]:
    """Warn of images whose copies have different labels."""
    first: dict[str, int] = {}
    conflicts: dict[str, tuple[int, int]] = {}
    for position, pixels in enumerate(samples.pixels):
        earlier = first.setdefault(pixels, position)
        if samples.labels[earlier] != samples.labels[position]:
            conflicts.setdefault(pixels, (earlier, position))
    if not conflicts:
        return

    pair = next(iter(conflicts.values()))
    paths = dict.fromkeys(shown(samples.paths[position]) for position in pair)
    # The samples of an array or of a custom dataset have no paths of their own.
    example = " and ".join(paths) if len(paths) == 2 else "samples {} and {}".format(*pair)
    count = "1 image appears" if len(conflicts) == 1 else f"{len(conflicts):,} images appear"
    yield f"{count} under more than one label ({example}), and each copy keeps its own; remove the wrong copies"


def _move_inherited(parts: Assignment, inherited: Collection[str], is_resumed: bool) -> None:
    """Move the given test samples that the initial weights were trained on to the training set.

    If that leaves no test sample, the earlier test samples stay test samples.
    """
    given = parts.is_test
    is_test = [in_test and one not in inherited for in_test, one in zip(given, parts.samples.contents, strict=True)]
    if not (moved := sum(given) - sum(is_test)):
        return
    if is_resumed or not any(is_test):
        were_tested = (
            one is not None and one.is_test and one.content not in inherited for one in parts.matches.entries
        )
        is_test = [now or before for now, before in zip(is_test, were_tested, strict=True)]
    if not any(is_test):
        return

    stayed = sum(now and not was_marked for now, was_marked in zip(is_test, given, strict=True))
    parts.is_test = is_test
    kept = f"; its {stayed:,} test images stay test images" if stayed else ""
    parts.warnings.append(
        f"init_from: {moved:,} of the {sum(given):,} images that the data marks for testing were trained on in the "
        f"earlier run, and stay in the training part{kept}; "
        "to test on the marked ones, start without init_from"
    )


def _recorded_copies(parts: Assignment, past: Past) -> set[str]:
    """Return the pixel digests that the run already has in both splits. Dropping them would change its test set."""
    recorded = set(past.own.entries) if past.own else set()
    by_split: dict[bool, set[str]] = {False: set(), True: set()}
    for pixels, entry in zip(parts.samples.pixels, parts.matches.entries, strict=True):
        if entry is not None and entry in recorded:
            by_split[entry.is_test].add(pixels)
    return by_split[False] & by_split[True]


def _hold_out(parts: Assignment, inherited: Collection[str], past: Past, rules: SplitRules) -> None:
    """Hold out the largest groups that give a test sample."""
    samples = parts.samples
    recorded = [None if entry is None else entry.is_test for entry in parts.matches.entries]
    fixed = [
        False if content in inherited and not (past.own and part) else part
        for part, content in zip(recorded, samples.contents, strict=True)
    ]
    if all(part is False for part in fixed):
        # The initial weights were trained on all samples; the earlier test samples stay, with a warning.
        fixed = recorded
    if rules.is_independent:
        parts.is_test = hold_out_independently(samples.groups, fixed if rules.independent_skips_inherited else recorded)
        return

    for parts.unit, parts.groups in _groupings(samples, rules):
        parts.is_test = hold_out(samples.labels, parts.groups, fixed, rules.min_test)
        if any(parts.is_test):
            break
    if rules.tops_up and parts.unit != "patient":
        frames, copies = Counter(samples.files), Counter(samples.pixels)
        missing = min(rules.min_test, len(fixed) // 2) - sum(parts.is_test)
        for number, (file, pixels) in enumerate(zip(samples.files, samples.pixels, strict=True)):
            if (
                missing > 0
                and not parts.is_test[number]
                and fixed[number] is None
                and frames[file] == copies[pixels] == 1
            ):
                parts.is_test[number] = True
                missing -= 1


def _groupings(samples: SampleTable, rules: SplitRules) -> Iterator[tuple[str, list[bytes]]]:
    """Yield each unit with the samples' groups, from the coarsest to the finest."""
    has_copies = len(set(samples.pixels)) < len(samples.pixels)
    units = [("patient", samples.groups)] if any(samples.patients) else []
    for unit, groups in (*units, ("file", samples.files), ("slice", samples.keys)):
        if rules.always_joins_copies or has_copies:
            yield unit, samples.joined(groups)
        if not rules.always_joins_copies:
            yield unit, groups


def _adjust_default(samples: SampleTable, default: list[bool], past: Past, rules: SplitRules) -> list[bool]:
    """Return `default`, or a new hold-out if it divides a group or an earlier start has used some samples."""
    groups = samples.files
    if rules.finds_copies and not past.is_unrecorded:
        groups = merge_groups(groups, samples.contents, set(groups) if len(set(groups)) < len(groups) else ())

    # Duplicates have no names, so they are matched in order.
    recorded: dict[str, list[bool]] = defaultdict(list)
    for entry in reversed((*past.earlier.entries, *past.earlier.removed) if past.earlier else ()):
        recorded[entry.content].append(entry.is_test)
    fixed = [recorded[content].pop() if recorded.get(content) else None for content in samples.contents]
    if past.own is None:
        inherited = set(past.inherited)
        fixed = [False if one in inherited else part for part, one in zip(fixed, samples.contents, strict=True)]
    elif 2 * (len(fixed) - fixed.count(None)) < len(past.own.entries):
        # Randomly augmented samples cannot be matched; a resumed run of such data used the default test set.
        fixed = [None] * len(fixed)

    if set(fixed) == {None} and len(set(zip(groups, default, strict=True))) == len(set(groups)):
        return default
    is_test = hold_out(samples.labels, groups, fixed)
    return is_test if any(is_test) and not all(is_test) else default


def _inherited_pixels(samples: SampleTable, past: Past) -> set[str]:
    inherited = samples.among(past.inherited)
    return {pixels for pixels, content in zip(samples.pixels, samples.contents, strict=True) if content in inherited}


def _leakage_warnings(parts: Assignment, trained: Collection[str], past: Past, name: str) -> Iterator[str]:
    """Warn of evaluated samples that this run, or its initial weights, train on."""
    evaluated = list(itertools.compress(parts.samples.pixels, parts.is_test))
    for cause, seen in (
        ("are copies of training images", trained),
        ("were trained on in the earlier run (init_from)", _inherited_pixels(parts.samples, past)),
    ):
        if count := sum(pixels in seen for pixels in evaluated):
            yield f"{count:,} of {len(evaluated):,} {name} images {cause}, so the {name} results are too good"
