"""Assigns each image of a folder to a split.

In order of precedence, it uses a split column, the split folders, the run's history, or the hold-out. The
hold-out keeps together the images of a patient, the slices of a volume, and duplicates. Images that the initial weights
were trained on are never tested (`degan.data.overlap`).
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from degan.data import overlap
from degan.data.dataset_summary import NO_PART, LeftOut
from degan.data.declared import class_map, find_class_index
from degan.data.folder.check import ImageMetadata
from degan.data.folder.layout import FolderLayout
from degan.data.folder.patients import PatientResolver
from degan.data.folder.tree import ImageFile
from degan.data.history import History, Matches, Rules, match, short_hash
from degan.data.holdout import hold_out, hold_out_independently
from degan.data.names import normal, shown
from degan.errors import DataError
from degan.settings.schema.data import Data, Own

NO_IMAGE = "DICOM file that is not an image"
BLANK = "blank slice"
OTHER_CLASS = "validation image of a class that is not trained on"

# The metrics of a GAN need at least two test images.
_MIN_SITE_TEST_IMAGES = 2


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


@dataclass
class AssignedSamples:
    """The samples of a folder, with their splits.

    Attributes:
        names: the class names.
        records: sorted by label and name.
        is_test: whether each sample is a test sample.
        matches: each sample's entry in the run's history.
        origin: a description of how the splits were determined.
        patients: each sample's patient; "" if it is unknown.
        contents: each sample's digest as in a history, or a unique placeholder until it is known.
        pixels: likewise, but equal for all duplicates of an image.
        warnings: one sentence each.
    """

    names: tuple[str, ...]
    records: list[ImageRecord]
    is_test: list[bool]
    matches: Matches
    origin: str
    patients: list[str]
    contents: list[str]
    pixels: list[str]
    warnings: list[str] = field(default_factory=list)

    def of(self, is_test: bool) -> list[ImageRecord]:
        """Return the samples of the test set or of the training set."""
        return [record for record, in_test in zip(self.records, self.is_test, strict=True) if in_test == is_test]

    def groups(self, is_test: bool, joins_copies: bool = True) -> list[int]:
        """Return a group number for each image of one split, shared within a patient or file, and by duplicates."""
        numbers: dict[bytes, int] = {}
        samples = zip(self.joined(self.group_names) if joins_copies else self.group_names, self.is_test, strict=True)
        return [numbers.setdefault(group, len(numbers)) for group, part in samples if part == is_test]

    @property
    def group_names(self) -> list[bytes]:
        """Each image's group name: its patient, or else its file."""
        samples = zip(self.patients, self.records, strict=True)
        return [b"\0" + normal(patient) if patient else record.file.key for patient, record in samples]

    def joined(self, groups: Sequence[bytes]) -> list[bytes]:
        """Merge the groups that contain duplicates of the same image."""
        return overlap.merge_groups(groups, self.pixels, {group for group in groups if group.startswith(b"\0")})

    def without(self, is_left_out: Sequence[bool]) -> AssignedSamples:
        """Return a copy without the marked samples."""
        return replace(
            self,
            records=overlap.drop_marked(self.records, is_left_out),
            is_test=overlap.drop_marked(self.is_test, is_left_out),
            matches=self.matches._replace(entries=overlap.drop_marked(self.matches.entries, is_left_out)),
            patients=overlap.drop_marked(self.patients, is_left_out),
            contents=overlap.drop_marked(self.contents, is_left_out),
            pixels=overlap.drop_marked(self.pixels, is_left_out),
        )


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
    if data.is_external:
        folders += [(one, False) for one in layout.validated]
    counts: Counter[str] = Counter()
    for folder, _ in folders:
        counts[shown(folder.name)] += len(folder.all_images())
    classes = class_map(data, counts, by_value=layout.rules == Rules.CURRENT)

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

    if data.is_external:
        return LabelledFiles(classes.classes, records, dict.fromkeys(is_test, False), classes.warnings)

    valid = _validation_records(layout, classes.classes, data, left_out)
    has_test = layout.tested is not None
    if column := layout.lists.parts:
        test = "test" if "test" in column.values() or has_test and "valid" not in column.values() else "valid"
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
    """Assigns each sample to a split.

    Attributes:
        earlier: a history whose samples keep their splits.
        is_resumed: whether `earlier` is the run's own history.
        inherited: the digests of the samples that the initial weights were trained on.
    """

    labelled: LabelledFiles
    layout: FolderLayout
    patients: PatientResolver
    data: Data
    earlier: History | None
    is_resumed: bool
    inherited: frozenset[str]

    def divide(self, facts: Mapping[ImageFile, ImageMetadata], left_out: LeftOut) -> AssignedSamples:
        """Split the samples into the training and test sets.

        Args:
            facts: the metadata of all DICOM and NIfTI files or, with a history, of all files. Duplicates are found only
                among these.

        Raises:
            DataError: `data.group_by` leaves no test images.
        """
        parts = self._unassigned(self.labelled.records, facts, left_out)
        parts.warnings += self.labelled.warnings
        if self.earlier is not None:
            parts.matches = match(self.earlier, [short_hash(one.key) for one in parts.records], parts.contents)

        if (is_test := self.labelled.is_test) is None:
            self._hold_out(parts)
        else:
            provided = [is_test[record.file.path] for record in parts.records]
            parts.is_test, warnings = overlap.adjust_for_warm_start(
                provided, parts.contents, self._inherited(parts), parts.matches.entries, self.is_resumed
            )
            parts.warnings += warnings
            if self.layout.rules == Rules.CURRENT:
                parts = _drop_duplicates(
                    parts, parts.is_test, overlap.training_digests(parts.pixels, parts.is_test), left_out
                )
        used = self.layout.lists.used
        parts.origin += "".join(f"; {' and '.join(uses)}: {shown(path)}" for path, uses in used.items() if uses)

        parts.warnings += self._leakage_warnings(parts, parts.is_test, parts, "test")
        named = self.patients.named([record.file for record in parts.records], facts)
        parts.warnings += overlap.patient_warnings(parts.patients, parts.is_test) or overlap.patient_warnings(
            named, parts.is_test
        )
        if any(parts.patients) and not all(parts.patients):
            count = parts.patients.count("")
            parts.warnings.append(f"{count:,} images have no patient, so each counts as a separate patient")
        return parts

    def validation_part(
        self,
        files: Sequence[ImageRecord],
        facts: Mapping[ImageFile, ImageMetadata],
        parts: AssignedSamples,
        left_out: LeftOut,
    ) -> AssignedSamples:
        """Return the frames of the provided validation set, none of which is marked as a test sample."""
        valid = self._unassigned(files, facts, left_out)
        valid = _drop_duplicates(
            valid, [True] * len(valid.records), {*parts.pixels, *self._inherited_pixels(valid)}, left_out
        )
        valid.warnings += self._leakage_warnings(valid, [True] * len(valid.records), parts, "validation")
        for name, is_test in (("training", False), ("test", True)):
            others = {who for who, part in zip(parts.patients, parts.is_test, strict=True) if who and part == is_test}
            if shared := sum(patient in others for patient in valid.patients):
                valid.warnings.append(
                    f"{shared:,} of {len(valid.records):,} validation images are from patients who also have {name} "
                    "images; keep each patient in one part"
                )
        return valid

    def _inherited_pixels(self, parts: AssignedSamples) -> set[str]:
        inherited = self._inherited(parts)
        return {one for one, content in zip(parts.pixels, parts.contents, strict=True) if content in inherited}

    def _inherited(self, parts: AssignedSamples) -> frozenset[str]:
        """Return `inherited`, plus the digests of the samples whose pixels match an inherited one."""
        samples = zip(parts.contents, parts.pixels, strict=True)
        return self.inherited.union(content for content, pixels in samples if pixels in self.inherited)

    def _leakage_warnings(
        self, samples: AssignedSamples, is_evaluated: Sequence[bool], parts: AssignedSamples, name: str
    ) -> list[str]:
        """Warn of evaluated samples that this run, or its initial weights, train on."""
        evaluated = list(itertools.compress(samples.pixels, is_evaluated))
        trained = overlap.training_digests(parts.pixels, parts.is_test)
        return overlap.warnings(evaluated, trained, self._inherited_pixels(samples), name)

    def _unassigned(
        self, files: Sequence[ImageRecord], metadata: Mapping[ImageFile, ImageMetadata], left_out: LeftOut
    ) -> AssignedSamples:
        records = _expand_frames(files, metadata, left_out)
        contents = [content_digest(one, metadata) if one.file in metadata else f"/{one.file.path}" for one in records]
        file_digests = [metadata[one.file].pixels if one.file in metadata else "" for one in records]
        return AssignedSamples(
            names=self.labelled.names,
            records=records,
            is_test=[False] * len(records),
            matches=Matches([None] * len(records)),
            origin=self.layout.origin,
            patients=self.patients.of([record.file for record in records], metadata),
            contents=contents,
            pixels=[
                f"{digest}.{one.frame}" if digest else content
                for one, digest, content in zip(records, file_digests, contents, strict=True)
            ],
        )

    def _hold_out(self, parts: AssignedSamples) -> None:
        """Hold out whole patients. If that gives no test image, fall back to whole files, and then to single slices."""
        if self.data.is_private:
            earlier = [None if entry is None else entry.is_test for entry in parts.matches.entries]
            parts.is_test = hold_out_independently(parts.group_names, earlier)
            parts.origin += "; about a tenth of the patients, or files, is held out for testing"
            return

        is_site = isinstance(self.data.split, Own) and not self.layout.is_first_release
        labels = [record.label for record in parts.records]
        fixed = overlap.fixed_parts(parts.matches.entries, parts.contents, self._inherited(parts), self.is_resumed)
        files = [record.file.key for record in parts.records]
        units = [("patient", parts.group_names)] if any(parts.patients) else []
        units += [("file", files), ("slice", [record.key for record in parts.records])]
        if self.layout.rules == Rules.CURRENT and len(set(parts.pixels)) < len(parts.pixels):
            units = [(unit, one) for unit, groups in units for one in (parts.joined(groups), groups)]

        for unit, groups in units:
            if unit != "patient" and any(parts.patients) and self.data.group_by is not None:
                raise DataError(
                    "data.group_by: no patient can be held out for testing, because no class has a second patient; "
                    "add patients, or set data.group_by: none"
                )
            parts.is_test = hold_out(labels, groups, fixed, _MIN_SITE_TEST_IMAGES if is_site else 0)
            if any(parts.is_test):
                break
        if is_site and unit != "patient":
            _top_up_test_set(parts, fixed, files)

        parts.origin += "; a tenth of each class is held out for testing"
        if unit == "patient":
            tested = {group for group, is_test in zip(groups, parts.is_test, strict=True) if is_test}
            parts.origin += f", by patient ({len(tested):,} of {len(set(groups)):,})"
        elif unit == "slice" and any(parts.is_test) and len(set(files)) < len(files):
            parts.warnings.append("no class has a second volume, so test slices come from volumes that are trained on")
        copies = len(parts.pixels) - len(set(parts.pixels))
        if copies and len(set(parts.pixels)) == len(set(zip(parts.pixels, parts.is_test, strict=True))):
            parts.origin += f"; copies of an image ({copies:,}) are in its part"


def content_digest(record: ImageRecord, facts: Mapping[ImageFile, ImageMetadata]) -> str:
    """Return the digest of a sample's content."""
    return facts[record.file].digest + (f".{record.frame}" if record.frame else "")


def _expand_frames(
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


def _drop_duplicates(
    parts: AssignedSamples, is_evaluated: Sequence[bool], used: Collection[str], left_out: LeftOut
) -> AssignedSamples:
    are_copies = overlap.mark_copies(parts.pixels, is_evaluated, used)
    paths = [record.file.path for record, is_copy in zip(parts.records, are_copies, strict=True) if is_copy]
    parts.warnings += overlap.leave_out(paths, left_out)
    return parts.without(are_copies)


def _top_up_test_set(parts: AssignedSamples, fixed: Sequence[bool | None], files: Sequence[bytes]) -> None:
    """If a site has too few test images, also hold out a class's only image; other sites train on that class."""
    frames = Counter(files)
    copies = Counter(parts.pixels)
    target = min(_MIN_SITE_TEST_IMAGES, len(files) // 2)
    for number, file in enumerate(files):
        if sum(parts.is_test) >= target:
            return
        parts.is_test[number] |= fixed[number] is None and frames[file] == copies[parts.pixels[number]] == 1
