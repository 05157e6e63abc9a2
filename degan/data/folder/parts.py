"""The parts of a folder, image by image.

The first of these decides on an image's part: a split column, the folders of the parts, the run's history, the
hold-out. The hold-out keeps the images of a patient together, and those of a volume.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from degan.data.dataset_summary import LeftOut
from degan.data.declared import class_among, class_map
from degan.data.folder import dicom, nifti, tables
from degan.data.folder.check import Facts
from degan.data.folder.layout import Layout
from degan.data.folder.tree import File
from degan.data.history import History, Matches, hashed, match
from degan.data.holdout import hold_out
from degan.data.names import normal, shown
from degan.errors import DataError
from degan.settings.schema.data import FOLDER, NONE, Data, Own

NO_IMAGE = "DICOM file that is not an image"
BLANK = "blank slice"
NO_PART = "image without train, val or test in the split column"
OTHER_CLASS = "validation image of a class that is not trained on"

# The metrics of a GAN compare with two test images at least.
_LEAST_AT_A_SITE = 2


class Picture(NamedTuple):
    """A sample: its file, its normal path relative to the folder of its class, its label, and its frame or slice."""

    file: File
    name: bytes
    label: int
    frame: int = 0

    @property
    def key(self) -> bytes:
        """Different for all samples of a folder."""
        return self.file.key + (b"\0%d" % self.frame if self.frame else b"")


@dataclass
class Parts:
    """The samples of a folder.

    Attributes:
        names: of the classes.
        pictures: by label and name.
        is_test: of each picture.
        matches: of each picture in the run's history.
        origin: where the parts come from, for the user.
        patients: of each image; "" where nothing names one.
        warnings: one sentence each.
    """

    names: tuple[str, ...]
    pictures: list[Picture]
    is_test: list[bool]
    matches: Matches
    origin: str
    patients: list[str]
    warnings: list[str] = field(default_factory=list)

    def of(self, is_test: bool) -> list[Picture]:
        """The pictures of one part."""
        return [picture for picture, its in zip(self.pictures, self.is_test, strict=True) if its == is_test]

    def groups(self, is_test: bool) -> list[int]:
        """A number for each image of one part; equal for those of one patient, and else for those of one file."""
        numbers: dict[str | File, int] = {}
        samples = zip(self.pictures, self.patients, self.is_test, strict=True)
        return [numbers.setdefault(who or one.file, len(numbers)) for one, who, part in samples if part == is_test]


class Labelled(NamedTuple):
    """The files of a folder that are of a class.

    Attributes:
        pictures: one for each file, by label and name.
        is_test: by the path of each file; None where the data names no test part.
        valid: the files of the data's own validation part, which are not among `pictures`.
    """

    names: tuple[str, ...]
    pictures: list[Picture]
    is_test: dict[str, bool] | None
    warnings: list[str]
    valid: Sequence[Picture] = ()


def label(layout: Layout, data: Data, left_out: LeftOut) -> Labelled:
    """Map the folders, or the labels of a list, onto the classes. Raises DataError: no image is of a class."""
    folders = [*((one, False) for one in layout.classes), *((one, True) for one in layout.tested or ())]
    if data.is_external:
        folders += [(one, False) for one in layout.validated]
    counts: Counter[str] = Counter()
    for folder, _ in folders:
        counts[shown(folder.name)] += len(folder.pictures())
    classes = class_map(data, counts)

    pictures: list[Picture] = []
    is_test: dict[str, bool] = {}
    for folder, is_tested in folders:
        name, files, prefix = shown(folder.name), folder.pictures(), normal(f"{folder.path}/")
        if name in classes.reasons:
            left_out.add(classes.reasons[name], *(file.path for file in files))
            continue
        pictures += [Picture(file, file.key.removeprefix(prefix), classes.numbers[name]) for file in files]
        is_test |= {file.path: is_tested for file in files}
    pictures.sort(key=lambda picture: (picture.label, picture.file.key))

    if data.is_external:
        return Labelled(classes.classes, pictures, dict.fromkeys(is_test, False), classes.warnings)

    valid = _validated(layout, classes.classes, data, left_out)
    has_test = layout.tested is not None
    if column := layout.lists.parts:
        test = "test" if "test" in column.values() or has_test and "valid" not in column.values() else "valid"
        for path in list(is_test):
            if path in column and column[path] in ("train", test):
                is_test[path] = column[path] == test
            elif path in column or not has_test:
                left_out.add(NO_PART, *([] if path in column else [path]))
                del is_test[path]
        valid += [one for one in pictures if one.file.path in column and one.file.path not in is_test]
        pictures = [picture for picture in pictures if picture.file.path in is_test]
        has_test = any(is_test.values())
    return Labelled(classes.classes, pictures, is_test if has_test else None, classes.warnings, valid)


def _validated(layout: Layout, names: tuple[str, ...], data: Data, left_out: LeftOut) -> list[Picture]:
    """The files of the validation folder. They add no class, so that the networks are the same without them."""
    valid = []
    for folder in layout.validated:
        name, files, prefix = shown(folder.name), folder.pictures(), normal(f"{folder.path}/")
        number = class_among(names, name, data)
        if number is None:
            left_out.add(OTHER_CLASS, *(file.path for file in files))
        else:
            valid += [Picture(file, file.key.removeprefix(prefix), number) for file in files]
    return sorted(valid, key=lambda picture: (picture.label, picture.file.key))


def validation_part(
    labelled: Labelled, layout: Layout, facts: Mapping[File, Facts], parts: Parts, data: Data, left_out: LeftOut
) -> Parts:
    """The frames of the data's own validation part, as samples without a test part. Raises as `divide`."""
    pictures = _frames(labelled.valid, facts, left_out)
    patients = [""] * len(pictures) if layout.is_first_release else _patients(pictures, layout, facts, data)
    valid = Parts(parts.names, pictures, [False] * len(pictures), Matches([]), "", patients)
    for name, is_test in (("training", False), ("test", True)):
        others = {who for who, part in zip(parts.patients, parts.is_test, strict=True) if who and part == is_test}
        if shared := sum(patient in others for patient in patients):
            valid.warnings.append(
                f"{shared:,} of {len(pictures):,} validation images are of patients who have {name} images too; give "
                "each patient one part"
            )
    return valid


def divide(
    labelled: Labelled,
    layout: Layout,
    facts: Mapping[File, Facts],
    earlier: History | None,
    data: Data,
    left_out: LeftOut,
) -> Parts:
    """Give each frame of the files its part.

    Args:
        facts: of all DICOM and NIfTI files; with a history, of all files.
        earlier: its samples keep their part.

    Raises:
        DataError: `data.group_by` names nothing that the images have, or leaves no test images.
    """
    pictures = _frames(labelled.pictures, facts, left_out)
    matches = Matches([None] * len(pictures))
    if earlier is not None:
        matches = match(earlier, [hashed(one.key) for one in pictures], [content_of(one, facts) for one in pictures])
    patients = [""] * len(pictures) if layout.is_first_release else _patients(pictures, layout, facts, data)
    parts = Parts(labelled.names, pictures, [], matches, layout.origin, patients, list(labelled.warnings))

    if labelled.is_test is not None:
        parts.is_test = [labelled.is_test[picture.file.path] for picture in pictures]
    else:
        _hold_out(parts, patients, data, isinstance(data.split, Own) and not layout.is_first_release)
    parts.origin += "".join(f"; {' and '.join(uses)}: {shown(path)}" for path, uses in layout.lists.used.items())

    trained = {patient for patient, is_test in zip(patients, parts.is_test, strict=True) if patient and not is_test}
    if shared := sum(is_test and patient in trained for patient, is_test in zip(patients, parts.is_test, strict=True)):
        parts.warnings.append(
            f"{shared:,} of {sum(parts.is_test):,} test images are of patients who have training images too, so the "
            "test results are too good"
        )
    if any(patients) and not all(patients):
        parts.warnings.append(f"{patients.count(''):,} images name no patient; each counts as a patient of its own")
    return parts


def content_of(picture: Picture, facts: Mapping[File, Facts]) -> str:
    """A digest of a sample's content."""
    return facts[picture.file].digest + (f".{picture.frame}" if picture.frame else "")


def _frames(pictures: Sequence[Picture], facts: Mapping[File, Facts], left_out: LeftOut) -> list[Picture]:
    """One picture for each frame or slice."""
    frames = []
    for picture in pictures:
        known = facts.get(picture.file)
        if known is None or (known.frames == 1 and not known.blank):
            frames.append(picture)
            continue
        left_out.add(
            BLANK if known.frames else NO_IMAGE, *[picture.file.path] * (len(known.blank) if known.frames else 1)
        )
        frames += [picture._replace(frame=number) for number in range(known.frames) if number not in known.blank]
    return frames


def _hold_out(parts: Parts, patients: Sequence[str], data: Data, is_site: bool) -> None:
    """Hold out whole patients; whole files where that leaves no test image, and else single slices."""
    labels = [picture.label for picture in parts.pictures]
    fixed = [None if entry is None else entry.is_test for entry in parts.matches.entries]
    files = [picture.file.key for picture in parts.pictures]
    of_patients = [b"\0" + normal(patient) if patient else file for patient, file in zip(patients, files, strict=True)]
    units = {"patient": of_patients} if any(patients) else {}
    units |= {"file": files, "slice": [picture.key for picture in parts.pictures]}

    for unit, groups in units.items():
        parts.is_test = hold_out(labels, groups, fixed, _LEAST_AT_A_SITE if is_site else 0)
        if any(parts.is_test):
            break
        if unit == "patient" and data.group_by is not None:
            raise DataError(
                "data.group_by: no patient can be held out for testing, because no class has a second one; add "
                "patients, or set data.group_by: none"
            )
    if is_site and unit != "patient":
        _top_up(parts, fixed, files)
    parts.origin += "; a tenth of each class is held out for testing"
    if unit == "patient":
        tested = {group for group, is_test in zip(groups, parts.is_test, strict=True) if is_test}
        parts.origin += f", by patient ({len(tested):,} of {len(set(groups)):,})"
    elif unit == "slice" and any(parts.is_test) and len(set(files)) < len(files):
        parts.warnings.append("no class has a second volume, so test slices come from volumes that are trained on")


def _top_up(parts: Parts, fixed: Sequence[bool | None], files: Sequence[bytes]) -> None:
    """Give a site with too few test images the only image of a class; other sites train on that class."""
    frames, wanted = Counter(files), min(_LEAST_AT_A_SITE, len(files) // 2)
    for number, file in enumerate(files):
        if sum(parts.is_test) >= wanted:
            return
        parts.is_test[number] |= fixed[number] is None and frames[file] == 1


def _patients(pictures: Sequence[Picture], layout: Layout, facts: Mapping[File, Facts], data: Data) -> list[str]:
    """The patient of each picture; "" where nothing names one. Raises DataError: `data.group_by` names nothing."""
    if data.group_by == NONE:
        return [""] * len(pictures)
    if data.group_by == FOLDER:
        return [layout.folder_of(picture.file) for picture in pictures]

    name = tables.plain(data.group_by or "patient")
    keywords = [tables.plain(keyword) for keyword in dicom.IDENTIFIERS]
    field = keywords.index(name) if name in keywords else 0 if name in tables.PATIENTS else None

    def patient(file: File) -> str:
        if listed := layout.lists.patients.get(file.path):
            return listed
        if field is not None and file in facts and (identifiers := facts[file].identifiers):
            # An anonymiser may empty the patient's ID, and keeps the images of a study together.
            return next(filter(None, identifiers[field:]), "")
        return nifti.subject(file.path) if field == 0 else ""

    patients = [patient(picture.file) for picture in pictures]
    if data.group_by is not None and not any(patients):
        raise DataError(
            f"data.group_by: no label list has a column {data.group_by!r}, and no DICOM header such a field; name "
            "your column, or set it to folder (one folder for each patient) or none"
        )
    return patients
