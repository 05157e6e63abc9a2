"""FEMNIST as LEAF writes it: handwritten characters by writer, in JSON files below the folders `train` and `test`.

    {"users": ["f0000_14"], "num_samples": [2], "user_data": {"f0000_14": {"x": [[784 greys], [...]], "y": [36, 5]}}}

A pixel is 0 (ink) to 1 (paper). The labels are the digits, then the upper-case and the lower-case letters. The full
dataset is gigabytes of text that take about a minute to parse, so the pixels are cached until a file changes.

Source: Caldas et al., "LEAF: A Benchmark for Federated Settings" (2018, arXiv:1812.01097), and its released code.
"""

import contextlib
import hashlib
import os
import string
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
import torch
from safetensors import SafetensorError, safe_open

from degan.data.base import ImageSource
from degan.data.data_set import PARTS, DataSet, Part, root_of
from degan.data.names import normal, shown
from degan.errors import CacheError, DataError
from degan.settings.schema.data import Data
from degan.utils import text_files
from degan.utils.atomic import write_atomically
from degan.utils.cache import locked, save_tensors
from degan.utils.paths import cache_folder

CLASSES = tuple(string.digits + string.ascii_uppercase + string.ascii_lowercase)
SIDE = 28
_VERSION = 1
_READING_TIMEOUT_S = 1800.0
# The arrays of a split: pixels uint8 (n, 1, 28, 28); labels and writers int64 (n,); and the writers' sorted names as
# JSON in uint8. A writer's number is an index into those names.
_ARRAYS = ("pixels", "labels", "writers", "names")


class _File(msgspec.Struct):
    users: list[str]
    num_samples: list[int]
    user_data: dict[str, msgspec.Raw]


class _Samples(msgspec.Struct):
    x: list[list[float]]
    y: list[Annotated[int, msgspec.Meta(ge=0, lt=len(CLASSES))]]


def femnist(data: Data) -> DataSet:
    """Load LEAF's two splits. The digest covers all pixels, labels and writers.

    Raises:
        DataError: a split has no files or an invalid file, or the splits share only some of their writers.
        CacheError: the cache folder cannot be written, or another process holds the lock for half an hour.
    """
    root = root_of(data, "LEAF's folder, which has train and test in it")
    array_of = {part: _cached_reader(root / part) for part in PARTS}

    train_writers, test_writers = (set(msgspec.json.decode(array_of[part]("names").tobytes())) for part in PARTS)
    both = train_writers & test_writers
    if both and train_writers != test_writers:
        # LEAF splits either each writer's samples, or the writers. Splits from two different runs may overlap.
        raise DataError(
            f"femnist: {len(both):,} writers are in both train and test of {shown(root)}, but others are in only one, "
            "so the parts come from different runs of LEAF's preprocess.sh; delete both and run it again"
        )

    def read(part: Part) -> ImageSource:
        array = array_of[part]
        return ImageSource(array("pixels"), array("labels"), CLASSES, people=array("writers"))

    writers = " and ".join(f"{len(np.unique(array_of[part]('writers'))):,}" for part in PARTS)
    return DataSet(
        read,
        parts=f"train and test, of {writers} writers",
        values="0 to 1 becomes -1 to 1",
        root=root,
        content=lambda: (array_of[part](name) for part in PARTS for name in _ARRAYS),
    )


def _cached_reader(folder: Path) -> Callable[[str], np.ndarray]:
    """Return a function that reads a split's arrays by name. A missing, damaged or stale cache is rebuilt."""
    files = [path for path in folder.glob("*") if path.suffix.lower() == ".json" and not path.name.startswith(".")]
    files.sort(key=lambda path: normal(path.name))
    if not files:
        raise DataError(f"femnist: no *.json in {shown(folder)}; {_empty_folder_fix(folder)}")
    file_stats = [(os.fsencode(path.name), path.stat().st_size, path.stat().st_mtime_ns) for path in files]
    fingerprint = hashlib.sha256(repr((_VERSION, file_stats)).encode()).hexdigest()
    name = hashlib.sha256(os.fsencode(folder.resolve())).hexdigest()[:32]
    cache = cache_folder("femnist") / f"{name}.safetensors"
    with locked(cache.with_suffix(".lock"), _READING_TIMEOUT_S, f"reading {shown(folder)}"):
        with contextlib.suppress(OSError, SafetensorError):
            cached: Any = safe_open(cache, framework="np")
            if cached.metadata() == {"state": fingerprint}:
                return lambda name: cached.get_tensor(name)

        tensors = dict(zip(_ARRAYS, map(torch.from_numpy, _concatenate_files(folder, files)), strict=True))
        try:
            write_atomically(cache, lambda temporary: save_tensors(temporary, tensors, {"state": fingerprint}))
            return safe_open(cache, framework="np").get_tensor
        except (OSError, SafetensorError) as error:
            raise CacheError(f"cannot write {cache} ({error}); set DEGAN_CACHE to a folder with free space") from None


def _empty_folder_fix(folder: Path) -> str:
    """Return the fix for a split without files. Keep it in sync with docs/classifiers.md."""
    if folder.is_dir():
        # LEAF creates this folder even if an earlier step failed.
        return (
            "LEAF's preprocess.sh has failed, as it does with Pillow 10 and later; in its folder run "
            "sed -i s/ANTIALIAS/LANCZOS/ preprocess/data_to_json.py, and preprocess.sh again"
        )
    leaf = next((path for path in (folder.parent / "data", folder.parent / "data/femnist/data") if path.is_dir()), None)
    return f"set data.root to LEAF's folder of train and test{f', here {shown(leaf)}' if leaf else ''}"


def _concatenate_files(folder: Path, files: Sequence[Path]) -> list[np.ndarray]:
    """Concatenate the arrays of all files, sorted by writer. Raises DataError, which names the invalid file."""
    by_writer: dict[str, tuple[np.ndarray, np.ndarray]] = {}
    for path in files:
        try:
            for writer, samples in _read_writers(path).items():
                if writer in by_writer:
                    raise ValueError(f"writer {shown(writer)} is in another file too")
                by_writer[writer] = samples
        except ValueError as error:  # includes msgspec's errors
            why = shown(str(error))
            raise DataError(f"femnist: {shown(path)} is not a LEAF FEMNIST file: {why}; generate it again") from None
    if not sum(len(labels) for _, labels in by_writer.values()):
        raise DataError(f"femnist: the files in {shown(folder)} have no samples; generate them again")
    names = sorted(by_writer)
    pixels, labels = zip(*(by_writer[name] for name in names), strict=True)
    writers = np.repeat(np.arange(len(labels)), [len(writer_labels) for writer_labels in labels])
    encoded_names = np.frombuffer(bytearray(msgspec.json.encode(names)), dtype=np.uint8)
    return [np.concatenate(pixels), np.concatenate(labels), writers, encoded_names]


def _read_writers(path: Path) -> dict[str, tuple[np.ndarray, np.ndarray]]:
    """Return the pixels and labels of each writer of a file.

    Raises:
        UsageError: the file cannot be read as text.
        ValueError: the content is not as in the module's docstring.
    """
    file = msgspec.json.decode(text_files.read(path, f"femnist: {shown(path)}"), type=_File, strict=False)
    if sorted(file.users) != sorted(file.user_data) or len(file.users) != len(file.num_samples):
        raise ValueError("users, num_samples and user_data do not list the same writers")
    by_writer = {}
    for writer, count in zip(file.users, file.num_samples, strict=True):
        # Decode one writer at a time, because lists of Python floats take ten times the memory of the text.
        samples = msgspec.json.decode(file.user_data[writer], type=_Samples, strict=False)
        if {len(samples.x), len(samples.y)} != {count} or any(len(row) != SIDE**2 for row in samples.x):
            raise ValueError(f"writer {writer} does not have {count} labels and images of {SIDE**2} values")
        greys = np.array(samples.x, dtype=np.float64).reshape(-1, 1, SIDE, SIDE)
        if greys.size and not 0 <= greys.min() <= greys.max() <= 1:
            raise ValueError(f"writer {writer} has pixel values outside 0 to 1")
        by_writer[writer] = np.rint(greys * 255).astype(np.uint8), np.array(samples.y, dtype=np.int64)
    return by_writer
