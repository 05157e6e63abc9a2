"""Takes a run's samples from its history, if that is binding (`degan.data.history.Binding`).

| the listing of the folder | the samples are |
| --- | --- |
| reproduces the history | those of the listing, and the history is no longer binding |
| only lacks recorded samples | the recorded ones, and the listing's new ones |
| has other classes, labels or splits, takes a skipped file, or fails | the recorded ones alone |

A recorded sample is found by its name and content, whatever the layout and the label lists say about it. If its content
has changed, or most samples are gone, the folder holds other data, and is listed as such.
"""

import contextlib
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from degan.data import history, train_test
from degan.data.dataset_summary import LeftOut
from degan.data.folder import listing, packed
from degan.data.folder.check import ImageScanner
from degan.data.folder.image_format import ImageFormat, ImageMetadata
from degan.data.folder.label_lists import LabelLists
from degan.data.folder.layout import FolderLayout
from degan.data.folder.listing import Listing
from degan.data.folder.parts import AssignedSamples, ImageRecord, expand_frames, sample_table
from degan.data.folder.patients import PatientResolver
from degan.data.folder.reading import Reading
from degan.data.folder.tree import Folder, ImageFile, read_tree
from degan.data.guesses import Guesses
from degan.data.history import Binding, History, Matches, SampleRecord, short_hash
from degan.data.train_test import Assignment, Past, SplitRules
from degan.errors import DataError, UsageError
from degan.settings.schema.data import FOLDER, NONE, Data

_KEPT = (
    "this run keeps the images, labels and parts that it has recorded, although a new run reads the folder differently"
)
_NO_GROWTH = "; it takes no further images, so to add some, start a new run from its weights with init_from"

# A frame of a file, with its label; whether it is a test sample; and its entry in the history, if it has one.
type _Sample = tuple[ImageRecord, bool, SampleRecord | None]


def read(root: Path, formats: Sequence[ImageFormat], data: Data, past: Past, reading: Reading) -> Listing:
    """Like `listing.read`, for a run with a binding history."""
    before = past.own
    assert before is not None and before.binding is not None
    binding = before.binding

    def try_listing(settings: Data) -> Listing | None:
        with contextlib.suppress(UsageError):
            return listing.read(root, formats, settings, past, reading)
        return None

    listed = try_listing(data)
    is_consistent = listed is not None and _is_consistent(listed, before, binding, data)
    if listed is not None and is_consistent and not (binding.binds_samples and _missing(listed, before)):
        return listed

    trees = read_trees(root, formats, data)
    files = list(dict.fromkeys(file for tree in trees for file in tree.all_images()))
    scanner = ImageScanner(root, files, reading)
    with contextlib.suppress(DataError):
        scanner.check(files)
    metadata = scanner.check(list(filter(scanner.is_scanned, files)))
    patients = listed.patients if listed else _patients(trees[-1], metadata, data)

    samples = _find(before, metadata, patients)
    found = {entry for _, _, entry in samples}
    if not samples or (listed is not None and is_consistent and found.isdisjoint(_missing(listed, before))):
        return listed or listing.read(root, formats, data, past, reading)

    if not is_consistent and data.label_column is None:
        # The folders may be the classes, although a list or a guess overrides them.
        by_folders = try_listing(msgspec.structs.replace(data, label_column=FOLDER))
        if by_folders is not None and _has_same_labels(by_folders, before):
            listed = by_folders
            is_consistent = _is_consistent(listed, before, binding, data)
    can_grow = is_consistent and data.folds is None
    if listed is not None and can_grow:
        assignment = listed.parts.assignment
        today = zip(listed.parts.records, assignment.is_test, assignment.matches.entries, strict=True)
        known = {(record.file, record.frame) for record, _, _ in samples}
        samples += [one for one in today if (one[0].file, one[0].frame) not in known]

    parts = _assign(before, samples, metadata, listed.patients if listed else patients, data)
    used = {record.file for record in parts.records}
    valid = _validation_part(listed, used) if listed and _has_same_labels(listed, before) else None
    warnings = [_KEPT if can_grow else _KEPT + _NO_GROWTH, *parts.assignment.warnings]
    count = len(used) + (len(valid.records) if valid else 0)
    return Listing(parts, valid, scanner, patients, LeftOut(), Guesses(), warnings, count, True, binding)


def _has_same_labels(listed: Listing, before: History) -> bool:
    """Whether the listing has the recorded classes, and gives each file that has kept its name the recorded label."""
    assignment = listed.parts.assignment
    pairs = zip(assignment.matches.entries, assignment.entries, strict=True)
    is_relabelled = any(old and old.name == new.name and old.label != new.label for old, new in pairs)
    return listed.parts.names == before.classes and not is_relabelled


def _is_consistent(listed: Listing, before: History, binding: Binding, data: Data) -> bool:
    """Whether the listing contradicts nothing that the history binds. It may lack samples, or have more."""
    assignment = listed.parts.assignment
    entries = assignment.matches.entries
    # Folds are split later, by `degan.data.folds`.
    is_moved = any(old and old.is_test != is_test for old, is_test in zip(entries, assignment.is_test, strict=True))
    if listed.parts.names != before.classes or (is_moved and data.folds is None):
        return False
    if not binding.binds_samples:
        return True
    added = {short_hash(one.file.key) for one, old in zip(listed.parts.records, entries, strict=True) if old is None}
    return _has_same_labels(listed, before) and added.isdisjoint(binding.skipped)


def _missing(listed: Listing, before: History) -> set[SampleRecord]:
    return set(before.entries).difference(listed.parts.assignment.matches.entries)


def read_trees(root: Path, formats: Sequence[ImageFormat], data: Data) -> list[Folder]:
    """Return all images on the disk, including the outputs of runs, and those in the archives that can be read."""
    disk = read_tree(root, formats, LeftOut(), data.exclude) if root.is_dir() else Folder(root, "", "")
    if archives := packed.find_archives(disk, data):
        unlabelled = msgspec.structs.replace(data, label_column=NONE)
        with contextlib.suppress(UsageError):
            return [disk, packed.read_archives(disk, archives, formats, LeftOut(), unlabelled, Guesses())]
    return [disk]


def _patients(tree: Folder, metadata: Mapping[ImageFile, ImageMetadata], data: Data) -> PatientResolver:
    """Find the patients of a folder whose layout is refused. Raises UsageError if `data.group_by` finds none."""
    unlabelled = msgspec.structs.replace(data, label_column=NONE, part_column=NONE)
    one_class = FolderLayout([tree], None, "", LabelLists(tree, LeftOut(), unlabelled, Guesses()))
    return PatientResolver(dict.fromkeys(metadata, 0), one_class, metadata, data, Guesses())


def _find(before: History, metadata: Mapping[ImageFile, ImageMetadata], patients: PatientResolver) -> list[_Sample]:
    """Return the recorded samples that these files hold, in the recorded order; [] if the files are other data."""
    records = expand_frames([ImageRecord(file, file.key, 0) for file in metadata], metadata, LeftOut())
    table = sample_table(records, metadata, patients)
    matches = history.match(before, table.names, table.contents)
    by_entry = dict(zip(matches.entries, records, strict=True))
    present = [entry for entry in before.entries if entry in by_entry]
    has_all_splits = {entry.is_test for entry in present} == {entry.is_test for entry in before.entries}
    if matches.altered or 2 * len(present) < len(before.entries) or not has_all_splits:
        return []
    return [(by_entry[entry]._replace(label=entry.label), entry.is_test, entry) for entry in present]


def _assign(
    before: History,
    samples: Sequence[_Sample],
    metadata: Mapping[ImageFile, ImageMetadata],
    patients: PatientResolver,
    data: Data,
) -> AssignedSamples:
    """Give the samples their splits. With folds all are training samples, from which the recorded fold is taken."""
    records = [record for record, _, _ in samples]
    entries = [entry for _, _, entry in samples]
    table = sample_table(records, metadata, patients)
    names = [name if entry is None else entry.name for name, entry in zip(table.names, entries, strict=True)]
    is_test = [in_test and data.folds is None for _, in_test, _ in samples]
    table = table._replace(names=names, given=is_test)
    assignment = train_test.assign(table, Past(before, before, []), SplitRules(keeps_given=True))
    assignment.warnings += map(str, train_test.patient_warnings(table.patients, is_test))
    return AssignedSamples(before.classes, records, assignment, "those that the run has recorded")


def _validation_part(listed: Listing, used: set[ImageFile]) -> AssignedSamples | None:
    """Return the listing's validation set, which no history records, without the run's samples and skipped formats."""
    if (valid := listed.valid) is None:
        return None

    def suffixes(files: Iterable[ImageFile]) -> set[str]:
        return {os.path.splitext(file.path)[1].lower() for file in files}

    skipped = suffixes(one.file for one in listed.parts.records) - suffixes(used)
    files = [one.file for one in valid.records]
    kept = [number for number, file in enumerate(files) if file not in used and skipped.isdisjoint(suffixes([file]))]
    assignment = Assignment(valid.assignment.samples.at(kept), [True] * len(kept), kept, Matches([None] * len(kept)))
    return AssignedSamples(valid.names, [valid.records[position] for position in kept], assignment)
