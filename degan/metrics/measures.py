"""One function for each metric, named after its entry in `degan.storage.runs.metrics.KINDS`.

A generator's metric takes `FeatureSets`, and a classifier's metric takes `Answers`. A "floor" is a baseline: the same
function on real training samples instead of generated ones. All labels in `FeatureSets` are predicted by the metrics'
classifier, so its errors affect real and generated samples alike.

The metrics on DINOv2's features share one search for nearest images, and are in `degan.metrics.dinov2_metrics`.
"""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from degan.metrics import frechet, kid_precision_recall

# A class is covered if its frequency is at least this fraction of its frequency in the test set. High enough to ignore
# blurred samples of other classes that are misclassified as this one; low enough for a class that is learnt late.
COVERAGE_THRESHOLD = 0.1


@dataclass(frozen=True)
class Features:
    """A network's features of n samples: values float32 `(n, d)`; labels int64 `(n,)`, empty from Inception."""

    values: np.ndarray
    labels: np.ndarray

    @cached_property
    def gaussian(self) -> frechet.Gaussian:
        return frechet.fit(self.values)


@dataclass(frozen=True)
class FeatureSets:
    """One network's features of generated samples and of the whole test set; and the dataset's number of classes."""

    generated: Features
    reference: Features
    classes: int

    @property
    def reference_subset(self) -> np.ndarray:
        """The features of the test samples, subsampled to at most the number of generated samples."""
        real = self.reference.values
        count = min(len(self.generated.values), len(real))
        # Evenly spaced over the test set, which may be sorted.
        return real[np.arange(count) * len(real) // count]

    def counts(self, features: Features) -> np.ndarray:
        """Count the samples of each class: int64 `(classes,)`."""
        return np.bincount(features.labels, minlength=self.classes)


@dataclass(frozen=True)
class Answers:
    """A classifier's predictions for n test samples.

    Attributes:
        labels, predicted: int64 `(n,)`.
        is_right: bool `(n,)`; false where a logit is not finite.
        scores: float64 `(n, classes)`, the logarithm of each class's probability.
    """

    labels: np.ndarray
    predicted: np.ndarray
    is_right: np.ndarray
    scores: np.ndarray

    @property
    def classes(self) -> int:
        return int(self.scores.shape[1])

    def at(self, places: np.ndarray) -> Answers:
        """Return the predictions at these indices."""
        return Answers(self.labels[places], self.predicted[places], self.is_right[places], self.scores[places])


# --- generator metrics --------------------------------------------------------------------------------


def fid(sets: FeatureSets) -> float:
    """The Frechet distance from the test set."""
    return frechet.distance(sets.generated.gaussian, sets.reference.gaussian)


def coverage(sets: FeatureSets) -> float:
    """The number of covered classes. A class that the classifier finds nowhere in the test set is never covered."""
    real, generated = sets.counts(sets.reference), sets.counts(sets.generated)
    # Counts are cross-multiplied, because a quotient is rounded: a ratio of exactly a tenth would not count.
    threshold = COVERAGE_THRESHOLD * (real * generated.sum())
    return float(np.sum((real > 0) & (generated * real.sum() >= threshold)))


def tv(sets: FeatureSets) -> float:
    """The total variation distance between the class distributions, 0 to 1."""
    real, generated = sets.counts(sets.reference), sets.counts(sets.generated)
    return float(np.abs(generated / generated.sum() - real / real.sum()).sum() / 2)


def kid(sets: FeatureSets) -> float:
    """The kernel distance; this and the next four are explained in `degan.metrics.kid_precision_recall`."""
    return kid_precision_recall.kid(sets.generated.values, sets.reference_subset)


def precision(sets: FeatureSets) -> float:
    """The fraction of the generated samples in a real sample's neighbourhood."""
    return kid_precision_recall.precision(sets.generated.values, sets.reference_subset)


def recall(sets: FeatureSets) -> float:
    """The fraction of the real samples that are among the generated ones."""
    return kid_precision_recall.precision(sets.reference_subset, sets.generated.values)


def density(sets: FeatureSets) -> float:
    """The mean number of real neighbourhoods that contain a generated sample, relative to the expected number."""
    return kid_precision_recall.density(sets.generated.values, sets.reference_subset)


def cover(sets: FeatureSets) -> float:
    """The fraction of the real samples that have a generated one in their neighbourhood."""
    return kid_precision_recall.cover(sets.generated.values, sets.reference_subset)


# --- classifier metrics -------------------------------------------------------------------------------


def accuracy(answers: Answers) -> float:
    """The fraction of correct predictions."""
    return float(answers.is_right.mean())


def loss(answers: Answers) -> float:
    """The mean cross entropy, in nats."""
    return float(-answers.scores[np.arange(len(answers.labels)), answers.labels].mean())


def accuracy_by_class(answers: Answers) -> list[float]:
    """The accuracy on each class, in label order; NaN for a class without test samples."""
    return mean_by_class(answers.is_right, answers.labels, answers.classes)


def auroc(answers: Answers) -> float:
    """The area under the ROC curve of each tested class against the rest, averaged over these classes.

    NaN with fewer than two tested classes, or with scores that are not finite.
    """
    tested = np.unique(answers.labels)
    if len(tested) < 2 or np.isnan(answers.scores).any():
        return math.nan

    areas = []
    for label in tested:
        scores = answers.scores[:, label]
        is_positive = answers.labels == label
        positives = scores[is_positive]
        negatives = np.sort(scores[~is_positive])
        # The fraction of the pairs that are in the right order; a tie counts half.
        below = np.searchsorted(negatives, positives, "left") + np.searchsorted(negatives, positives, "right")
        areas.append(below.mean() / 2 / len(negatives))
    return float(np.mean(areas))


def confusion(answers: Answers) -> list[list[int]]:
    """The confusion matrix: rows are true classes, and columns are predicted classes."""
    counts = np.zeros((answers.classes, answers.classes), dtype=np.int64)
    np.add.at(counts, (answers.labels, answers.predicted), 1)
    return [row.tolist() for row in counts]


def mean_by_class(values: np.ndarray, labels: np.ndarray, classes: int) -> list[float]:
    """The mean of the values of each class's samples, in label order; NaN for a class without samples."""
    totals, counts = np.bincount(labels, values, classes), np.bincount(labels, minlength=classes)
    return [float(total / count) if count else math.nan for total, count in zip(totals, counts, strict=True)]
