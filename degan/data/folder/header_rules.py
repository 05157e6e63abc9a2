"""The rules that the headers of all files decide together: which files are samples, and one common range for all CT."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from degan.data.dataset_summary import LeftOut, Unsettled
from degan.data.declared import UNUSED_PLANE
from degan.data.folder.image_format import ImageMetadata
from degan.data.folder.parts import OTHER_CLASS, ImageRecord, LabelledFiles
from degan.data.folder.reading import (
    ACQUIRED,
    CAPTURE,
    LOCALISER,
    MASK,
    SCREEN,
    SECTION,
    TEXT,
    Reading,
)
from degan.data.folder.tree import ImageFile
from degan.data.names import few, shown
from degan.data.pixels import CT, HOUNSFIELD, Scale, ask_for_window
from degan.errors import DataError
from degan.settings.schema.data import Data, Own

# The reason for skipping each image type. A dataset without acquired images uses the first of these types that it has.
REASONS = {
    CAPTURE: "secondary capture",
    LOCALISER: "localiser",
    MASK: "mask by its header",
    SCREEN: "dose screen or other screen capture",
}
OTHER_PLANE = "image of another plane than data.plane"
WITH_TEXT = "image with burned-in text"
_KEEP_TEXT = f"if the text identifies nobody, set data.extra_images: [{TEXT}]"


def select(
    labelled: LabelledFiles, facts: Mapping[ImageFile, ImageMetadata], data: Data, skips_text: bool, left_out: LeftOut
) -> LabelledFiles:
    """Drop the files whose headers mark them as non-samples, and any class that consists only of such files.

    Args:
        facts: the metadata of all files with a header.
        skips_text: whether files that declare burned-in text are dropped, unless `data.extra_images` keeps them.

    Raises:
        DataError: no image remains.
    """
    images = _images(labelled.records, facts)
    extras = _auxiliary_images(images, data)
    reasons = _skip_reasons(images, extras, data, skips_text)
    if images and len(reasons) == len(images):
        if WITH_TEXT in reasons.values():
            raise DataError(f"all images declare text in their pixels (BurnedInAnnotation); {_KEEP_TEXT}")
        raise DataError(f"data.plane: none of the images is {data.plane}; set it to their plane, or remove it")
    records = _drop_records(labelled.records, reasons, left_out)

    emptied = {record.label for record in labelled.records} - {record.label for record in records}
    kept_labels = [label for label in range(len(labelled.names)) if data.classes or label not in emptied]
    new_labels = {label: number for number, label in enumerate(kept_labels)}
    valid = _drop_records(
        labelled.valid,
        {record.file: OTHER_CLASS for record in labelled.valid if record.label not in new_labels},
        left_out,
    )
    samples = {file: header for file, header in images.items() if header and file not in reasons}
    return labelled._replace(
        names=tuple(labelled.names[label] for label in kept_labels),
        records=[record._replace(label=new_labels[record.label]) for record in records],
        valid=[record._replace(label=new_labels[record.label]) for record in valid],
        warnings=[
            *labelled.warnings,
            *_type_warnings(samples, extras, facts, data),
            *_text_warnings(labelled, images, reasons, data),
            *_plane_warnings(samples, data),
        ],
    )


def select_valid(
    labelled: LabelledFiles, facts: Mapping[ImageFile, ImageMetadata], data: Data, skips_text: bool, left_out: LeftOut
) -> LabelledFiles:
    """Like `select`, for the validation set. Call it afterwards, so that it cannot affect the other splits.

    Args:
        facts: the metadata of the files of all splits.
    """
    images = _images([*labelled.records, *labelled.valid], facts)
    reasons = _skip_reasons(images, _auxiliary_images(images, data), data, skips_text)
    return labelled._replace(valid=_drop_records(labelled.valid, reasons, left_out))


def ct_scale(files: Mapping[ImageFile, ImageMetadata], data: Data, reading: Reading) -> dict[str, Scale]:
    """Return the common scale of all CT, unless `data.window` sets it.

    This is the files' window if all have the same one, and else the full range, with which no new run starts. A site
    that does not compare its window with those of the others takes the full range too.
    """
    windows = {metadata.window for metadata in files.values() if metadata.window}
    if not windows or data.window or reading.ct_by_header:
        return {}
    is_uncompared = isinstance(data.split, Own) and data.is_external
    return {CT: HOUNSFIELD if len(windows) > 1 or is_uncompared else Scale(*windows.pop())}


def digest_suffix(files: Mapping[ImageFile, ImageMetadata], data: Data, reading: Reading) -> bytes:
    """Return what the decoding adds to the data's digest, if it transforms a file. Checkpoints store the digest."""
    scale = ct_scale(files, data, reading).get(CT)
    is_rescaled = scale and any(metadata.window and Scale(*metadata.window) != scale for metadata in files.values())
    is_transformed = is_rescaled or any(metadata.is_transformed for metadata in files.values())
    suffix = f"reading 2 {reading.plane}\0".encode() if is_transformed else b""
    if reading.applies_profiles and any(metadata.has_profile for metadata in files.values()):
        suffix += b"colour profiles\0"
    return suffix


def ct_warnings(files: Mapping[ImageFile, ImageMetadata], scales: Mapping[str, Scale], data: Data) -> Iterator[str]:
    """Ask for `data.window` if the CT files do not give one range, and warn of a window over different units."""
    windows = {metadata.window for metadata in files.values() if metadata.window}
    if others := [file for file, metadata in files.items() if metadata.other_unit]:
        problem = f"{len(others):,} CT files ({shown(others[0].path)}) have no window, and their RescaleType is not HU"
        if not data.window:
            fix = "set data.window to the values that are black and white, or list the files in data.exclude"
            yield Unsettled(f"{problem}, so their range is unknown; {fix}")
        elif any(metadata.window and not metadata.other_unit for metadata in files.values()):
            yield f"{problem}, but share data.window with CT in Hounsfield units; data.exclude omits them"
    elif data.window:
        return
    elif windows and scales.get(CT) == HOUNSFIELD:
        problem = "the CT images have no common window, and their whole range leaves a tissue few grey levels"
        yield Unsettled(f"{problem}; {ask_for_window(HOUNSFIELD)}")
    elif CT not in scales and len(windows) > 1:
        yield f"the CT images have {len(windows):,} different windows; set data.window to use the same one for all"


def _images(
    records: Sequence[ImageRecord], metadata: Mapping[ImageFile, ImageMetadata]
) -> dict[ImageFile, ImageMetadata | None]:
    """Return the files that have pixels, with their metadata; None for ordinary images, which are scanned later."""
    by_file = {one.file: None if one.file.reader is None else metadata[one.file] for one in records}
    return {file: header for file, header in by_file.items() if header is None or header.frames}


def _skip_reasons(
    images: Mapping[ImageFile, ImageMetadata | None], extras: Mapping[ImageFile, str], data: Data, skips_text: bool
) -> dict[ImageFile, str]:
    reasons = dict.fromkeys(_with_text(images, data) if skips_text else (), WITH_TEXT)
    off_plane = [
        file for file, metadata in images.items() if data.plane and metadata and set(metadata.planes) - {data.plane}
    ]
    reasons |= dict.fromkeys(off_plane, OTHER_PLANE)
    return reasons | {file: REASONS[image_type] for file, image_type in extras.items()}


def _with_text(images: Mapping[ImageFile, ImageMetadata | None], data: Data) -> list[ImageFile]:
    """Return the files that declare burned-in text, unless the user accepts it."""
    if TEXT in data.extra_images:
        return []
    return [file for file, metadata in images.items() if metadata and metadata.has_text]


def _text_warnings(
    labelled: LabelledFiles,
    images: Mapping[ImageFile, ImageMetadata | None],
    reasons: Mapping[ImageFile, str],
    data: Data,
) -> Iterator[str]:
    """Report the files that declare burned-in text. A class must not vanish with them, unless other sites have it."""
    files = _with_text(images, data)
    declare = "DICOM files declare text in their pixels (BurnedInAnnotation)"
    if used := [file for file in files if file not in reasons]:
        yield f"{len(used):,} {declare}, which this run learns ({shown(used[0].path)}); a new run leaves them out"
    if not (dropped := {file for file in files if reasons.get(file) == WITH_TEXT}):
        return

    text = f"{len(dropped):,} {declare}, and are left out"
    emptied = {one.label for one in labelled.records if one.file in dropped}
    emptied -= {one.label for one in labelled.records if one.file in images and one.file not in reasons}
    if emptied and not (isinstance(data.split, Own) and data.classes):
        names = few([labelled.names[label] for label in sorted(emptied)])
        yield Unsettled(f"{text}, so {names} has no images; {_KEEP_TEXT}, or else add them to data.exclude")
    else:
        yield f"{text}; {_KEEP_TEXT}"


def _drop_records(
    records: Sequence[ImageRecord], reasons: Mapping[ImageFile, str], left_out: LeftOut
) -> list[ImageRecord]:
    for record in records:
        if record.file in reasons:
            left_out.add(reasons[record.file], record.file.path)
    return [record for record in records if record.file not in reasons]


def _auxiliary_images(images: Mapping[ImageFile, ImageMetadata | None], data: Data) -> dict[ImageFile, str]:
    """Return the image type of each file that is not a sample."""
    types = {file: metadata.image_type if metadata else ACQUIRED for file, metadata in images.items()}
    present = set(types.values())
    main = next((each for each in (SECTION, ACQUIRED, *REASONS) if each in present), ACQUIRED)
    sample_types = {SECTION, ACQUIRED, main, *data.extra_images}
    extras = {file: image_type for file, image_type in types.items() if image_type not in sample_types}
    if main != ACQUIRED:
        return extras

    # Converted radiographs and photos are secondary captures too; keep those whose patient has no acquired image.
    acquired = {
        patient
        for file, metadata in images.items()
        if metadata and types[file] == ACQUIRED
        for patient in _patient_ids(metadata)
    }
    for file, metadata in images.items():
        if metadata and extras.get(file) == CAPTURE and acquired.isdisjoint(_patient_ids(metadata)):
            del extras[file]
    return extras


def _patient_ids(metadata: ImageMetadata) -> list[str]:
    """Return a file's patient and study IDs. All files that have neither count as one patient."""
    return list(filter(None, metadata.identifiers[:2])) or ([""] if metadata.identifiers else [])


def _type_warnings(
    samples: Mapping[ImageFile, ImageMetadata],
    extras: Mapping[ImageFile, str],
    metadata: Mapping[ImageFile, ImageMetadata],
    data: Data,
) -> Iterator[str]:
    """Warn if selecting by image type may be wrong: a patient loses all images, or auxiliary images are samples."""
    patients = {patient for header in samples.values() for patient in _patient_ids(header)}
    is_mixed = any(header.image_type != CAPTURE for header in samples.values())
    for image_type, reason in REASONS.items():
        patients_by_file = {file: _patient_ids(metadata[file]) for file in extras if extras[file] == image_type}
        lost = [file for file, patient in patients_by_file.items() if patient and patients.isdisjoint(patient)]
        if lost:
            yield (
                f"{len(lost):,} files of the type {reason} are left out, and their patients have no other image "
                f"({shown(lost[0].path)}); if they are samples, set data.extra_images: [{image_type}]"
            )
        used = [file for file, header in samples.items() if header.image_type == image_type]
        if used and image_type not in data.extra_images and (image_type != CAPTURE or is_mixed):
            text = (
                f"{len(used):,} files of the type {reason} are samples, because no acquired image accompanies them "
                f"({shown(used[0].path)}); check that they show no names, and set data.extra_images: [{image_type}]"
            )
            yield Unsettled(text) if image_type == SCREEN else text


def _plane_warnings(samples: Mapping[ImageFile, ImageMetadata], data: Data) -> Iterator[str]:
    planes = Counter(plane for metadata in samples.values() for plane in metadata.planes)
    if len(planes) > 1:
        counts = ", ".join(f"{count:,} {plane}" for plane, count in planes.most_common())
        yield f"the files have slices of several planes ({counts}); data.plane selects one"
    if data.plane and not planes:
        yield UNUSED_PLANE
