"""The inputs of a prediction, sample by sample: files, folders and arrays, or what the user's `dataset(root)` reads.

An unreadable input is recorded with its reason, and the others are still predicted.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from degan import user_code
from degan.data import array_files
from degan.data.archives.index import format_of
from degan.data.array_files import StoredArray
from degan.data.custom import forms, raw, valid_part
from degan.data.custom.raw_contents import item_digests
from degan.data.custom.raw_parts import get_items
from degan.data.data_set import PARTS
from degan.data.dataset_summary import LeftOut
from degan.data.declared import find_class_index
from degan.data.folder import packed, tree
from degan.data.folder.check import why_unreadable
from degan.data.folder.tree import ImageFile
from degan.data.guesses import Guesses
from degan.data.names import few, shown
from degan.data.npz_arrays import kind_of_key
from degan.errors import DataError, UsageError
from degan.features.medical.formats import FORMATS
from degan.settings.schema.data import NONE, Data
from degan.storage.artifacts.description import Description
from degan.trained.prediction.samples import DATASET_HINT, Preprocessor

_AS_SAMPLES_HINT = "with --as-samples degan reads the files itself, as samples that your dataset would give"


class Arguments(dict[str, torch.Tensor]):
    """The inputs of a custom model by their names, for one sample; neither a dataset nor a loss has seen them."""


class Parameters(NamedTuple):
    """The names of a custom model's inputs."""

    required: tuple[str, ...]
    optional: tuple[str, ...] = ()


class _InputFile(NamedTuple):
    """A file; `image` is None for an .npz or .npy file."""

    name: str
    path: Path
    image: ImageFile | None


# The name of a sample, and the sample: a tensor, `Arguments`, or an item of a raw dataset.
NamedSamples = Iterator[tuple[str, Any]]


class Inputs:
    """Reads the samples at the given paths for one model.

    Attributes:
        failed: by name, why a file or a sample has no prediction.
        remarks, left_out: as in `Preprocessor`.
        notes: messages about the inputs as a whole.
        done: the fraction of the inputs that has been read, from 0 to 1.
    """

    def __init__(self, description: Description, parameters: Callable[[], Parameters]) -> None:
        self.failed: dict[str, str] = {}
        self.remarks = LeftOut()
        self.left_out = LeftOut()
        self.notes = list[str]()
        self.done = 0.0
        self._description, self._parameters = description, parameters
        self.preprocessor = Preprocessor(description, self.remarks, self.left_out)

    @contextlib.contextmanager
    def _catch_failure(self, name: str) -> Iterator[None]:
        try:
            yield
        except MemoryError:
            self.failed[name] = "it does not fit into memory"
        except Exception as error:  # The readers raise many exception types.
            is_usage_error = isinstance(error, UsageError)
            reason = str(error).partition("\n")[0] if is_usage_error else f"it cannot be read ({why_unreadable(error)})"
            self.failed[name] = reason.removeprefix("data.root has ")

    def _with_progress(self, items: Sequence[Any]) -> Iterator[Any]:
        for number, item in enumerate(items):
            self.done = number / len(items)
            yield item

    # --- files ----------------------------------------------------------------------------------

    def read_paths(self, paths: Sequence[Path], outputs: Sequence[Path]) -> NamedSamples:
        """Yield the samples of files and folders, except `outputs`. Raises DataError if no usable file is found."""
        files = [one for path in paths for one in self._list_files(path, has_prefix=len(paths) > 1)]
        written = {one.resolve() for one in outputs if one.exists()}
        if written:
            files = [one for one in files if one.path.resolve() not in written]
        if not files and not self.failed:
            others = "".join(f" ({reason}: {example})" for reason, (_, example) in list(self.left_out.items())[:1])
            is_custom = self._description.preprocessing.origin == "dataset"
            raise DataError(
                f"{few(list(map(str, paths)))} has no images and no arrays{others}; name image, DICOM, NIfTI or .npz "
                f"files, or a folder of them{f', or {DATASET_HINT}' if is_custom else ''}"
            )
        for one in self._with_progress(files):
            with self._catch_failure(one.name):
                if one.image is None:
                    yield from self._read_arrays(one.name, array_files.list_arrays(one.path), 1 / len(files))
                else:
                    for frame, sample in self.preprocessor.read_file(one.path, one.image, one.name):
                        yield _sample_name(one.name, frame), sample

    def _list_files(self, path: Path, has_prefix: bool) -> list[_InputFile]:
        if not path.is_dir():
            name = str(path) if has_prefix else path.name
            if _has_arrays(name):
                return [_InputFile(name, path, None)]
            with self._catch_failure(name):
                if path.is_file() and format_of(name):
                    return self._list_members(tree.Folder(path, "", ""), has_prefix)
                if not path.is_file() or (image := tree.file_at(path, FORMATS)) is None:
                    is_custom = self._description.preprocessing.origin == "dataset"
                    raise DataError(
                        "it is not an image, DICOM, NIfTI or .npz file"
                        + (f"; for a table, {DATASET_HINT}" if is_custom else "")
                    )
                return [_InputFile(name, path, image)]
            return []

        def named(inner: str) -> str:
            return os.path.join(path, inner) if has_prefix else inner

        def fail(inner: str, error: DataError) -> None:
            self.failed[named(inner)] = str(error).partition("; ")[0]

        root = tree.read_tree(path, FORMATS, LeftOut(), failed=fail)
        has_arrays = any(_has_arrays(one) for folder in root.walk() for one in folder.others)
        if not has_arrays and packed.is_packed(root, packed.find_archives(root, Data("folder"))):
            with self._catch_failure(str(path)):
                return self._list_members(root, has_prefix)
            return []

        files = []
        for folder in root.walk():
            files += [_InputFile(named(one.path), path / one.path, one) for one in folder.files]
            files += [_InputFile(named(one), path / one, None) for one in folder.others if _has_arrays(one)]
            self.left_out.add("no image", *(named(one) for one in folder.others if not _has_arrays(one)))
            self.failed |= {named(one): "it is a broken link" for one in folder.broken}
        self._note_other_classes(root)
        return files

    def _list_members(self, disk: tree.Folder, has_prefix: bool) -> list[_InputFile]:
        """List the images in an archive, or in the archives of a folder. Raises UsageError."""

        def read(image_column: str | None) -> tree.Folder:
            encoding = self._description.experiment().data.zip_encoding
            data = Data("folder", label_column=NONE, part_folders={}, file_column=image_column, zip_encoding=encoding)
            return packed.read_archives(disk, packed.find_archives(disk, data), FORMATS, self.left_out, data, guesses)

        guesses = Guesses()
        try:
            root = read(None)
        except DataError:
            # Among several image columns, take the one that the model has trained on.
            if (trained_column := self._description.experiment().data.file_column) is None:
                raise
            root = read(trained_column)
        self.notes += guesses.warnings
        self._note_other_classes(root)
        return [
            _InputFile(os.path.join(disk.root, one.path) if has_prefix else one.path, disk.root / one.path, one)
            for one in root.all_images()
        ]

    def _note_other_classes(self, root: tree.Folder) -> None:
        """Add a note about class folders whose names the model does not know."""
        classes = self._description.class_names
        data = self._description.experiment().data
        unknown = []
        for folder in root.walk() if self._description.kind == "classifier" else ():
            others = [one.name for one in folder.filled if find_class_index(classes, shown(one.name), data) is None]
            unknown += others if len(others) < len(folder.filled) else []
        if unknown:
            self.notes.append(
                f"the model has no class {few(list(dict.fromkeys(unknown)))}; these images get one of its classes too"
            )

    # --- arrays ---------------------------------------------------------------------------------

    def read_memory(self, arrays: Mapping[str, np.ndarray]) -> NamedSamples:
        """Yield the samples of in-memory arrays by key, as if they came from a file."""
        with self._catch_failure("array"):
            yield from self._read_arrays("array", {key: _InMemory(key, one) for key, one in arrays.items()}, 1.0)

    def _read_arrays(
        self, name: str, arrays: Mapping[str, StoredArray | _InMemory], progress_weight: float
    ) -> NamedSamples:
        if not self._description.sample_shape:
            yield from self._as_arguments(name, arrays, progress_weight)
            return
        chosen = _sample_arrays(arrays, least_axes=3 if len(self._description.sample_shape) == 3 else 2)
        for array in chosen:
            self.preprocessor.check_array(array)
        for array in chosen:
            for number, row in enumerate(array.rows()):
                self.done += progress_weight / len(chosen) / array.shape[0]
                suffix = f"{array.key}/{number}" if len(chosen) > 1 else str(number)
                with self._catch_failure(row_name := _sample_name(name, suffix)):
                    for frame, sample in self.preprocessor.read_row(row, row_name):
                        yield f"{row_name}/{frame}" if frame else row_name, sample

    def _as_arguments(
        self, name: str, arrays: Mapping[str, StoredArray | _InMemory], progress_weight: float
    ) -> NamedSamples:
        required, optional = self._parameters()
        chosen = {key: arrays[key] for key in (*required, *optional) if key in arrays}
        if not chosen and len(required) == 1 and len(found := _sample_arrays(arrays, least_axes=1)) == 1:
            chosen = {required[0]: found[0]}
        lengths = {array.shape[:1] for array in chosen.values()}
        if not chosen.keys() >= set(required) or len(lengths) != 1 or lengths & {(), (0,)}:
            raise DataError(
                f"it has the arrays {few(list(arrays))}; expected the model's inputs, {few(required or optional)}, "
                "each with one row for each sample"
            )
        note = "the arrays go to the model as they are; scale them as your dataset and your loss do"
        if note not in self.notes:
            self.notes.append(note)
        ((count,),) = lengths
        for number, rows in enumerate(zip(*(array.rows() for array in chosen.values()), strict=True)):
            self.done += progress_weight / count
            yield _sample_name(name, str(number)), Arguments(zip(chosen, map(torch.tensor, rows), strict=True))

    # --- the user's dataset ---------------------------------------------------------------------

    def read_dataset(self, make: user_code.DatasetFactory, paths: Sequence[Path], has_prefix: bool) -> NamedSamples:
        """Yield the samples of all splits that `dataset(root)` returns for each path. Raises UsageError if it fails."""
        for path in paths:
            name = str(path) if has_prefix else path.resolve().name
            try:
                parts = self._parts(make, str(path))
            except UsageError as error:
                first, _, rest = str(error).partition("\n")
                raise UsageError(
                    f"{shown(path)}: {first}; {_AS_SAMPLES_HINT}" + (f"\n{rest}" if rest else "")
                ) from None
            positions = [(part, number) for part, dataset in parts.items() for number in range(len(dataset))]
            for part, number in self._with_progress(positions):
                with self._catch_failure(
                    item_name := _sample_name(name, f"{part}/{number}" if len(parts) > 1 else str(number))
                ):
                    yield item_name, self._read_item(parts[part], number, item_name)

    def _parts(self, make: user_code.DatasetFactory, root: str) -> dict[str, Any]:
        """Return the non-empty splits. Labels are not read, because new data may have none."""
        unpack = (
            functools.partial(forms.datasets_of, column=NONE) if self._description.sample_shape else raw.datasets_of
        )
        results = make(root, PARTS)
        if len(results) == 1 and isinstance(results[0], Mapping) and set(results[0]) <= set(forms.TEST_KEYS):
            results = [{"train": [], **results[0]}]
        datasets = [dataset for one in results for dataset in unpack(one)]
        parts = dict(zip(PARTS, datasets, strict=False))
        if len(datasets) == 2:
            parts["valid"] = valid_part.find(results, datasets, lambda part: make.part(part, root), unpack)
        non_empty = {str(part): one for part, one in parts.items() if one is not None and len(one)}
        if not non_empty:
            raise DataError("your dataset finds no samples there")
        # New data has no splits, so a function may return the same data for every split.
        distinct: dict[str, Any] = {}
        for part, dataset in non_empty.items():
            if not any(_are_equal(dataset, other) for other in distinct.values()):
                distinct[part] = dataset
        return distinct

    def _read_item(self, dataset: Any, number: int, name: str) -> Any:
        if not self._description.sample_shape:
            return user_code.call("dataset", get_items, dataset, [number])[0]
        item = user_code.call("dataset", dataset.__getitem__, number)
        return self.preprocessor.read_item(forms.split_item(item, NONE)[0], name)


class _InMemory:
    """An array with the interface of a `StoredArray`."""

    def __init__(self, key: str, array: np.ndarray) -> None:
        self.key = key
        self.shape = array.shape
        self.dtype = array.dtype
        self._array = array

    def rows(self) -> Iterable[np.ndarray]:
        return map(np.asarray, self._array)


def _sample_arrays(arrays: Mapping[str, Any], least_axes: int) -> list[Any]:
    """Return the arrays with image keys, or else the only array that can hold samples. Raises DataError."""
    named = [array for key, array in arrays.items() if kind_of_key(key) == "images"]
    others = [one for key, one in arrays.items() if len(one.shape) >= least_axes and kind_of_key(key) is None]
    chosen = named or (list(arrays.values()) if len(arrays) == 1 else others)
    if not named and len(chosen) != 1:
        raise DataError(f"it has the arrays {few(list(arrays)) or 'none'}; store the samples under the key images or x")
    non_empty = [array for array in chosen if array.shape[:1] not in ((), (0,))]
    if not non_empty:
        raise DataError("its array has no rows")
    return non_empty


def _are_equal(first: Any, second: Any) -> bool:
    """Whether two datasets have the same items; False if they cannot be compared."""
    if len(first) != len(second):
        return False
    with contextlib.suppress(UsageError):
        for number in range(len(first)):
            one, other = (
                item_digests(user_code.call("dataset", get_items, dataset, [number]), 1) for dataset in (first, second)
            )
            if one is None or one != other:
                return False
        return True
    return False


def _has_arrays(name: str) -> bool:
    return name.lower().endswith(array_files.SUFFIXES)


def _sample_name(name: str, suffix: str) -> str:
    return f"{name}#{suffix}" if suffix else name
