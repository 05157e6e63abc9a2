"""Builds the dataset of an image folder, and its sources. By default it has 1 channel if all files are greyscale."""

from __future__ import annotations

import contextlib
import functools
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from degan.compat import first_release, unrecorded_runs
from degan.data import history, npz
from degan.data.archives.index import format_of
from degan.data.archives.member import on_disk, open_file
from degan.data.base import Content, Indices, Source, as_digests, scale_pixels, sha256_of
from degan.data.data_set import DIGEST_DIGITS, PARTS, DataSet, Part, root_of
from degan.data.dataset_summary import DAMAGED, UNREADABLE, LeftOut, Unsettled
from degan.data.declared import UNUSED_WINDOW
from degan.data.discarded import EXTRA_CHANNEL
from degan.data.extras import BY_CODE
from degan.data.folder import ambiguities, header_rules, layout, layout_warnings, packed, patients
from degan.data.folder.check import SKIP_UNREADABLE, ImageScanner, read_extremes, unreadable_error
from degan.data.folder.image_format import ImageFormat, ImageMetadata
from degan.data.folder.parts import AssignedSamples, ImageRecord, LabelledFiles, PartAssigner, content_digest, label
from degan.data.folder.reading import LATEST, WITHOUT_PROFILES, Reading
from degan.data.folder.tree import ImageFile, heic_fix, is_label_list, skip_reason
from degan.data.formats import Formats
from degan.data.guesses import Guesses
from degan.data.history import History, Rules
from degan.data.holdout import EMPTY_HOLDOUT_HINT
from degan.data.names import few, shown
from degan.data.pixels import COLOUR, CT, FILE_RANGE, RULE_OF_8_BITS, WIDE_KINDS, Ranges, Scale, decode, to_pixels
from degan.data.preprocessing import Preprocessing
from degan.data.scaling import Scaling
from degan.data.train_test import Past
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data, Own
from degan.utils import memory
from degan.utils.paths import outer_path

_UNKNOWN_ANCESTOR = (
    "init_from: the earlier run kept no list of its images, and the folder has changed, so a test image may have been "
    "trained on; test on new images only"
)


def folder(data: Data, formats: Sequence[ImageFormat]) -> DataSet:
    """List and scan the images below `data.root`, using the cache where possible.

    Raises:
        DataError: the folder is missing or empty, its splits are ambiguous, a class has no images, a test class is not
            a training class, or images are unreadable.
    """
    root = root_of(data, layout.EXPECTED)
    if (archive := npz.find(root)) is not None:
        return npz.dataset(data, archive)
    outer = outer_path(root)
    if outer.is_file() and not format_of(outer.name):
        raise DataError(
            f"data.root: {shown(outer)} is a file, but not a zip, tar, Parquet or .npz file; unpack it and set "
            f"data.root to the folder, or {BY_CODE}"
        )
    if format_of(root.name) and not outer.exists():
        raise DataError(f"data.root: there is no file {shown(root)}; name one archive, or the folder of all shards")
    if not root.is_dir() and not outer.is_file():
        raise DataError(
            f"data.root: there is no folder {shown(root)}; it should hold {layout.EXPECTED}. This data is not "
            "downloaded: put your images there, or set data.root to their folder"
        )

    build = functools.partial(_build, root, formats, data)
    before = history.load_for_run(data)
    if data.is_external:
        # The history's rules for folders and lists apply only to the run's own data.
        return build(before, Rules.CURRENT)
    if before is None and (stored := unrecorded_runs.first_release_info(data)):
        before = first_release.recover_history(build, *stored)
    elif before is None and (classes := unrecorded_runs.unrecorded_classes(data)):
        with contextlib.suppress(UsageError):
            recovered = build(None, Rules.WITHOUT_LISTS, version=WITHOUT_PROFILES).history
            before = recovered if recovered is not None and recovered.classes == classes else None
    if before is not None:
        return build(before, before.rules)

    stored = unrecorded_runs.ancestor_without_history(data, root)
    ancestor = first_release.recover_history(build, *stored) if stored else None
    data_set = build(None, Rules.CURRENT, ancestor=ancestor)
    return replace(data_set, warnings=[*data_set.warnings, _UNKNOWN_ANCESTOR]) if stored and not ancestor else data_set


def _build(
    root: Path,
    formats: Sequence[ImageFormat],
    data: Data,
    before: History | None,
    rules: Rules,
    existed: Callable[[ImageFile], bool] | None = None,
    version: int = LATEST,
    ancestor: History | None = None,
) -> DataSet:
    """Build the dataset of a folder.

    Args:
        before: the run's history.
        existed: selects the files to use; None for all.
        version: the version of the decoding rules, unless the history has one.
        ancestor: the reconstructed history of `init_from`, if that run kept none.
    """
    left_out = LeftOut()
    guesses = Guesses()
    is_first_release = rules <= Rules.FIRST_LISTS
    tree = packed.read_root(root, formats, left_out, data, rules, guesses)
    if unmatched := sorted(set(data.exclude).difference(*(each.excluded for each in tree.walk()))):
        guesses.warn(f"data.exclude: nothing matches {few(unmatched)}; correct it, or remove it")
    others = [path for each in tree.walk() for path in each.others]
    model = Preprocessing.of_evaluated_model(data)
    reading = Reading(before.reading if before else (model and model.reading) or version, data.plane)
    scanner = ImageScanner(root, tree.all_images(), reading)
    for each in tree.walk() if existed else ():
        each.files = list(filter(existed, each.files))
    if data.skip_unreadable:
        damaged = scanner.unreadable(tree.all_images())
        left_out.add(DAMAGED, *(file.path for file in damaged))
        tree.remove(set(damaged))
    try:
        folder_layout = layout.find(tree, left_out, data, rules, guesses)
        folder_layout = patients.merge_patient_folders(folder_layout, data, scanner.check, guesses)
        folder_layout = ambiguities.resolve(folder_layout, tree, others, data, guesses)
        labelled = label(folder_layout, data, left_out)
    except DataError as error:
        if not tree.encoding_warning:
            raise
        raise DataError(f"{error}; a likely cause: {tree.encoding_warning}") from None
    _uncount_label_file(folder_layout, tree.root, others, left_out)

    past = Past(None, ancestor, sorted(ancestor.trained), rules) if ancestor else Past.load(data, before)
    past = past._replace(version=rules)
    earlier = past.earlier
    labelled = _drop_unreadable(labelled, scanner, left_out, guesses)
    headers = scanner.check([one.file for one in labelled.records if earlier or past.inherited or one.file.reader])
    labelled = header_rules.select(labelled, headers, data, reading, left_out)
    labels = {record.file: record.label for record in labelled.records}
    patient_ids = patients.PatientResolver(labels, folder_layout, headers, data, guesses)
    assigner = PartAssigner(labelled, folder_layout, patient_ids, data, past)

    # Split once before duplicates are known, so that test files can be decoded the first time that they are opened.
    if labels.keys() - headers.keys():
        tested = assigner.divide(headers, LeftOut()).of(is_test=True)
        headers |= scanner.check(list(labels), [record.file for record in tested])
    parts = assigner.divide(headers, left_out)
    records = {"train": parts.of(is_test=False), "test": parts.of(is_test=True)}
    if not records["train"]:
        raise DataError(f"data.root: {shown(root)} leaves no images for training; mark some as train, or add some")
    may_lack_test = isinstance(data.split, Own) or data.is_one_part or data.folds is not None
    if not records["test"] and earlier and any(one.is_test for one in earlier.entries) and not data.is_one_part:
        raise DataError(f"data.root: {shown(root)} has none of the run's test images; restore them, or add new images")
    if not records["test"] and not may_lack_test and data.is_private:
        raise DataError(f"data.root: {shown(root)} leaves no images for testing; {EMPTY_HOLDOUT_HINT}")
    if not records["test"] and not may_lack_test:
        other = (
            ", or set data.label_column: none if the folders are not classes" if len(folder_layout.classes) > 1 else ""
        )
        raise DataError(
            f"data.root: {shown(root)} leaves no images for testing; give every class at least two images{other}"
            f"{heic_fix(left_out)}"
        )

    train, test = (list(dict.fromkeys(record.file for record in records[part])) for part in PARTS)
    files = scanner.check([*train, *test], test or train)
    if data.channels == 1:
        # Only its pixels show whether an RGB file loses colour.
        rgb = [file for file, metadata in files.items() if metadata.kind == COLOUR and file.reader is None]
        files |= scanner.check(rgb, rgb)
    revision = header_rules.digest_suffix(files, data, reading)
    contents = {part: revision + _digest_input(records[part], parts.names, files) for part in PARTS}
    digest_input = [b"\0part\0" + content for content in contents.values()]

    # A resumed run keeps its number of channels and its scaling.
    has_colour = any(metadata.kind == COLOUR for metadata in files.values())
    ranges = _ranges(files)
    scales = _scales(ranges, files, data, is_site=isinstance(data.split, Own) and not is_first_release)
    scales |= header_rules.ct_scale(files, data, reading)
    properties = _FolderProperties(
        root=root,
        classes=parts.names,
        channels=data.channels or (before.channels if before else 3 if has_colour else 1),
        scales=scales | before.scales if before and not data.window else scales,
        digest=sha256_of(digest_input)[:DIGEST_DIGITS],
        reading=reading,
        model=model,
        files=dict(files),
    )
    current, changes = history.update_history(before, _build_history(parts, properties, past), parts.assignment.matches)
    sizes = sorted({metadata.size for metadata in files.values()}, key=lambda size: (math.prod(size), size))

    def read(part: Part) -> FolderSource:
        return _source(parts, part == "test", contents[part], properties, min(sizes[0]), not data.is_private)

    valid = None
    valid_warnings = []
    try:
        if labelled.valid:
            valid_files = list(dict.fromkeys(one.file for one in labelled.valid))
            metadata = scanner.check(valid_files, valid_files)
            labelled = header_rules.select_valid(labelled, headers | metadata, data, reading, left_out)
            metadata = {one.file: metadata[one.file] for one in labelled.valid}
            valid_samples = assigner.validation_part(labelled.valid, metadata, parts, left_out)
            valid = _valid_source(valid_samples, metadata, properties, min(sizes[0]))
            valid_warnings = valid_samples.assignment.warnings
    except DataError as error:
        # The weights do not depend on the validation set, so a problem with it is only a warning.
        valid_warnings = [f"the validation part is not used: {error}"]

    scale_warnings = list(header_rules.ct_warnings(files, properties.scales, data))
    if not data.window and (problem := ranges.ct_without_window(properties.scales)):
        scale_warnings.append(Unsettled(problem))
    return DataSet(
        read,
        parts=parts.origin,
        values=_describe_scaling(files, properties.scales),
        root=root,
        sizes=(sizes[0], sizes[-1]),
        scales=properties.scales,
        left_out=left_out,
        warnings=[
            *guesses.warnings,
            *layout_warnings.class_warnings(folder_layout, parts, data, left_out),
            *layout_warnings.skipped_warnings(left_out, rules),
            *valid_warnings,
            *layout_warnings.subfolder_warnings(folder_layout, parts, data, guesses),
            *layout_warnings.file_warnings(files, {} if model else properties.scales),
            *layout_warnings.loss_warnings(files, properties.channels),
            *([] if model else scale_warnings),
            *([UNUSED_WINDOW] if data.window and not scales else []),
        ],
        content=lambda: digest_input,
        history=current,
        changes=changes,
        valid=valid,
        proposed=guesses.proposed,
        files=len(files) + len(labelled.valid),
        is_test_given=labelled.is_test is not None,
        remarks=properties.remarks,
    )


def _uncount_label_file(found: layout.FolderLayout, root: Path, others: Sequence[str], left_out: LeftOut) -> None:
    """Remove `data.label_file` from `left_out`, where the listing has counted it by its suffix."""
    for reason in {skip_reason(path) for path in found.lists.used if not is_label_list(path, found.rules)}:
        counted = [path for path in others if skip_reason(path) == reason and not is_label_list(path, found.rules)]
        unused = [path for path in counted if not found.lists.is_used(root, path)]
        if len(unused) < len(counted):
            left_out.pop(reason, None)
            left_out.add(reason, *unused)


def _source(
    parts: AssignedSamples,
    is_test: bool,
    content: bytes,
    common: _FolderProperties,
    image_size: int,
    joins_copies: bool,
) -> FolderSource:
    source = FolderSource(parts.of(is_test), content, common, image_size)
    source.groups = np.array(parts.groups(is_test, joins_copies), dtype=np.int64)
    source.patient_keys = parts.select(parts.assignment.samples.groups, is_test)
    source.file_sizes = [common.files[one.file].size for one in source.records]
    source.file_digests = [content_digest(one, common.files) for one in source.records]
    return source


def _valid_source(
    valid: AssignedSamples, files: dict[ImageFile, ImageMetadata], properties: _FolderProperties, image_size: int
) -> FolderSource | None:
    """Build the validation source. Raises DataError if the training images give no scale for its values."""
    if (
        kinds := {metadata.kind for metadata in files.values() if metadata.kind in WIDE_KINDS}
        - properties.scales.keys()
    ):
        raise DataError(f"it has {min(kinds)}, but the other parts have none; save all images in the same format")
    content = _digest_input(valid.records, valid.names, files)
    return _source(valid, True, content, replace(properties, files=files), image_size, joins_copies=True) or None


def _drop_unreadable(
    labelled: LabelledFiles, scanner: ImageScanner, left_out: LeftOut, guesses: Guesses
) -> LabelledFiles:
    """Drop unreadable medical files if every class has ordinary images, so that a run on those alone can resume."""
    medical = [record.file for record in labelled.records if record.file.reader is not None]
    classes = {record.label for record in labelled.records}
    if classes != {record.label for record in labelled.records if record.file.reader is None}:
        return labelled
    try:
        scanner.check(medical)
    except DataError as error:
        failed = {file for file in medical if not scanner.is_scanned(file)}
        left_out.add(UNREADABLE, *(file.path for file in medical if file in failed))
        problem = str(error).removesuffix(f"; {SKIP_UNREADABLE}")
        guesses.warn(Unsettled(f"{len(failed):,} DICOM or NIfTI files are left out: {problem}; {SKIP_UNREADABLE}"))
        return labelled._replace(records=[record for record in labelled.records if record.file not in failed])
    return labelled


def _build_history(parts: AssignedSamples, properties: _FolderProperties, past: Past) -> History:
    samples = parts.assignment.samples
    return past.record(
        properties.digest,
        parts.assignment.entries,
        classes=parts.names,
        channels=properties.channels,
        scales=properties.scales,
        is_first_release=past.version <= Rules.FIRST_LISTS,
        pixels={one: pixels for one, pixels in zip(samples.contents, samples.pixels, strict=True) if one != pixels},
        reading=properties.reading.version,
        formats=Formats.of([metadata.format for metadata in properties.files.values()]),
    )


@dataclass(frozen=True)
class _FolderProperties:
    """What all splits of a folder have in common.

    Attributes:
        scales: the ranges of a training on this folder.
        model: the preprocessing of a model that has trained on other data; its ranges have priority.
    """

    root: Path
    classes: Sequence[str]
    channels: int
    scales: dict[str, Scale]
    digest: str
    reading: Reading
    model: Preprocessing | None
    files: dict[ImageFile, ImageMetadata]

    def scales_of(self, file: ImageFile) -> dict[str, Scale]:
        scaling = None if self.model is None else Scaling.of(self.model, self.files[file].format)
        return self.scales if scaling is None or scaling.is_missing else scaling.scales

    def remarks(self) -> LeftOut:
        """Return `DataSet.remarks`. Raises DataError if a file is unreadable."""
        remarks = LeftOut()
        if self.model is None:
            return remarks
        for file, metadata in self.files.items():
            extremes = functools.partial(read_extremes, self.root / file.path, file, metadata)
            scaling = Scaling.of(self.model, metadata.format)
            try:
                for remark in scaling.evaluation_remarks(extremes, self.scales.get(metadata.format.kind)):
                    remarks.add(remark, file.path)
            except Exception as error:  # The decoders raise many exception types.
                raise unreadable_error(self.root / file.path, error) from None
        return remarks


class FolderSource(Source):
    """One split of a folder. An image is decoded on first use, and cached as uint8 if all images fit in memory."""

    def __init__(
        self, records: Sequence[ImageRecord], content: bytes, common: _FolderProperties, image_size: int
    ) -> None:
        labels = [record.label for record in records]
        super().__init__(labels, common.classes, (common.channels, image_size, image_size))
        self.data_digest = common.digest
        self.records = records
        self.file_digests: Sequence[str | None] = [None] * len(records)
        self.origins = np.array([record.file.path for record in records], object)
        self._content = content
        self._common = common

        # An empty array's pages take no memory until an image is written to them.
        shape = len(records), *self.sample_shape
        self._pixels = memory.shared_bytes(shape) if math.prod(shape) <= memory.free_bytes() / 2 else None
        self._is_decoded = memory.shared_bytes([len(records)]).view(bool)

    def take(self, indices: Indices) -> torch.Tensor:
        return scale_pixels(self.compact(indices))

    def compact(self, indices: Indices) -> torch.Tensor:
        chosen = np.asarray(indices, dtype=np.int64)
        if self._pixels is None:
            pixels = [self._decode([index])[0] for index in chosen]
            return torch.from_numpy(np.array(pixels, dtype=np.uint8).reshape(-1, *self.sample_shape))
        for index in np.unique(chosen[~self._is_decoded[chosen]]):
            if not self._is_decoded[index]:
                # A volume is read in one piece, so cache all its slices.
                same_file = self._indices_in_same_file(int(index) % len(self))
                self._pixels[same_file] = self._decode(same_file)
                self._is_decoded[same_file] = True
        return torch.from_numpy(self._pixels[chosen])

    def content(self) -> Content:
        model = [] if self._common.model is None else [repr(self._common.model).encode()]
        # Keeps this key of cached networks apart from that of a decoder that made transparent pixels black.
        has_alpha = any(EXTRA_CHANNEL in metadata.losses for metadata in self._common.files.values())
        background = [b"on white"] if has_alpha else []
        return [repr(sorted(self._common.scales.items())).encode(), self._content, *model, *background]

    def sample_digests(self) -> np.ndarray:
        return as_digests(self.file_digests)

    def resized(self, image_size: int) -> Source:
        source = FolderSource(self.records, self._content, self._common, image_size)
        source.groups = self.groups
        source.file_digests = self.file_digests
        return source

    def _indices_in_same_file(self, index: int) -> list[int]:
        """Return the indices of the samples from the same file, which are consecutive."""
        file = self.records[index].file
        first = index
        last = index
        while first > 0 and self.records[first - 1].file == file:
            first -= 1
        while last + 1 < len(self) and self.records[last + 1].file == file:
            last += 1
        return list(range(first, last + 1))

    def _decode(self, indices: list[int]) -> list[np.ndarray]:
        """Decode samples of one file, each as uint8 (*sample_shape). Raises DataError if the file is unreadable."""
        file = self.records[indices[0]].file
        frames = [self.records[index].frame for index in indices]
        path = self._common.root / file.path
        scales = self._common.scales_of(file)
        try:
            return decode_file(path, file, frames, self.sample_shape, scales, self._common.reading)
        except Exception as error:  # The decoders raise many exception types.
            raise unreadable_error(path, error) from None


def decode_file(
    path: Path,
    file: ImageFile,
    frames: list[int],
    sample_shape: tuple[int, ...],
    scales: dict[str, Scale],
    reading: Reading,
) -> list[np.ndarray]:
    """Decode frames of a file of any format, each as uint8 `sample_shape`. The decoders may raise any exception."""
    if file.reader is None:
        with open_file(path, file.member) as stream:
            return [decode(stream, sample_shape, scales, reading.applies_profiles)]
    channels, size, _ = sample_shape
    with on_disk(path, file.member) as local:
        images = file.reader.images(local, scales, frames, reading)
        return [to_pixels(Image.fromarray(image), channels, {}, size, aspect) for image, aspect in images]


def _digest_input(
    records: Sequence[ImageRecord], classes: Sequence[str], files: dict[ImageFile, ImageMetadata]
) -> bytes:
    """Return the input of the digest: each image's class, name, size and sampled bytes."""
    return b"".join(
        b"%s\0%s\0%d\0%s" % (classes[one.label].encode(), one.name, one.file.size, content_digest(one, files).encode())
        for one in records
    )


def _ranges(files: dict[ImageFile, ImageMetadata]) -> Ranges:
    ranges = Ranges()
    for metadata in files.values():
        if metadata.values:
            ranges.widen(metadata.kind, metadata.values.low, metadata.values.high)
    return ranges


def _scales(ranges: Ranges, files: dict[ImageFile, ImageMetadata], data: Data, is_site: bool) -> dict[str, Scale]:
    scales = ranges.scales(data.window, is_site)
    if data.window and any(metadata.kind == FILE_RANGE for metadata in files.values()):
        scales[FILE_RANGE] = Scale(*data.window)
    return scales


def _describe_scaling(files: dict[ImageFile, ImageMetadata], scales: dict[str, Scale]) -> str:
    """Describe how the values are scaled, with counts if the data mixes kinds."""
    rules = {FILE_RANGE: f"{FILE_RANGE}, the window or the range of each file becomes -1 to 1"}
    rules |= {kind: scale.rule(kind, "images") for kind, scale in scales.items()}
    kinds = Counter(CT if metadata.window and CT in scales else metadata.kind for metadata in files.values())
    count_8_bit = sum(count for kind, count in kinds.items() if kind not in rules)
    counts = {RULE_OF_8_BITS: count_8_bit} if count_8_bit else {}
    counts |= {rule: kinds[kind] for kind, rule in rules.items() if kinds[kind]}
    return "; ".join(rule if len(counts) == 1 else f"{rule} ({count:,} images)" for rule, count in counts.items())
