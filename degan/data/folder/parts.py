"""Maps the files of a folder to classes, lists them for `degan.data.train_test`, and describes its result.

A split column has precedence over the split folders.
"""

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from degan.data import train_test
from degan.data.dataset_summary import NO_PART, LeftOut, Unsettled
from degan.data.declared import class_map, find_class_index
from degan.data.folder.image_format import ImageMetadata
from degan.data.folder.layout import FolderLayout
from degan.data.folder.patients import PatientResolver
from degan.data.folder.tree import ImageFile
from degan.data.history import short_hash
from degan.data.names import normal, shown
from degan.data.train_test import COPY, MIN_TEST_IMAGES, ONE_PART, Assignment, Past, SampleTable, SplitRules
from degan.errors import DataError
from degan.settings.schema.data import NONE, Data, Own

NO_IMAGE = "DICOM file that is not an image"
BLANK = "blank slice"
OTHER_CLASS = "validation image of a class that is not trained on"


class ImageRecord(NamedTuple):
    """A sample: its file, its normalised path relative to its class folder, its label, and its frame or slice."""

    file: ImageFile
    name: bytes
    label: int
    frame: int = 0

    @property
    def key(self) -> bytes:
        """Unique among the samples of a folder."""
        return self.file.key + (b"\0%d" % self.frame if self.frame else b"")


class AssignedSamples(NamedTuple):
    """The samples of a folder, with their splits.

    Attributes:
        names: the class names.
        records: sorted by label and name.
        origin: a description of how the splits were determined.
    """

    names: tuple[str, ...]
    records: list[ImageRecord]
    assignment: Assignment
    origin: str = ""

    def of(self, is_test: bool) -> list[ImageRecord]:
        """Return the samples of the test set or of the training set."""
        return self.select(self.records, is_test)

    def select[T](self, column: Sequence[T], is_test: bool) -> list[T]:
        return [value for value, part in zip(column, self.assignment.is_test, strict=True) if part == is_test]

    def groups(self, is_test: bool, joins_copies: bool = True) -> list[int]:
        """Return a group number for each image of one split, shared within a patient or file, and by duplicates."""
        samples = self.assignment.samples
        numbers: dict[bytes, int] = {}
        groups = samples.joined(samples.groups) if joins_copies else samples.groups
        return [numbers.setdefault(group, len(numbers)) for group in self.select(groups, is_test)]


class LabelledFiles(NamedTuple):
    """The files of a folder that belong to a class.

    Attributes:
        records: one per file, sorted by label and name.
        is_test: whether each file is a test file, by path; None if the data provides no test set.
        valid: the files of the validation set that the data provides, which are not among `records`.
    """

    names: tuple[str, ...]
    records: list[ImageRecord]
    is_test: dict[str, bool] | None
    warnings: list[str]
    valid: Sequence[ImageRecord] = ()


def label(layout: FolderLayout, data: Data, left_out: LeftOut) -> LabelledFiles:
    """Map the folders, or a list's labels, to the classes. Raises DataError if no image maps to a class."""
    folders = [*((one, False) for one in layout.classes), *((one, True) for one in layout.tested or ())]
    if data.is_one_part:
        folders += [(one, False) for one in layout.validated]
    counts: Counter[str] = Counter()
    for folder, _ in folders:
        counts[shown(folder.name)] += len(folder.all_images())
    classes = class_map(data, counts)

    records: list[ImageRecord] = []
    is_test: dict[str, bool] = {}
    for folder, is_tested in folders:
        name = shown(folder.name)
        files = folder.all_images()
        prefix = normal(f"{folder.path}/")
        if name in classes.reasons:
            left_out.add(classes.reasons[name], *(file.path for file in files))
            continue
        records += [ImageRecord(file, file.key.removeprefix(prefix), classes.numbers[name]) for file in files]
        is_test |= {file.path: is_tested for file in files}
    records.sort(key=lambda record: (record.label, record.file.key))

    if data.is_one_part:
        return LabelledFiles(classes.classes, records, dict.fromkeys(is_test, False), classes.warnings)

    valid = _validation_records(layout, classes.classes, data, left_out)
    has_test = layout.tested is not None
    if column := layout.lists.parts:
        test = "test" if "test" in column.values() or (has_test and "valid" not in column.values()) else "valid"
        for path in list(is_test):
            if path in column and column[path] in ("train", test):
                is_test[path] = column[path] == test
            elif path in column or not has_test:
                left_out.add(NO_PART, *([] if path in column else [path]))
                del is_test[path]
        valid += [one for one in records if one.file.path in column and one.file.path not in is_test]
        records = [record for record in records if record.file.path in is_test]
        has_test = any(is_test.values())
    return LabelledFiles(classes.classes, records, is_test if has_test else None, classes.warnings, valid)


def _validation_records(
    layout: FolderLayout, names: tuple[str, ...], data: Data, left_out: LeftOut
) -> list[ImageRecord]:
    """Return the files of the validation folder. They add no class, so they cannot change the networks."""
    valid = []
    for folder in layout.validated:
        name = shown(folder.name)
        files = folder.all_images()
        prefix = normal(f"{folder.path}/")
        number = find_class_index(names, name, data)
        if number is None:
            left_out.add(OTHER_CLASS, *(file.path for file in files))
        else:
            valid += [ImageRecord(file, file.key.removeprefix(prefix), number) for file in files]
    return sorted(valid, key=lambda record: (record.label, record.file.key))


@dataclass(frozen=True)
class PartAssigner:
    labelled: LabelledFiles
    layout: FolderLayout
    patients: PatientResolver
    data: Data
    past: Past

    def divide(self, facts: Mapping[ImageFile, ImageMetadata], left_out: LeftOut) -> AssignedSamples:
        """Split the samples into the training and test sets.

        Args:
            facts: the metadata of all files with a header or, with a history, of all files. Duplicates are found only
                among these.

        Raises:
            DataError: `data.group_by` leaves no test images.
        """
        records = expand_frames(self.labelled.records, facts, left_out)
        samples = sample_table(records, facts, self.patients)
        if (given := self.labelled.is_test) is not None:
            samples = samples._replace(given=[given[path] for path in samples.paths])
        is_site = isinstance(self.data.split, Own)
        rules = SplitRules(self.data.is_private, min_test=MIN_TEST_IMAGES if is_site else 0, tops_up=is_site)
        parts = train_test.assign(samples, self.past, rules)
        left_out.add(COPY, *parts.copies)
        records, patients = [records[position] for position in parts.kept], parts.samples.patients
        if parts.unit in ("file", "slice") and any(patients) and self.data.group_by is not None:
            raise DataError(
                "data.group_by: no patient can be held out for testing, because no class has a second patient; "
                "add patients, or set data.group_by: none"
            )

        origin = self.layout.origin + ("" if given is not None else _describe_holdout(parts))
        used = self.layout.lists.used
        origin += "".join(f"; {' and '.join(uses)}: {shown(path)}" for path, uses in used.items() if uses)

        is_sliced = parts.unit == "slice" and any(parts.is_test) and len(set(samples.files)) < len(records)
        named = self.patients.named([record.file for record in records], facts)
        overlaps = train_test.patient_warnings(patients, parts.is_test)
        if not overlaps:
            # The user has chosen another unit than these patients.
            ignored = train_test.patient_warnings(named, parts.is_test)
            overlaps = [one.removesuffix(f"; {ONE_PART}") for one in ignored]
        if is_sliced:
            sliced = "no class has a second volume, so test slices come from volumes that are trained on"
            fix = "add volumes, or write data.group_by: none"
            overlaps.insert(0, sliced if self.data.group_by == NONE else Unsettled(f"{sliced}; {fix}"))
        parts.warnings = [*self.labelled.warnings, *parts.warnings, *overlaps]
        if any(patients) and (count := patients.count("")):
            parts.warnings.append(f"{count:,} images have no patient, so each counts as a separate patient")
        return AssignedSamples(self.labelled.names, records, parts, origin)

    def validation_part(
        self,
        files: Sequence[ImageRecord],
        facts: Mapping[ImageFile, ImageMetadata],
        parts: AssignedSamples,
        left_out: LeftOut,
    ) -> AssignedSamples:
        """Return the frames of the provided validation set, all of which are marked as test samples."""
        records = expand_frames(files, facts, left_out)
        samples = sample_table(records, facts, self.patients)
        valid = train_test.assign_validation(samples, parts.assignment, self.past)
        left_out.add(COPY, *valid.copies)
        for name, is_test in (("training", False), ("test", True)):
            others = set(parts.select(parts.assignment.samples.patients, is_test)) - {""}
            if shared := sum(patient in others for patient in valid.samples.patients):
                problem = f"{shared:,} of {len(valid.kept):,} validation images are from patients who also have {name}"
                valid.warnings.append(Unsettled(f"{problem} images; {ONE_PART}"))
        return AssignedSamples(parts.names, [records[position] for position in valid.kept], valid)


def sample_table(
    records: Sequence[ImageRecord], metadata: Mapping[ImageFile, ImageMetadata], patients: PatientResolver
) -> SampleTable:
    """List these frames. A file that is not yet scanned has a unique placeholder as its digest."""
    contents = [content_digest(one, metadata) if one.file in metadata else f"/{one.file.path}" for one in records]
    file_digests = [metadata[one.file].pixels if one.file in metadata else "" for one in records]
    return SampleTable(
        names=[short_hash(one.key) for one in records],
        contents=contents,
        labels=[one.label for one in records],
        pixels=[
            f"{digest}.{one.frame}" if digest else content
            for one, digest, content in zip(records, file_digests, contents, strict=True)
        ],
        patients=patients.of([one.file for one in records], metadata),
        files=[one.file.key for one in records],
        keys=[one.key for one in records],
        paths=[one.file.path for one in records],
    )


def _describe_holdout(parts: Assignment) -> str:
    if not parts.unit:
        return "; about a tenth of the patients, or files, is held out for testing"
    origin = "; a tenth of each class is held out for testing"
    if parts.unit == "patient":
        tested = set(itertools.compress(parts.groups, parts.is_test))
        origin += f", by patient ({len(tested):,} of {len(set(parts.groups)):,})"
    pixels = parts.samples.pixels
    copies = len(pixels) - len(set(pixels))
    if copies and len(set(pixels)) == len(set(zip(pixels, parts.is_test, strict=True))):
        origin += f"; copies of an image ({copies:,}) are in its part"
    return origin


def content_digest(record: ImageRecord, facts: Mapping[ImageFile, ImageMetadata]) -> str:
    return facts[record.file].digest + (f".{record.frame}" if record.frame else "")


def digest_input(
    records: Sequence[ImageRecord], classes: Sequence[str], files: Mapping[ImageFile, ImageMetadata]
) -> bytes:
    """Return the input of the digest: each image's class, name, size and sampled bytes."""
    return b"".join(
        b"%s\0%s\0%d\0%s" % (classes[one.label].encode(), one.name, one.file.size, content_digest(one, files).encode())
        for one in records
    )


def expand_frames(
    records: Sequence[ImageRecord], metadata: Mapping[ImageFile, ImageMetadata], left_out: LeftOut
) -> list[ImageRecord]:
    """Expand each file into one sample per frame or slice."""
    frames = []
    for record in records:
        header = metadata.get(record.file)
        if header is None or (header.frames == 1 and not header.blank):
            frames.append(record)
            continue
        left_out.add(
            BLANK if header.frames else NO_IMAGE, *[record.file.path] * (len(header.blank) if header.frames else 1)
        )
        frames += [record._replace(frame=number) for number in range(header.frames) if number not in header.blank]
    return frames
