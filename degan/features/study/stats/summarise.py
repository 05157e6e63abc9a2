"""Summarises a site's data as a `Summary`, with the suppression that `degan.features.study.stats.messages` specifies.

The train, test and validation sets count together. If `data.split` divides one dataset, only this site's shard counts.
Intensities are measured on the model's input: after the window, the crop and the resize, on a scale of 0 to 255.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch

from degan.data import dataset_summary, declared, train_test
from degan.data.base import Source, batch_size_for
from degan.data.data_set import PARTS, DataSet
from degan.data.folder import header_rules, parts, tree
from degan.data.sharding import split
from degan.datasets import reader
from degan.features.study.stats.messages import (
    ALL_SAMPLES,
    BINS,
    CHANNELS,
    FEATURES,
    SIZE_EDGES,
    ClassSummary,
    Omission,
    Summary,
)
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment

BATCH_SIZE = 256
USUAL_SIZE_FRACTION = 0.75
# Maps the readers' reasons for skipping a file to categories; any other reason is `Omission.OTHER`.
OMISSIONS = {
    **dict.fromkeys((dataset_summary.UNDECLARED, declared.DROPPED, parts.OTHER_CLASS), Omission.OTHER_LABEL),
    **dict.fromkeys(
        (dataset_summary.UNLISTED, dataset_summary.OUTSIDE_CLASSES, dataset_summary.NO_PART), Omission.NO_LABEL
    ),
    **dict.fromkeys((parts.BLANK, header_rules.OTHER_PLANE, *header_rules.REASONS.values()), Omission.NO_SAMPLE),
    dataset_summary.UNREADABLE: Omission.UNREADABLE,
    dataset_summary.DAMAGED: Omission.UNREADABLE,
    dataset_summary.MASK: Omission.MASK,
    train_test.COPY: Omission.COPY,
    tree.EXCLUDED: Omission.EXCLUDED,
}


class SiteSamples(NamedTuple):
    """The samples of the train, test and validation sets.

    Attributes:
        parts, indices: the position of each sample's source in `sources`, and its index there.
        patients: each sample's patient, numbered across all sources.
        is_named: whether the data has an ID for that patient.
    """

    sources: Sequence[Source]
    parts: np.ndarray
    indices: np.ndarray
    labels: np.ndarray
    patients: np.ndarray
    is_named: np.ndarray

    def where(self, is_kept: np.ndarray) -> SiteSamples:
        return SiteSamples(self.sources, *(values[is_kept] for values in self[1:]))

    def count_patients(self, is_counted: np.ndarray | slice = slice(None)) -> int:
        return len(np.unique(self.patients[is_counted]))


def read_dataset(settings: Experiment) -> DataSet:
    """The site's data, without folds. Raises UsageError if it is unreadable."""
    return reader(settings.data)(settings.data)


def shown_samples(dataset: DataSet, settings: Experiment, worker: int, min_count: int) -> tuple[SiteSamples, list[int]]:
    """The samples that are in the statistics, and the labels of the classes that are too small for that."""
    sources = [*map(dataset.read, PARTS), *([] if dataset.valid is None else [dataset.valid])]
    samples = _collect_samples(sources)
    train = sources[0]
    if settings.splits_one_dataset:
        shard = split(settings.data.split, train.labels, settings.workers, settings.seed, train.people)[worker]
        samples = samples.where((samples.parts == 0) & np.isin(samples.indices, shard))

    present = np.unique(samples.labels).tolist()
    suppressed = [label for label in present if samples.count_patients(samples.labels == label) < min_count]
    return samples.where(~np.isin(samples.labels, suppressed)), suppressed


def summarise(settings: Experiment, worker: int, min_count: int, dataset: DataSet | None = None) -> Summary | None:
    """Summarise the data; None if no class has `min_count` patients. Raises UsageError if it is unreadable.

    Args:
        dataset: the result of `read_dataset`; None to read it.
    """
    data = settings.data
    dataset = dataset or read_dataset(settings)
    samples, suppressed = shown_samples(dataset, settings, worker, min_count)
    if not len(samples.labels):
        return None

    train = samples.sources[0]
    names = train.classes
    # An undeclared class has the name of a folder or a label, which may be that of a patient.
    if data.name in SITE_DATASETS and not data.classes:
        names, suppressed = (ALL_SAMPLES,), []
        samples = samples._replace(labels=np.zeros_like(samples.labels))
    # Such a total would include the small classes that a later request with `data.classes` suppresses.
    is_rounded = len(train.classes) == 1 and not data.classes
    step = min_count if is_rounded else 1

    features, histograms = _intensities(samples, settings.image_size, min_count) if train.is_image else (None, ())
    sizes, usual_size = _sizes(samples, min_count) if train.is_image else ((), None)
    classes = []
    for label, name in enumerate(names):
        in_class = samples.labels == label
        if not in_class.any():
            classes.append(ClassSummary(name, is_suppressed=label in suppressed))
            continue
        count = _round_down(int(in_class.sum()), step)
        patients = _round_down(samples.count_patients(in_class), min_count)
        moments = ((), ()) if features is None else _moments(features[in_class], samples.patients[in_class])
        classes.append(ClassSummary(name, count, patients, False, *moments))

    return Summary(
        min_count=min_count,
        classes=tuple(classes),
        patients=_round_down(samples.count_patients(), step),
        names_patients=bool(samples.is_named.all()),
        is_rounded=is_rounded,
        left_out=_left_out(dataset.left_out, min_count),
        sizes=sizes,
        usual_size=usual_size,
        histograms=histograms,
    )


def _round_down(count: int, step: int) -> int:
    return count - count % step


def _collect_samples(sources: Sequence[Source]) -> SiteSamples:
    numbers: dict[Hashable, int] = {}
    patients = [patient for part, source in enumerate(sources) for patient in _patients(part, source)]
    return SiteSamples(
        sources,
        parts=np.repeat(np.arange(len(sources)), list(map(len, sources))),
        indices=np.concatenate([np.arange(len(source)) for source in sources]),
        labels=np.concatenate([source.labels for source in sources]),
        patients=np.array([numbers.setdefault(key, len(numbers)) for key, _ in patients]),
        is_named=np.array([is_named for _, is_named in patients]),
    )


def _patients(part: int, source: Source) -> list[tuple[Hashable, bool]]:
    """For each sample, a patient key that is the same in all sources, and whether the data has a patient ID."""
    if source.patient_keys is not None:
        return [(key, key.startswith(b"\0")) for key in source.patient_keys]
    if source.groups is not None:
        return [(group, True) for group in source.groups.tolist()]
    return [((part, index), False) for index in range(len(source))]


def _left_out(reasons: Mapping[str, tuple[int, str]], min_count: int) -> tuple[int, ...]:
    counts: Counter[Omission] = Counter()
    for reason, (count, _) in reasons.items():
        counts[OMISSIONS.get(reason, Omission.OTHER)] += count
    return tuple(_round_down(counts[omission], min_count) for omission in Omission)


def _sizes(samples: SiteSamples, min_count: int) -> tuple[tuple[int, ...], tuple[int, int] | None]:
    """`Summary.sizes` and `Summary.usual_size`."""
    by_part = [one.file_sizes or [(one.sample_shape[2], one.sample_shape[1])] * len(one) for one in samples.sources]
    sizes = np.array([by_part[part][index] for part, index in zip(samples.parts, samples.indices, strict=True)])
    bins = np.searchsorted(SIZE_EDGES, sizes.min(axis=1), side="right") - 1
    counts = tuple(
        _round_down(int(is_in.sum()), min_count) if samples.count_patients(is_in) >= min_count else 0
        for is_in in (bins == number for number in range(len(SIZE_EDGES)))
    )

    ((width, height), count) = Counter(map(tuple, sizes.tolist())).most_common(1)[0]
    is_shown = samples.count_patients((sizes == (width, height)).all(axis=1)) >= min_count
    return counts, (width, height) if is_shown and count >= USUAL_SIZE_FRACTION * len(sizes) else None


def _images(samples: SiteSamples, image_size: int) -> Iterator[np.ndarray]:
    """Each sample in order, as uint8 (CHANNELS, pixels)."""
    for part, original in enumerate(samples.sources):
        indices = samples.indices[samples.parts == part]
        if not len(indices):
            continue
        source = original.resized(image_size)
        size = batch_size_for(BATCH_SIZE, source.sample_shape)
        for start in range(0, len(indices), size):
            batch = source.compact(indices[start : start + size])
            if batch.dtype != torch.uint8:
                batch = ((batch + 1) * 127.5).round().clamp(0, 255).to(torch.uint8)
            for image in batch.flatten(2).numpy():
                # Any number of channels but three is pooled, as if it were grey.
                yield image if len(image) == CHANNELS else np.broadcast_to(image.ravel(), (CHANNELS, image.size))


def _intensities(
    samples: SiteSamples, image_size: int, min_count: int
) -> tuple[np.ndarray, tuple[tuple[float, ...], ...]]:
    """The `FEATURES` of each sample, and `Summary.histograms`."""
    features = np.empty((len(samples.labels), len(FEATURES)))
    pixels = np.zeros((CHANNELS, BINS), np.int64)
    contributes = np.zeros((samples.patients.max() + 1, CHANNELS, BINS), bool)
    for number, image in enumerate(_images(samples, image_size)):
        red, _, blue = image.mean(axis=1)
        grey = image.mean(axis=0)
        brightness = grey.mean()
        features[number] = brightness, grey.std(), red - brightness, blue - brightness
        counts = np.stack([np.bincount(channel // (256 // BINS), minlength=BINS) for channel in image])
        pixels += counts
        patient, is_used = int(samples.patients[number]), counts > 0
        contributes[patient] |= is_used

    pixels[contributes.sum(axis=0) < min_count] = 0
    # Fractions of the unsuppressed bins, so that the remainder to 1 reveals nothing.
    shares = pixels / np.maximum(1, pixels.sum(axis=1, keepdims=True))
    return features, tuple(map(tuple, shares.round(5).tolist()))


def _moments(features: np.ndarray, patients: np.ndarray) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """The mean and the standard deviation of the patients' means."""
    _, numbers, counts = np.unique(patients, return_inverse=True, return_counts=True)
    means = np.stack([np.bincount(numbers, weights=column) / counts for column in features.T])
    return tuple(means.mean(axis=1).round(2).tolist()), tuple(means.std(axis=1).round(2).tolist())
