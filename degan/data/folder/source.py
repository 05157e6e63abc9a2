"""Builds the dataset of an image folder, and its sources. By default it has 1 channel if all files are greyscale."""

import functools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from degan.data import history, npz
from degan.data.archives.index import format_of
from degan.data.archives.member import on_disk, open_file
from degan.data.base import Content, Indices, Source, as_digests, scale_pixels, sha256_of
from degan.data.data_set import DIGEST_DIGITS, PARTS, DataSet, Part, root_of
from degan.data.dataset_summary import LeftOut, Unsettled
from degan.data.declared import UNUSED_WINDOW
from degan.data.discarded import EXTRA_CHANNEL
from degan.data.extras import BY_CODE
from degan.data.folder import header_rules, layout, layout_warnings, listing, recorded
from degan.data.folder.check import read_extremes, unreadable_error
from degan.data.folder.image_format import ImageFormat, ImageMetadata, ranges_of
from degan.data.folder.parts import (
    AssignedSamples,
    ImageRecord,
    content_digest,
    digest_input,
)
from degan.data.folder.reading import DEFAULT, Reading
from degan.data.folder.tree import ImageFile
from degan.data.formats import Formats
from degan.data.names import shown
from degan.data.pixels import COLOUR, CT, FILE_RANGE, RULE_OF_8_BITS, WIDE_KINDS, Ranges, Scale, decode, to_pixels
from degan.data.preprocessing import Preprocessing
from degan.data.proportions import ImageSize, Proportions
from degan.data.scaling import Scaling
from degan.data.train_test import Past
from degan.errors import DataError
from degan.migrations import unrecorded_folders
from degan.settings.schema.data import Data, Fit, Own
from degan.utils import memory
from degan.utils.paths import outer_path

# More threads only wait for Python's lock.
MAX_DECODERS = 8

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

    before = history.load_for_run(data) or unrecorded_folders.own_history(root, formats, data)
    past = Past.load(data, before)
    warnings = []
    if before is None and (ancestor_dir := unrecorded_folders.ancestor_of(root, data)):
        if ancestor := unrecorded_folders.recover(root, formats, ancestor_dir):
            past = Past(None, ancestor, sorted(ancestor.trained))
        else:
            warnings.append(_UNKNOWN_ANCESTOR)

    model = Preprocessing.of_evaluated_model(data)
    decoding = DEFAULT if model is None else model.decoding
    if before is not None:
        decoding = before.decoding
    reading = decoding.with_plane(data.plane)
    # The history describes only the run's own data.
    is_bound = before is not None and before.binding is not None and not data.is_external
    read = recorded.read if is_bound else listing.read
    listed = read(root, formats, data, past, reading)
    data_set = _build(root, listed, data, past, reading, model)
    return replace(data_set, warnings=[*data_set.warnings, *warnings])


def _build(
    root: Path, listed: listing.Listing, data: Data, past: Past, reading: Reading, model: Preprocessing | None
) -> DataSet:
    """Build the dataset of a folder's samples. `model` is as in `_FolderProperties`."""
    before = past.own
    parts = listed.parts
    scanner = listed.scanner
    records = {part: parts.of(is_test=part == "test") for part in PARTS}
    train, test = (list(dict.fromkeys(record.file for record in records[part])) for part in PARTS)
    files = scanner.check([*train, *test], test or train)
    if data.channels == 1:
        # Only its pixels show whether an RGB file loses colour.
        rgb = [file for file, metadata in files.items() if metadata.kind == COLOUR and file.reader is None]
        files |= scanner.check(rgb, rgb)
    suffix = header_rules.digest_suffix(files, data, reading)
    contents = {part: suffix + digest_input(records[part], parts.names, files) for part in PARTS}
    content = [b"\0part\0" + one for one in contents.values()]

    # A resumed run keeps its number of channels and its scaling.
    has_colour = any(metadata.kind == COLOUR for metadata in files.values())
    ranges = ranges_of(files.values())
    scales = _scales(ranges, files, data, is_site=isinstance(data.split, Own))
    scales |= header_rules.ct_scale(files, data, reading)
    samples = parts.assignment.samples
    record = past.record(
        sha256_of(content)[:DIGEST_DIGITS],
        parts.assignment.entries,
        classes=parts.names,
        channels=data.channels or (before.channels if before else 3 if has_colour else 1),
        scales=scales | before.scales if before and not data.window else scales,
        pixels={one: pixels for one, pixels in zip(samples.contents, samples.pixels, strict=True) if one != pixels},
        formats=Formats.of([metadata.format for metadata in files.values()]),
        decoding=reading,
        is_checked=before is None or before.is_checked,
        binding=listed.binding,
    )
    current, changes = history.update_history(before, record, parts.assignment.matches)
    properties = _FolderProperties(
        root, parts.names, current.channels, current.scales, current.digests[-1], reading, data.fit, model, dict(files)
    )
    sizes = sorted({metadata.size for metadata in files.values()}, key=lambda size: (math.prod(size), size))

    def read(part: Part) -> FolderSource:
        return _source(parts, part == "test", contents[part], properties, min(sizes[0]), not data.is_private)

    valid = None
    warnings = list(listed.warnings)
    try:
        if listed.valid is not None:
            metadata = scanner.check([one.file for one in listed.valid.records])
            valid = _valid_source(listed.valid, metadata, properties, min(sizes[0]))
    except DataError as error:
        warnings.append(listing.unused_validation(error))

    proportions = Proportions([ImageSize(file.path, *metadata.size) for file, metadata in files.items()], data)
    scale_warnings = list(header_rules.ct_warnings(files, properties.scales, data))
    if not data.window and (problem := ranges.ct_without_window(properties.scales)):
        scale_warnings.append(Unsettled(problem))
    return DataSet(
        read,
        parts=parts.origin,
        values=_describe_scaling(files, properties.scales),
        root=root,
        sizes=(sizes[0], sizes[-1]),
        proportions=proportions,
        scales=properties.scales,
        left_out=listed.left_out,
        warnings=[
            *warnings,
            *layout_warnings.file_warnings(files, {} if model else properties.scales),
            *proportions.warnings(),
            *layout_warnings.loss_warnings(files, properties.channels),
            *([] if model else scale_warnings),
            *([UNUSED_WINDOW] if data.window and not scales else []),
        ],
        content=lambda: content,
        digest=properties.digest,
        history=current,
        changes=changes,
        valid=valid,
        proposed=listed.guesses.proposed,
        files=listed.files,
        is_test_given=listed.is_test_given,
        remarks=properties.remarks,
    )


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
    content = digest_input(valid.records, valid.names, files)
    return _source(valid, True, content, replace(properties, files=files), image_size, joins_copies=True) or None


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
    fit: Fit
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
            pixels = [one for (one,) in self._decode_each([[index] for index in chosen])]
            return torch.from_numpy(np.array(pixels, dtype=np.uint8).reshape(-1, *self.sample_shape))
        missing = np.unique(chosen[~self._is_decoded[chosen]]) % len(self)
        # A volume is read in one piece, so cache all its slices.
        of_files = {self.records[index].file: int(index) for index in missing}
        groups = [self._indices_in_same_file(index) for index in of_files.values()]
        for group, pixels in zip(groups, self._decode_each(groups), strict=True):
            self._pixels[group] = pixels
            self._is_decoded[group] = True
        return torch.from_numpy(self._pixels[chosen])

    def _decode_each(self, groups: list[list[int]]) -> Iterator[list[np.ndarray]]:
        """`_decode` on the worker's cores. Only Pillow is known to decode in several threads at once."""
        threads = min(torch.get_num_threads(), MAX_DECODERS, len(groups))
        if threads < 2 or any(self.records[group[0]].file.reader for group in groups):
            yield from map(self._decode, groups)
            return
        with ThreadPoolExecutor(threads, "decoder") as pool:
            yield from pool.map(self._decode, groups)

    def content(self) -> Content:
        model = [] if self._common.model is None else [repr(self._common.model).encode()]
        # Keeps this key of cached networks apart from that of a decoder that made transparent pixels black.
        has_alpha = any(EXTRA_CHANNEL in metadata.losses for metadata in self._common.files.values())
        background = [b"on white"] if has_alpha else []
        fit = [] if self._common.fit == "crop" else [self._common.fit.encode()]
        return [repr(sorted(self._common.scales.items())).encode(), self._content, *model, *background, *fit]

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
            return decode_file(path, file, frames, self.sample_shape, scales, self._common.reading, self._common.fit)
        except Exception as error:  # The decoders raise many exception types.
            raise unreadable_error(path, error) from None


def decode_file(
    path: Path,
    file: ImageFile,
    frames: list[int],
    sample_shape: tuple[int, ...],
    scales: dict[str, Scale],
    reading: Reading,
    fit: Fit,
) -> list[np.ndarray]:
    """Decode frames of a file of any format, each as uint8 `sample_shape`. The decoders may raise any exception."""
    if file.reader is None:
        with open_file(path, file.member) as stream:
            return [decode(stream, sample_shape, scales, reading.applies_profiles, fit)]
    channels, size, _ = sample_shape
    with on_disk(path, file.member) as local:
        images = file.reader.images(local, scales, frames, reading)
        return [to_pixels(Image.fromarray(image), channels, {}, size, aspect, fit) for image, aspect in images]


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
