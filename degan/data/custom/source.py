"""Builds the `DataSet` and its sources from the user's `dataset` function."""

import contextlib
import dataclasses
import functools
import hashlib
import re
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch.utils.data import ConcatDataset, default_collate

from degan import user_code
from degan.data import history
from degan.data.base import Content, Indices, Source, as_digests, scale_pixels, sha256_of
from degan.data.custom import division, float_labels, raw, valid_part
from degan.data.custom.classes import Label, agree, class_names_of, parse_label, renumbering
from degan.data.custom.forms import TEST_KEYS, check_column, datasets_of, part_indices, split_item
from degan.data.custom.patients import patients_of, set_groups
from degan.data.custom.raw_contents import is_reproducible
from degan.data.custom.sample import BYTES, EIGHT_BITS, UNSCALED, ParsedSample, common, format_shape, read
from degan.data.data_set import DIGEST_DIGITS, PARTS, DataSet
from degan.data.dataset_summary import LeftOut, Unsettled
from degan.data.declared import UNUSED_WINDOW, ClassMap, class_map
from degan.data.discarded import Discarded
from degan.data.history import SampleRecord
from degan.data.names import shown
from degan.data.pixels import COLOUR, GREY, RULE_OF_8_BITS, WIDE_KINDS, Ranges, Scale, to_pixels
from degan.data.proportions import ImageSize, Proportions
from degan.data.train_test import Past
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data, Own, RunData
from degan.utils.paths import expand

# Images that span less of their range than this are probably masks or labels, or have a different range.
_MIN_SPAN = 1 / 16
PAIRS_HINT = "For pairs of images, name your generator model, and add a function loss(outputs, targets)"
_DEFAULT_SETTINGS = Data(name="own")
# Caches of the user's function's results by root, and of the datasets built from them, for the function's lifetime.
_USER_RESULTS: weakref.WeakKeyDictionary[user_code.DatasetFactory, dict[tuple[str | None, tuple[str, ...]], list[Any]]]
_DATA_SETS: weakref.WeakKeyDictionary[user_code.DatasetFactory, dict[str, DataSet]]
_USER_RESULTS, _DATA_SETS = weakref.WeakKeyDictionary(), weakref.WeakKeyDictionary()


def own_data(data: Data) -> DataSet:
    """Build the dataset of `--code` or `degan.train`. Raises UsageError if it is missing or unusable."""
    # Workers of one run that are threads of one process share a dataset.
    run = re.sub(r"/w[0-9]+$", "", data.history) if isinstance(data, RunData) else ""
    ancestor = data.ancestor if isinstance(data, RunData) else ""
    declared = data.classes, data.channels, data.size, data.fit, data.aspect, data.window, data.label_map
    key = repr((run, data.folder, data.split, declared, data.group_by, data.label_column, data.is_external, ancestor))
    factory = user_code.part("dataset", "data.name")
    cache = _DATA_SETS.setdefault(factory, {})
    if key not in cache:
        cache[key] = _build(factory, data)
    return cache[key]


def _build(factory: user_code.DatasetFactory, data: Data) -> DataSet:
    root = None if data.folder is None else expand(data.folder, "data.root")
    root_argument = None if root is None or factory.root is None else str(root)
    results = _USER_RESULTS.setdefault(factory, {})
    optional = PARTS if data.is_external else ("test",) if isinstance(data.split, Own) else ()
    if (root_argument, optional) not in results:
        results[root_argument, optional] = factory(root_argument, optional)
    data_set = _build_from_results(
        results[root_argument, optional], data, lambda part: factory.part(part, root_argument)
    )
    if root is not None and factory.root is None:
        if data.site_roots:
            raise DataError("data.root: lists a folder for each worker, but your dataset has no parameter root; add it")
        unused = f"data.root (--root) is not used, because your dataset has no parameter root: {shown(root)}"
        return dataclasses.replace(data_set, warnings=[*data_set.warnings, unused])
    return dataclasses.replace(data_set, root=root)


def _unpack_parts(
    results: list[Any], data: Data, get_part: Callable[[str], Any], unpack: Callable[[Any], list[Any]]
) -> tuple[list[Any], Any]:
    """Return a single dataset or (train, test), and the validation dataset or None. Raises UsageError."""
    if data.is_external and len(results) == 1 and isinstance(results[0], Mapping) and set(results[0]) <= set(TEST_KEYS):
        results = [{"train": [], **results[0]}]
    datasets = [dataset for one in results for dataset in unpack(one)]
    valid = valid_part.find(results, datasets, get_part, unpack) if len(datasets) == 2 else None
    valid = valid if valid is not None and len(valid) else None
    if not data.is_external:
        return datasets, valid
    non_empty = [one for one in (*datasets, valid) if one is not None and len(one)]
    return [_ConcatenatedParts(non_empty) if non_empty else [], []], None


class _ConcatenatedParts(ConcatDataset[Any]):
    """All splits of external data, on which no model has trained, as one dataset."""

    @property
    def classes(self) -> tuple[str, ...] | None:
        return max(map(class_names_of, self.datasets), key=len) or None


def _build_from_results(parts: list[Any], data: Data, get_part: Callable[[str], Any]) -> DataSet:
    unpack = functools.partial(datasets_of, column=data.label_column)
    if raw.should_stay_raw(parts, data.label_column):
        if (
            data_set := _try_class_labels(parts, data, lambda: _unpack_parts(parts, data, get_part, unpack))
        ) is not None:
            return data_set
        if data.channels or data.size or data.window:
            raise DataError(
                "data.channels, size and window transform images, but your loss receives the items unchanged; remove "
                "these settings, and convert the items in your dataset"
            )
        datasets, valid = _unpack_parts(parts, data, get_part, raw.datasets_of)
        return raw.build_data_set(datasets, data, valid)
    if user_code.optional_part("collate_fn") is not None and user_code.optional_part("generator") is None:
        user_code.warn(
            "your collate_fn is not used for a classifier's samples; to use it, name the network model and add a loss"
        )
    try:
        datasets, valid = _unpack_parts(parts, data, get_part, unpack)
        return build_data_set(datasets, data, valid)
    except UsageError as error:
        hints = {"classifier": raw.OTHER_TARGETS_HINT, "generator": PAIRS_HINT}
        hint = next((hint for name, hint in hints.items() if user_code.optional_part(name) is not None), None)
        if hint is None or not raw.has_other_targets(parts, data.label_column):
            raise
        raise DataError(f"{error}. {hint}") from None


def _try_class_labels(
    parts: list[Any], data: Data, unpack_parts: Callable[[], tuple[list[Any], Any]]
) -> DataSet | None:
    """Build the dataset with its one-hot or float targets as class labels; None if they must stay raw.

    They are classes if an existing run read them that way, or if the classifier's loss accepts them only in that form.
    """
    if user_code.optional_part("model") is not None or user_code.optional_part("collate_fn") is not None:
        return None
    stored = history.last_digest(data)
    with contextlib.suppress(UsageError, ValueError):
        items = raw.first_items(parts, 2)
        parse_label(split_item(items[0], data.label_column)[1])
        is_raw = float_labels.loss_accepts(lambda: user_code.call("dataset", default_collate, items))
        if is_raw and stored is None:
            return None
        datasets, valid = unpack_parts()
        data_set = build_data_set(datasets, data, valid)
        if stored is not None and data_set.record(data.name).digest == stored:
            return data_set
        return (
            data_set if not is_raw and float_labels.loss_accepts(lambda: data_set.read("train").batch([0, 0])) else None
        )
    return None


def build_data_set(datasets: Sequence[Any], data: Data = _DEFAULT_SETTINGS, valid: Any = None) -> DataSet:
    """Scan a training and a test dataset, or a single dataset from which a seeded 10% is held out.

    Raises:
        UsageError: a sample or a label cannot be used.
    """
    is_single = len(datasets) == 1
    ranges, discarded, left_out = Ranges(), Discarded(), LeftOut()
    patients = patients_of([*datasets, *([] if valid is None else [valid])], data.group_by)
    train, test = _scan_parts(datasets, patients, data, ranges, discarded)
    shape = _sample_shape(train, test, data.channels)
    needs_test = bool(test.labels) and not isinstance(data.split, Own)

    past = division.past_of(data)
    classes, labels = _find_classes(datasets, train, test, data, past)
    train, labels[0] = classes.apply(train, labels[0], left_out)
    test, labels[1] = classes.apply(test, labels[1], left_out)
    proportions = Proportions(discarded.sizes, data)
    warnings = [
        *_value_warnings(ranges, shape, data),
        *proportions.warnings(),
        *discarded.warnings(),
        *classes.warnings,
    ]

    item_patients = None if patients is None else patients[0]
    (train, test), labels, split_warnings = _assign_parts(train, test, labels, is_single, item_patients, past)
    if not len(labels[0]) or (needs_test and not len(labels[1])):
        raise DataError(
            "data.classes: one part of your dataset has no samples of these classes; map more labels, or add samples"
        )

    scales = _scales(ranges, data, past)
    if not data.window and len(shape) == 3 and (problem := ranges.ct_without_window(scales)):
        warnings.append(Unsettled(problem))
    source_of = functools.partial(CustomSource, classes=classes.names, sample_shape=shape, scales=scales)
    sources = {"train": source_of(train, labels[0]), "test": source_of(test, labels[1])}
    if valid is not None:
        try:
            sources["valid"] = _read_once(source_of(*_scan_valid(valid, data, classes, left_out)))
        except UsageError as error:
            # The weights do not depend on the validation set, so a problem with it is only a warning.
            warnings.append(f"the validation part is not used: {str(error).splitlines()[0]}")
    warnings += set_groups([(source, source.numbers) for source in sources.values()], patients, is_single)

    digest = sha256_of(labels)[:DIGEST_DIGITS]
    entries = [*train.records(labels[0], is_test=False), *test.records(labels[1], is_test=True)]
    record = past.record(digest, entries, classes=classes.names, channels=shape[0], scales=scales)
    record, changes = history.update_history(past.own, record)
    return DataSet(
        read=lambda part: sources[part],
        parts="a seeded tenth is held out for testing" if is_single else "your own",
        values="; ".join(_rules(ranges, scales)),
        proportions=proportions,
        scales=scales,
        left_out=left_out,
        warnings=[
            *warnings,
            *(split_warnings if train.digest != test.digest else []),
            *([UNUSED_WINDOW] if data.window and not scales else []),
            *_part_warnings(train, test, np.concatenate(labels), () if data.classes else classes.names),
        ],
        # Samples may be randomly augmented, so the digest covers only the labels.
        content=lambda: labels,
        history=record,
        changes=changes,
        valid=sources.get("valid") or None,
        is_test_given=not is_single,
    )


def _scan_parts(
    datasets: Sequence[Any], patients: list[np.ndarray] | None, data: Data, ranges: Ranges, discarded: Discarded
) -> tuple[_ScannedPart, _ScannedPart]:
    train_items, test_items = (_Items(one, numbers, data) for one, numbers in part_indices(datasets, patients))
    check_column(datasets[0], data.label_column)
    # Random augmentation, and hence the set of duplicates, is then the same at every worker.
    with user_code.fixed_seed():
        train = _scan(train_items, ranges, discarded)
        if not len(test_items.numbers):
            return train, _ScannedPart(test_items, train.shape, [], [], b"")
        return train, _scan(test_items, ranges, discarded)


def _sample_shape(train: _ScannedPart, test: _ScannedPart, channels: int | None) -> tuple[int, ...]:
    shape = common(train.shape, test.shape)
    if shape is None:
        raise DataError(
            f"your dataset's test samples are {format_shape(test.shape)}, but the training samples are "
            f"{format_shape(train.shape)}; give all samples the same shape"
        )
    return (channels, *shape[1:]) if channels else shape


def _scales(ranges: Ranges, data: Data, past: Past) -> dict[str, Scale]:
    """A declared window has priority over the scales of the run's earlier starts, and these over inferred ones."""
    scales = ranges.scales(data.window, isinstance(data.split, Own) and bool(data.classes or data.channels))
    if data.window and UNSCALED in ranges:
        scales[UNSCALED] = Scale(*data.window)
    if past.own and not data.window:
        scales |= past.own.scales
    return scales


def _scan_valid(dataset: Any, data: Data, classes: _Classes, left_out: LeftOut) -> tuple[_ScannedPart, np.ndarray]:
    """Scan a validation set, and map its labels to the other splits' classes. Raises UsageError on a mismatch."""
    with user_code.fixed_seed():
        scanned = _scan(_Items(dataset, np.arange(len(dataset)), data), Ranges(), Discarded())
    valid_classes = class_names_of(dataset, data.label_column)
    if not set(valid_classes) <= set(classes.local):
        raise DataError(f"its classes are {', '.join(valid_classes)}; give all parts the same ones")
    _, (labels,) = agree(classes.local, [_renumber(classes.local, scanned)])
    return classes.apply(scanned, labels, left_out)


def _read_once(source: CustomSource) -> CustomSource:
    """Raises UsageError now, instead of during training, if a sample does not fit the source's shape or scales."""
    for number in range(len(source)):
        source.take([number])
    return source


@dataclass(frozen=True)
class _Classes:
    """The dataset's own classes (`local`), and the run's (`names`); they differ only if the settings map them."""

    local: tuple[str, ...]
    names: tuple[str, ...]
    mapped: ClassMap | None = None
    warnings: Sequence[str] = ()

    def apply(self, part: _ScannedPart, labels: np.ndarray, left_out: LeftOut) -> tuple[_ScannedPart, np.ndarray]:
        """Return the samples of a split that map to a class of the run, and their new labels."""
        if self.mapped is None:
            return part, labels
        names = [self.local[label] for label in labels]
        for name, number in zip(names, part.items.numbers.tolist(), strict=True):
            if name in self.mapped.reasons:
                left_out.add(self.mapped.reasons[name], f"sample {number}")
        kept = [position for position, name in enumerate(names) if name in self.mapped.numbers]
        return part.at(kept), np.array([self.mapped.numbers[names[position]] for position in kept], dtype=np.int64)


def _find_classes(
    datasets: Sequence[Any], train: _ScannedPart, test: _ScannedPart, data: Data, past: Past
) -> tuple[_Classes, list[np.ndarray]]:
    """Return the classes, and both splits' labels as indices of the local ones."""
    names = max((class_names_of(one, data.label_column) for one in datasets), key=len)
    # A run without a history must keep its original labels to resume.
    given = [part.labels if past.is_unrecorded else _renumber(names, part) for part in (train, test)]
    local, labels = agree(names, given)
    if not (data.classes or data.label_map):
        return _Classes(local, local), labels

    counts = dict(zip(local, np.bincount(np.concatenate(labels), minlength=len(local)).tolist(), strict=True))
    mapped = class_map(data, counts, are_indices=not names and isinstance(train.labels[0].value, int))
    return _Classes(local, mapped.classes, mapped, mapped.warnings), labels


def _renumber(names: Sequence[str], part: _ScannedPart) -> list[Label]:
    """Renumber a split's labels by the classes of all splits, since its dataset may list fewer. Raises DataError."""
    new_labels = renumbering(class_names_of(part.items.dataset, part.items.data.label_column), names)
    return [
        Label(new_labels[one.value]) if isinstance(one.value, int) and one.value in new_labels else one
        for one in part.labels
    ]


def _assign_parts(
    train: _ScannedPart,
    test: _ScannedPart,
    labels: list[np.ndarray],
    is_single: bool,
    patients: np.ndarray | None,
    past: Past,
) -> tuple[list[_ScannedPart], list[np.ndarray], list[str]]:
    """Apply `degan.data.custom.division`, and return the training and test sets, their labels, and warnings."""
    contents = [*train.contents, *test.contents]
    was_test = [False] * len(train.contents) + [True] * len(test.contents)
    numbers, all_labels = np.concatenate([train.items.numbers, test.items.numbers]), np.concatenate(labels)
    groups = None if not is_single else numbers if patients is None else patients[numbers]
    is_test, warnings = division.divide(was_test, contents, all_labels, groups, past)
    if is_test == was_test:
        return [train, test], labels, warnings

    positions = division.by_part(is_test, numbers)
    if is_single:
        items = dataclasses.replace(train.items, numbers=numbers)
        both = _ScannedPart(items, train.shape, train.labels + test.labels, contents, train.digest + test.digest)
        parts = list(map(both.at, positions))
    else:
        parts = [train, test.at([position - len(train.contents) for position in positions[1]])]
    return parts, [all_labels[part] for part in positions], warnings


@dataclass(frozen=True)
class _Items:
    """One split: a dataset, the indices of the split's items, and the settings by which they are read."""

    dataset: Any
    numbers: np.ndarray
    data: Data

    def read(self, number: int, discarded: Discarded | None = None) -> tuple[ParsedSample, Any]:
        """Return a sample and its unparsed label, and count its losses. Raises UsageError if it is unusable."""
        item = user_code.call(f"dataset for sample {number}", self.dataset.__getitem__, number)
        try:
            raw_sample, label = split_item(item, self.data.label_column)
            given = read(raw_sample)
            sample = given.fit_and_convert(self.data.size, self.data.channels, self.data.fit)
        except (TypeError, ValueError, RuntimeError, OSError, UsageError) as error:
            raise _sample_error(number, f"cannot be used: {' '.join(str(error).split())}") from None
        if sample.kind not in EIGHT_BITS and not np.isfinite(np.asarray(sample.values)).all():
            raise _sample_error(number, "has values that are not finite")
        if discarded is not None:
            name = f"sample {number}"
            discarded.add(name, given.losses(self.data.channels))
            if self.data.size:
                discarded.sizes.append(ImageSize(name, given.shape[2], given.shape[1]))
        return sample, label


@dataclass(frozen=True)
class _ScannedPart:
    """A split after each of its items has been scanned.

    Attributes:
        shape: the common shape of its samples.
        labels, contents: each item's label, and the digest of its values.
        digest: the digest of all values.
    """

    items: _Items
    shape: tuple[int, ...]
    labels: list[Label]
    contents: list[str]
    digest: bytes

    def records(self, labels: np.ndarray, is_test: bool) -> list[SampleRecord]:
        pairs = zip(self.contents, labels.tolist(), strict=True)
        return [SampleRecord(content, content, label, is_test) for content, label in pairs]

    def at(self, places: list[int]) -> _ScannedPart:
        """Return the subset at these positions."""
        if places == list(range(len(self.labels))):
            return self
        items = dataclasses.replace(self.items, numbers=self.items.numbers[places])
        contents = [self.contents[position] for position in places]
        digest = hashlib.sha256("".join(contents).encode()).digest()
        return _ScannedPart(items, self.shape, [self.labels[position] for position in places], contents, digest)


class CustomSource(Source):
    """One split of a custom dataset. `scales` has the scale for each kind of value with more than 8 bits."""

    def __init__(
        self,
        part: _ScannedPart,
        labels: np.ndarray,
        classes: Sequence[str],
        sample_shape: tuple[int, ...],
        scales: dict[str, Scale],
    ) -> None:
        super().__init__(labels, classes, sample_shape)
        self._items, self._digest = part.items, part.digest
        self._contents = part.contents
        self._scales = scales
        self.numbers = part.items.numbers

    def take(self, indices: Indices) -> torch.Tensor:
        samples = [self._read(index).tensor(self.sample_shape, self._scales) for index in indices]
        return torch.stack(samples) if samples else torch.empty(0, *self.sample_shape)

    def compact(self, indices: Indices) -> torch.Tensor:
        samples = [self._compact(self._read(index)) for index in indices]
        if len({one.dtype for one in samples}) > 1:
            samples = [scale_pixels(one) if one.dtype == torch.uint8 else one for one in samples]
        return torch.stack(samples)

    def _compact(self, sample: ParsedSample) -> torch.Tensor:
        if isinstance(sample.values, Image.Image):
            return torch.from_numpy(np.array(to_pixels(sample.values, self.sample_shape[0], self._scales)))
        if sample.kind == BYTES:
            return torch.from_numpy(np.array(np.broadcast_to(sample.values, self.sample_shape)))
        return sample.tensor(self.sample_shape, self._scales)

    def content(self) -> Content:
        return [self._digest, repr(sorted(self._scales.items())).encode() if self._scales else b""]

    def sample_digests(self) -> np.ndarray:
        is_known = is_reproducible(lambda index: self._read(index).numbers, len(self))
        return as_digests(self._contents if is_known else [None] * len(self))

    def _read(self, index: int) -> ParsedSample:
        """Read one sample. Raises DataError if its shape or kind of values was not seen in the startup scan."""
        number = int(self._items.numbers[index])
        sample, _ = self._items.read(number)
        if _require_common_shape(number, sample, self.sample_shape) != self.sample_shape:
            raise _sample_error(number, "is now in colour, but all samples were greyscale at the start")
        if sample.kind in WIDE_KINDS and sample.kind not in self._scales:
            raise _sample_error(number, f"now has {sample.kind}, but no sample had any at the start")
        return sample


# --- the startup scan -----------------------------------------------------------------------------


def _scan(items: _Items, ranges: Ranges, discarded: Discarded) -> _ScannedPart:
    """Scan each item of a split, widen `ranges` to include its values, and count its losses.

    Raises:
        UsageError: a sample is unusable, or differs from the first one in shape or in the type of its label.
    """
    if not len(items.numbers):
        raise DataError("your dataset has no samples")
    shape: tuple[int, ...] = ()
    labels: list[Label] = []
    contents = []
    digest = hashlib.sha256()
    for number in items.numbers.tolist():
        sample, raw_label = items.read(number, discarded)
        try:
            label = parse_label(raw_label)
        except ValueError as error:
            raise _sample_error(number, str(error)) from None
        shape = _require_common_shape(number, sample, shape or sample.shape)
        if labels and type(label.value) is not type(labels[0].value):
            raise _sample_error(
                number,
                f"cannot be used: its label is {label.value!r}, but the first sample's is {labels[0].value!r}; "
                "use one type of label",
            )
        labels.append(label)

        values = sample.numbers
        ranges.widen(sample.kind, float(values.min()), float(values.max()))
        digest.update(content := values.tobytes())
        contents.append(history.short_hash(content))
    return _ScannedPart(items, shape, labels, contents, digest.digest())


def _require_common_shape(number: int, sample: ParsedSample, before: tuple[int, ...]) -> tuple[int, ...]:
    """Return the common shape of this sample and the previous ones. Raises DataError if there is none."""
    shape = common(sample.shape, before)
    if shape is None:
        raise _sample_error(
            number,
            f"is {format_shape(sample.shape)}, but the first one is {format_shape(before)}; "
            "give all samples the same shape",
        )
    return shape


def _sample_error(number: int, why: str) -> DataError:
    return DataError(f"your dataset's sample {number} {why}")


# --- descriptions and warnings --------------------------------------------------------------------


def _rules(ranges: Ranges, scales: dict[str, Scale]) -> Iterator[str]:
    """Describe how each kind of value is scaled."""
    if not ranges.keys().isdisjoint(EIGHT_BITS):
        yield RULE_OF_8_BITS
    for kind, scale in scales.items():
        yield scale.rule(kind, "samples")
    if UNSCALED in ranges and UNSCALED not in scales:
        low, high = ranges[UNSCALED]
        yield f"{low:.3g} to {high:.3g}"


def _value_warnings(ranges: Ranges, shape: tuple[int, ...], data: Data) -> Iterator[str]:
    """Yield warnings about images whose values are probably not what the user intends."""
    if len(shape) != 3 or data.window:
        return
    if {GREY, COLOUR} <= ranges.keys() and not data.channels:
        yield "some images are greyscale and some are colour; all get 3 channels"
    for kind, (low, high) in ranges.items():
        span = f"from {low:.3g} to {high:.3g}"
        scale = ranges.scales().get(kind, Scale(0, 255))
        # `degan.training.gan.reach` refuses wider values where they are wrong.
        if kind == UNSCALED and low >= 0 and high <= 1.5 and user_code.optional_part("classifier") is None:
            fix = "scale them, for instance by torchvision's Normalize"
            yield f"the values are {span}, but a generator's are from -1 to 1; {fix}"
        if kind != UNSCALED and high - low < _MIN_SPAN * (scale.high - scale.low):
            yield (
                f"the images have values {span}, in a range of {scale}; check whether they are masks or labels, or "
                "have a different range"
            )


def _part_warnings(
    train: _ScannedPart, test: _ScannedPart, labels: np.ndarray, classes: Sequence[str]
) -> Iterator[str]:
    """Yield warnings about the test set and about the labels. `classes` is empty if the classes are declared."""
    if test.labels and test.labels[0].value is None and train.labels[0].value is not None and classes:
        fix = "give them labels, or return only the training samples"
        yield Unsettled(f"the test samples have no labels, so all are treated as class {classes[0]}; {fix}")
    if train.digest == test.digest:
        yield "the test samples are the training samples, so the metrics say nothing about new ones"
    if 0 not in labels and classes:
        yield f"no sample is of class {classes[0]}; labels count from 0"
    if 1 < len(np.unique(labels)) == len(labels):
        yield "every sample has a different label; check that the labels are classes, not sample IDs"
