"""Writes generated samples: a grid, an array, a folder of images, or a dataset with one folder per class.

Samples come in batches, so memory use does not depend on their number. The first batch gives an estimate of the disk
space. Every output is written under another name first, so after Ctrl-C, an error or a full disk nothing looks
complete.

Images with units are stored in these, as a 16-bit PNG if that can hold them and else as TIFF. A grid is for display,
and always has 8 bits.
"""

import contextlib
import csv
import filecmp
import functools
import math
import os
import re
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import IO, Self

import numpy as np
import torch
from numpy.lib import format as npy
from PIL import Image

from degan.data.base import Batch
from degan.data.folder.label_lists import SINGLE_CLASS
from degan.data.proportions import resized_to
from degan.data.units import WINDOW_KEY, Units
from degan.errors import UsageError
from degan.storage.artifacts import bars, captions
from degan.storage.artifacts.class_names import safe_folder_names
from degan.storage.artifacts.image_grids import grid, magnification, save_png, tile_images, to_uint8
from degan.storage.artifacts.tiff import save_tiff
from degan.utils.atomic import atomic_folder, write_atomically

LABELS_FILE, CARD_FILE = "metadata.csv", "README.md"
_COLUMNS = "file_name", "label", "class_index"
MAX_GRID_PIXELS = Image.MAX_IMAGE_PIXELS or 89_478_485  # Larger images are refused by Pillow and others.
MAX_PLOT_POINTS = 1_000_000
_BLOCK_BYTES = 4096  # A file occupies whole blocks.
_MAX_STEM_BYTES = 200
_IMAGE_NAME = re.compile(r"[0-9]{6,}\.(png|tif)")
_ANY_NAME = re.compile(r"[\w .-]+\.(png|tif)")


class Generated(Batch):
    """A batch with the `inputs` from which it can be drawn again: tensors on the CPU, with a row for each sample."""

    inputs: dict[str, torch.Tensor]

    def __new__(cls, samples: torch.Tensor, inputs: dict[str, torch.Tensor]) -> Self:
        batch = super().__new__(cls, samples, inputs["labels"])
        batch.inputs = inputs
        return batch


@dataclass(frozen=True)
class SampleStream:
    """A stream of samples to be written.

    Attributes:
        count: the total number of samples, at least 1.
        shape: the shape of one sample, (C, H, W) or (2,). The squares of stretched data are resized to it.
        batches: a total of `count` samples in [-1, 1] on any device, with their labels on the CPU.
        classes: the names of the classes; empty if the generator is not conditional (all labels are then 0).
        units: the units in which images are stored; None for 8 bits.
        columns: the samples in a row of a grid; None for a square grid.
        is_loop: whether the rows are the legs of one closed path; else each is a path of its own.
        seeds: each sample's own seed, which names its file; empty if they have none.
        sources: the image that each sample reconstructs, which names its file; empty if they have none.
        steps: in a time-lapse, the step of each column.
        fps: the frames a second of an animation; None for the default.
        common_bars: what is cut off each sample, which leaves `shape`.
        has_own_bars: whether each sample loses its own bars instead, so that the shapes differ.
    """

    count: int
    shape: tuple[int, ...]
    batches: Iterable[Batch]
    classes: tuple[str, ...] = ()
    units: Units | None = None
    columns: int | None = None
    is_loop: bool = False
    seeds: Sequence[int] = ()
    sources: Sequence[str] = ()
    steps: Sequence[int] = ()
    fps: float | None = None
    common_bars: bars.Bars | None = None
    has_own_bars: bool = False

    @property
    def are_images(self) -> bool:
        return len(self.shape) == 3

    @property
    def name(self) -> str:
        """The name of the samples' array in an .npz file."""
        return "images" if self.are_images else "points"

    @property
    def arrays(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """The batches as they are stored: (batch, H, W, C) or float32 (batch, 2), and int64 (batch,)."""
        for samples, labels in self.batches:
            if not self.has_own_bars:
                yield self._stored(samples), labels.numpy()
                continue
            for image, label in zip(samples, labels, strict=True):
                yield self._in_units(bars.of_image(image).removed_from(image)[None]), label[None].numpy()

    @property
    def named_arrays(self) -> Iterator[dict[str, np.ndarray]]:
        """For each batch, its rows of the arrays of an .npz file."""
        for batch in self.batches:
            columns = batch.inputs if isinstance(batch, Generated) else {"labels": batch.labels}
            arrays = {name: values.numpy() for name, values in columns.items() if self.classes or name != "labels"}
            yield {self.name: self._stored(batch.samples)} | arrays

    def _stored(self, samples: torch.Tensor) -> np.ndarray:
        if self.common_bars is not None:
            samples = self.common_bars.removed_from(samples)
        return self._in_units(resized_to(samples, self.shape))

    def _in_units(self, samples: torch.Tensor) -> np.ndarray:
        if self.units is not None:
            return self.units.restore(samples.cpu().float().numpy()).transpose(0, 2, 3, 1)
        return to_uint8(samples) if self.are_images else samples.cpu().numpy()

    @property
    def metadata(self) -> dict[str, np.ndarray]:
        """The arrays of an .npz file that are known before any sample is drawn."""
        names = {"class_names": np.array(self.classes, dtype=np.str_)} if self.classes else {}
        seeds = {"seeds": np.array(self.seeds, np.int64)} if self.seeds else {}
        names |= {"files": np.array(self.sources, np.str_)} if self.sources else {}
        return names | seeds | ({WINDOW_KEY: np.array(self.units.window, np.float64)} if self.units else {})

    @property
    def suffix(self) -> str:
        return ".png" if self.units is None or (self.units.dtype, self.shape[0]) == ("uint16", 1) else ".tif"

    @property
    def folders(self) -> list[str]:
        """The name of each class's folder, which is also its label in `metadata.csv`."""
        return safe_folder_names(self.classes) or [SINGLE_CLASS]

    def file_name(self, number: int) -> str:
        """The name of a sample's image file: by its seed or its source, or else so that the names sort in order."""
        if self.sources:
            return self._source_stems[number] + self.suffix
        if self.seeds:
            return f"{self.seeds[number]:06d}{self.suffix}"
        return f"{number:0{max(6, len(str(self.count - 1)))}d}{self.suffix}"

    @functools.cached_property
    def _source_stems(self) -> list[str]:
        """The sources' names, with as many of their folders as tell them apart; else with their rows."""
        paths = [PurePosixPath(name.replace("\\", "/")) for name in self.sources]
        for depth in range(max(len(path.parts) for path in paths)):
            stems = [_safe_stem([*path.parts[-1 - depth : -1], path.stem]) for path in paths]
            if len({stem.casefold() for stem in stems}) == len(stems):
                return stems
        return [f"{_safe_stem([path.stem])}-{row}" for row, path in enumerate(paths)]

    def caption(self, number: int, label: int) -> list[str]:
        """The lines under a sample of a grid; none unless the samples have seeds or steps."""
        if self.steps:
            return [f"step {self.steps[number % len(self.steps)]}"]
        if not self.seeds:
            return []
        lines = [f"seed {self.seeds[number]}"]
        if self.classes:
            lines.append(self.classes[label] if captions.can_show(self.classes[label]) else f"class {label}")
        return lines


def _safe_stem(parts: Sequence[str]) -> str:
    """One name that no file system or spreadsheet misreads."""
    stem = re.sub(r"[^\w .-]", "_", "-".join(parts)).lstrip(" .-")
    return stem.encode()[-_MAX_STEM_BYTES:].decode(errors="ignore") or "image"


def write_grid(path: Path, samples: SampleStream) -> None:
    """Write one grid, or a scatter plot of points, as a PNG.

    Raises:
        UsageError: the image would be too large.
        OSError: the file cannot be written.
    """
    max_count = MAX_PLOT_POINTS
    if samples.are_images:
        _, height, width = samples.shape
        factor = magnification(height, width)
        height, width = height * factor, width * factor
        if samples.caption(0, 0):
            height, width = height + 3 * captions.LINE_PIXELS, max(width, captions.MAX_WIDTH_PIXELS)
        tiles = MAX_GRID_PIXELS // ((height + 1) * (width + 1))
        max_count = tiles if samples.columns else _max_grid_samples(tiles)
    if samples.count > max_count:
        asked = (
            f"--interpolate, {samples.count} samples in all"
            if samples.columns and not samples.steps
            else f"{samples.count} samples"
        )
        raise UsageError(f"{asked}: one grid shows at most {max_count}; use FILE.npz or a folder for more")
    path.parent.mkdir(parents=True, exist_ok=True)
    stacked, labels = map(np.concatenate, zip(*replace(samples, units=None).arrays, strict=True))
    if samples.are_images and samples.caption(0, 0):
        stacked = captions.captioned(stacked, [samples.caption(*one) for one in enumerate(labels.tolist())])
    columns = samples.columns or _grid_columns(samples.count)
    save_png(path, tile_images(stacked, columns) if samples.are_images else grid(stacked, 1))


def as_arrays(samples: SampleStream) -> dict[str, np.ndarray]:
    """Return the arrays of `write_array` in memory."""
    batches = list(samples.named_arrays)
    return {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]} | samples.metadata


def write_array(path: Path, samples: SampleStream) -> None:
    """Write the `named_arrays` and `metadata` of the samples, in the format of `numpy.savez_compressed`.

    Raises:
        UsageError: the disk is too small.
        OSError: the file cannot be written.
    """
    path.parent.mkdir(parents=True, exist_ok=True)

    def write(temporary: Path) -> None:
        # A zip archive is written one member at a time, so all arrays but the samples are buffered in files.
        with zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as archive, contextlib.ExitStack() as stack:
            buffers: dict[str, IO[bytes]] = {}
            with archive.open(f"{samples.name}.npy", "w", force_zip64=True) as member:
                for index, arrays in enumerate(samples.named_arrays):
                    array = arrays.pop(samples.name)
                    if index == 0:
                        _write_header(member, array, samples.count)
                        for name, values in arrays.items():
                            buffers[name] = stack.enter_context(tempfile.TemporaryFile(dir=path.parent))
                            _write_header(buffers[name], values, samples.count)
                        buffered_bytes = sum(values.nbytes for values in arrays.values())
                        batch_bytes = len(zlib.compress(array.tobytes())) + 2 * buffered_bytes
                        _check_disk(path, batch_bytes * samples.count // len(array))
                    member.write(array.tobytes())
                    for name, values in arrays.items():
                        buffers[name].write(values.tobytes())

            for name, buffer in buffers.items():
                buffer.seek(0)
                with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                    shutil.copyfileobj(buffer, member)
            for name, array in samples.metadata.items():
                with archive.open(f"{name}.npy", "w") as member:
                    npy.write_array(member, array, allow_pickle=False)

    write_atomically(path, write)


def _write_header(file: IO[bytes], first: np.ndarray, count: int) -> None:
    header = {"descr": npy.dtype_to_descr(first.dtype), "fortran_order": False, "shape": (count, *first.shape[1:])}
    npy.write_array_header_1_0(file, header)


def write_folder(path: Path, samples: SampleStream) -> None:
    """Write one file per sample into a folder; with classes also `metadata.csv`.

    Numbered samples need a folder without any. Those with a seed or a source may join others, but replace none.
    Other files in the folder are left alone, including a user's `metadata.csv`; see `has_user_labels`.

    Raises:
        UsageError: the samples are points, the folder already has samples, or the disk is too small.
        OSError: a file cannot be written.
    """
    check_images(samples)
    is_named = bool(samples.seeds or samples.sources)
    if not is_named and path.exists() and (old := [name for name in os.listdir(path) if _IMAGE_NAME.fullmatch(name)]):
        raise UsageError(
            f"{path} has {len(old)} samples already, such as {min(old)}; choose another --out or remove them"
        )

    may_replace_labels = not has_user_labels(path)
    earlier_rows = _rows_of_present_files(path) if is_named and may_replace_labels else []
    label_files = [LABELS_FILE] if samples.classes and may_replace_labels else []
    present: set[str] = set()

    def new_names() -> Iterator[str]:
        yield from (name for name in map(samples.file_name, range(written)) if name not in present)
        yield from label_files

    with _staging_folder(path, new_names) as temporary:
        written = _write_images(temporary, samples, path, in_folders=False)
        if is_named:
            present = _equal_files(temporary, path, map(samples.file_name, range(written)))
        if not label_files:
            (temporary / LABELS_FILE).unlink()
        elif earlier_rows:
            _add_rows(temporary / LABELS_FILE, earlier_rows)
        if may_replace_labels and not earlier_rows:
            # Stale labels of deleted samples would be mistaken for the labels of the new samples.
            (path / LABELS_FILE).unlink(missing_ok=True)


def _equal_files(temporary: Path, path: Path, names: Iterable[str]) -> set[str]:
    """Those of the new files that the folder has already. Raises UsageError: it has another file of such a name."""
    present = {name for name in names if os.path.lexists(path / name)}
    for name in sorted(present):
        if not ((path / name).is_file() and filecmp.cmp(temporary / name, path / name, shallow=False)):
            raise UsageError(f"{path / name} exists already, and is another image; choose another --out or remove it")
    return present


def _read_rows(table: Path) -> list[list[str]]:
    with open(table, encoding="utf-8", newline="") as file:
        return list(csv.reader(file))[1:]


def _rows_of_present_files(path: Path) -> list[list[str]]:
    rows = _read_rows(path / LABELS_FILE) if (path / LABELS_FILE).is_file() else []
    return [row for row in rows if (path / row[0]).is_file()]


def _add_rows(table: Path, rows: list[list[str]]) -> None:
    by_name = {row[0]: row for row in (*rows, *_read_rows(table))}
    with open(table, "w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([_COLUMNS, *sorted(by_name.values())])


def has_user_labels(path: Path) -> bool:
    """Whether a folder has a `metadata.csv` that `write_folder` has not written."""
    if not os.path.lexists(path / LABELS_FILE):
        return False
    with (
        contextlib.suppress(OSError, ValueError, csv.Error),
        open(path / LABELS_FILE, encoding="utf-8", newline="") as file,
    ):
        rows = csv.reader(file)
        return tuple(next(rows, ())) != _COLUMNS or not all(row and _ANY_NAME.fullmatch(row[0]) for row in rows)
    return True


def write_dataset(path: Path, samples: SampleStream, card: Callable[[Path], str]) -> None:
    """Write one folder per class, `metadata.csv` and `README.md` into a new or empty folder.

    Args:
        card: returns the text of `README.md`, given the folder with all other files.

    Raises:
        UsageError: the samples are points, the folder is not empty, or the disk is too small.
        OSError: a file cannot be written.
    """
    check_images(samples)
    check_empty(path)
    with _staging_folder(path, lambda: names) as temporary:
        _write_images(temporary, samples, path, in_folders=True)
        (temporary / CARD_FILE).write_text(card(temporary), encoding="utf-8")
        names = os.listdir(temporary)


def check_images(samples: SampleStream) -> None:
    """Refuse points, which have no image files. Raises UsageError."""
    if not samples.are_images:
        raise UsageError("points are not images; use FILE.png for a scatter plot or FILE.npz for the points")


def check_empty(path: Path) -> None:
    """Refuse a folder with content, which would be distributed with the dataset. Raises UsageError, OSError."""
    if path.exists() and (names := os.listdir(path)):
        raise UsageError(f"{path} is not empty (it has {min(names)}); a dataset needs a new or empty folder")


@contextlib.contextmanager
def _staging_folder(path: Path, names: Callable[[], Iterable[str]]) -> Iterator[Path]:
    """Yield an empty folder, whose entries are moved to `path` on exit: all of them, or none.

    Args:
        names: returns the entries' names lazily, so that memory use does not grow with the number of samples.
    """
    if not path.exists():
        with atomic_folder(path) as temporary:
            yield temporary
        return

    # Inside the target folder, so that the renames stay on one file system.
    with tempfile.TemporaryDirectory(prefix=".samples.", dir=path) as staging:
        yield Path(staging)

        try:
            for name in names():
                Path(staging, name).rename(path / name)
        except BaseException:
            _undo_moves(Path(staging), path, names())
            raise


def _write_images(temporary: Path, samples: SampleStream, path: Path, in_folders: bool) -> int:
    """Write the images and labels for `path` into `temporary`, on the same disk; returns the number of images."""
    folders = samples.folders
    written = 0
    with open(temporary / LABELS_FILE, "w", encoding="utf-8", newline="") as file:
        table = csv.writer(file, lineterminator="\n")
        table.writerow(_COLUMNS)
        for array, labels in samples.arrays:
            for image, label in zip(array, labels, strict=True):
                name = f"{folders[label]}/{samples.file_name(written)}" if in_folders else samples.file_name(written)
                (temporary / name).parent.mkdir(exist_ok=True)
                if samples.suffix == ".png":
                    save_png(temporary / name, image.squeeze(-1) if image.shape[-1] == 1 else image)
                else:
                    save_tiff(temporary / name, image)
                table.writerow([name, folders[label], label])
                written += 1

            if written == len(array):
                files = temporary.rglob(f"*{samples.suffix}")
                blocks = sum(math.ceil(one.stat().st_size / _BLOCK_BYTES) for one in files)
                _check_disk(path, blocks * _BLOCK_BYTES * samples.count // written)
    return written


def _grid_columns(count: int) -> int:
    """The columns of the grid of `count` samples, which has as many rows or one fewer."""
    return math.isqrt(count - 1) + 1


def _max_grid_samples(tiles: int) -> int:
    """The largest number of samples whose grid has at most `tile_images` cells; the last row is padded."""
    side = math.isqrt(tiles)
    return side * (side + 1) if side * (side + 1) <= tiles else side**2


def _undo_moves(temporary: Path, path: Path, names: Iterable[str]) -> None:
    for name in names:
        if not (temporary / name).exists():
            os.replace(path / name, temporary / name)


def _check_disk(path: Path, needed_bytes: int) -> None:
    """Refuse an output that needs more than the disk has free. Raises UsageError."""
    free_bytes = shutil.disk_usage(path if path.is_dir() else path.parent).free
    if needed_bytes > free_bytes:
        raise UsageError(
            f"{path} would need about {needed_bytes / 1e9:,.1f} GB, and its disk has {free_bytes / 1e9:,.1f} GB free; "
            "lower --count, or choose another --out"
        )
