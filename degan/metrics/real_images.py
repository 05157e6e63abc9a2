"""Chooses the real images that samples are compared with, and finds near-duplicates among real images.

An image nearly duplicates another if their thumbnails are far nearer to each other than to the tenth neighbour. This
ratio needs no held-out images, which a leak would spoil, and no network, so a whole training set can be searched. It
finds rescaled and recompressed copies, in any brightness and contrast, but not mirrored or cropped ones.
"""

from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F

from degan.data.base import Source, batch_size_for
from degan.metrics.kid_precision_recall import PRECISION_K
from degan.utils.advancing import counted

THUMBNAIL_SIDE, NEIGHBOUR, DUPLICATE_RATIO = 16, 10, 0.4
# The search for a leak takes at most this many images of each part.
MAX_LEAK_TRAIN_IMAGES, MAX_LEAK_TEST_IMAGES = 20_000, 500
# The split chooses among at least this many images.
MIN_CANDIDATES = 1024
_BATCH_SIZE, _SEED, _ROUNDING = 250, 1021, 0.003


class Split(NamedTuple):
    """Two sets of training images, as indices, that share no image, near-duplicate or patient.

    Attributes:
        reference: what samples are compared with.
        real: what stands in for the samples of a perfect generator; empty if there are too few images.
    """

    reference: np.ndarray
    real: np.ndarray


def split(train: Source, max_reference: int, max_real: int, is_balanced: bool) -> Split:
    """Deal a third of each class's patients, or else images, to `real`, and the others to `reference`.

    Args:
        is_balanced: take the classes in turn while they last, instead of in their own proportions.
    """
    order = np.random.default_rng(_SEED).permutation(len(train))
    if is_balanced:
        order = order[np.argsort(occurrences(train.labels[order]), kind="stable")]
    # Twice what is needed, since some are duplicates.
    candidates = order[: max(3 * max_reference, 6 * max_real, MIN_CANDIDATES)]
    thumbnails = _thumbnails(train, candidates)
    distinct = candidates[~_duplicates(thumbnails, thumbnails).tril(-1).any(dim=1).numpy()]

    _, first, group = np.unique(groups_of(train)[distinct], return_index=True, return_inverse=True)
    places = np.argsort(np.lexsort((first, train.labels[distinct[first]])))
    is_real = places[group] % 3 == 1
    reference, real = distinct[~is_real][:max_reference], distinct[is_real][:max_real]
    if min(len(reference), len(real)) <= PRECISION_K:
        reference, real = distinct[:max_reference], distinct[:0]
    return Split(reference, real)


def groups_of(source: Source) -> np.ndarray:
    """Return a number for each image that is equal for dependent images, such as a patient's, unless all are."""
    return np.arange(len(source)) if source.groups is None or np.ptp(source.groups) == 0 else source.groups


def occurrences(labels: np.ndarray) -> np.ndarray:
    """Return for each label how often it occurs earlier."""
    order = np.argsort(labels, kind="stable")
    earlier: np.ndarray = (np.arange(len(labels)) - np.searchsorted(labels[order], labels[order]))[np.argsort(order)]
    return earlier


def leaked_share(train: Source, test: Source) -> float:
    """Return the fraction of the test images that nearly duplicate a training image."""
    random = np.random.default_rng(_SEED)
    queries = _thumbnails(test, random.permutation(len(test))[:MAX_LEAK_TEST_IMAGES])
    known = _thumbnails(train, random.permutation(len(train))[:MAX_LEAK_TRAIN_IMAGES])
    return float(_duplicates(queries, known).any(dim=1).double().mean())


def _thumbnails(source: Source, indices: np.ndarray) -> torch.Tensor:
    """Return the downsampled images as rows of mean 0 and length 1, so that brightness and contrast do not count."""
    size = batch_size_for(_BATCH_SIZE, source.sample_shape)
    sides = min(THUMBNAIL_SIDE, source.sample_shape[1]), min(THUMBNAIL_SIDE, source.sample_shape[2])
    starts = counted(range(0, len(indices), size), "duplicates")
    rows = torch.cat([F.adaptive_avg_pool2d(source.take(indices[at : at + size]), sides).flatten(1) for at in starts])
    return F.normalize(rows - rows.mean(dim=1, keepdim=True), eps=_ROUNDING)


def _duplicates(queries: torch.Tensor, known: torch.Tensor) -> torch.Tensor:
    """Return whether each query nearly duplicates each known image: bool (queries, known)."""
    distances = torch.cdist(queries, known)
    neighbour = distances.kthvalue(min(NEIGHBOUR + 1, len(known)), dim=1, keepdim=True).values
    # If an image has many copies, its tenth neighbour is one of them; rounding leaves them a small distance.
    return distances <= DUPLICATE_RATIO * neighbour + _ROUNDING
