"""A source is one split of a dataset: samples in [-1, 1] by index, their labels, and the class names."""

import copy
import hashlib
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from numpy.typing import ArrayLike
from torch.nn import functional as F

from degan.errors import DataError
from degan.utils import memory

Indices = Sequence[int] | np.ndarray
# The bytes and arrays that are hashed into a digest.
Content = Iterable[bytes | np.ndarray]

# The digest of a sample that was not read, or that differs between reads.
UNREAD = 0

_RESIZE_CHUNK = 2000
# Batches are made smaller for samples with more values than this.
_LARGE_SAMPLE_VALUES = 3 * 128 * 128


class Batch(NamedTuple):
    """The samples and labels of one local step.

    Attributes:
        samples: float32 (batch, *sample_shape) in [-1, 1]. For a raw dataset, whose shape is (), the collated items.
        labels: int64 (batch,), each in `range(classes)`.
    """

    samples: torch.Tensor
    labels: torch.Tensor


class Source(ABC):
    """One split (training, validation or test) of a dataset.

    Attributes:
        labels: int64 `(n,)`, each in `range(len(classes))`.
        classes: the class names, in label order.
        sample_shape: `(C, H, W)` for an image, `(2,)` for a point, and the table's shape `(users, films)` for a rating.
        people: int64 `(n,)`, the person that each sample belongs to; None if the data does not identify people.
        groups: integers `(n,)`, equal for dependent samples, such as those of one person or volume; None if all are
            independent.
        origins: str objects `(n,)`, the file or the row of an archive that holds each sample; None for other data.
        data_digest: the digest of the whole dataset as it was read; "" if it cannot change within a process.
    """

    def __init__(
        self, labels: ArrayLike, classes: Sequence[str], sample_shape: Sequence[int], people: np.ndarray | None = None
    ) -> None:
        self.labels = np.asarray(labels, dtype=np.int64)
        self.classes = tuple(classes)
        self.sample_shape = tuple(sample_shape)
        self.people = people
        self.groups = people
        self.origins: np.ndarray | None = None
        # For `degan stats`, one entry per sample. Unlike a group, a key is the same in all splits; it begins with a
        # zero byte if the data names the patient. A size is (width, height).
        self.patient_keys: Sequence[bytes] | None = None
        self.file_sizes: Sequence[tuple[int, int]] | None = None
        self.data_digest = ""

    def __len__(self) -> int:
        return len(self.labels)

    @property
    def class_names(self) -> tuple[str, ...]:
        """The names of the labels that a network receives, in label order; empty if they are unknown."""
        return self.classes

    @property
    def is_image(self) -> bool:
        return len(self.sample_shape) == 3

    @abstractmethod
    def take(self, indices: Indices) -> torch.Tensor:
        """Return the samples at `indices`, in that order: float32 `(k, *sample_shape)` in [-1, 1], on the CPU.

        For ratings it is float32 `(k, 2)`: the user's row and the film's column.

        Raises:
            IndexError: an index is out of range.
            DataError: a sample's file has become unreadable.
        """

    @abstractmethod
    def content(self) -> Content:
        """Return everything that determines the samples' values, as the input of `digest`."""

    def batch(self, indices: Indices) -> Batch:
        """Return the samples at `indices`, in that order, with their labels. Raises the same errors as `take`."""
        return Batch(self.take(indices), self._labels_at(indices))

    def _labels_at(self, indices: Indices) -> torch.Tensor:
        return torch.from_numpy(self.labels[np.asarray(indices, dtype=np.int64)])

    def compact(self, indices: Indices) -> torch.Tensor:
        """Like `take`, but returns 8-bit images as uint8, which `scale_pixels` converts to the same values."""
        return self.take(indices)

    def compact_batch(self, indices: Indices) -> Batch:
        """Like `batch`, with the samples of `compact`."""
        return Batch(self.compact(indices), self._labels_at(indices))

    def items(self, indices: Indices) -> list[Any]:
        """Return the individual samples at `indices`, for `collate`. Raises the same errors as `take`."""
        return list(zip(*self.batch(indices), strict=True))

    def collate(self, items: list[Any]) -> Any:
        """Collate items into a `Batch`, or a raw batch for a raw dataset. Raises UsageError if their sizes differ."""
        return Batch(*(torch.stack(column) for column in zip(*items, strict=True)))

    def resized(self, image_size: int) -> Source:
        """Return the samples as square images of this size, or the source itself if its samples are not resized."""
        return self

    def subset(self, indices: np.ndarray) -> Source:
        """Return a source of the samples at `indices`, in that order."""
        return Subset(self, indices)

    def digest(self) -> str:
        """Return the SHA-256 of the samples, labels, class names and shape."""
        return sha256_of([repr((self.classes, self.sample_shape, len(self))).encode(), self.labels, *self.content()])

    def sample_digests(self) -> np.ndarray:
        """Return the digest of each sample's content, or `UNREAD`: uint64 `(n,)`."""
        chunks = np.split(np.arange(len(self)), range(_RESIZE_CHUNK, len(self), _RESIZE_CHUNK))
        return as_digests(sample.tobytes() for chunk in chunks for sample in self.compact(chunk).numpy())

    def check_unchanged(self, digest: str) -> None:
        """Compare the dataset with an earlier read, whose digest is `digest`.

        Raises:
            DataError: the data has changed in between, so its splits may overlap.
        """
        if self.data_digest and digest and self.data_digest != digest:
            raise DataError(
                f"data.root: the images have changed since the start (digest {digest} then, {self.data_digest} now), "
                "so a test image may have been trained on; start a new run, and do not change the folder while it "
                "runs"
            )


class Subset(Source):
    """A view of some samples of another source."""

    def __init__(self, whole: Source, indices: np.ndarray) -> None:
        people = None if whole.people is None else whole.people[indices]
        super().__init__(whole.labels[indices], whole.classes, whole.sample_shape, people)
        self.groups = None if whole.groups is None else whole.groups[indices]
        self.origins = None if whole.origins is None else whole.origins[indices]
        self.data_digest = whole.data_digest
        self._parent = whole
        self._indices = indices

    @property
    def class_names(self) -> tuple[str, ...]:
        return self._parent.class_names

    def take(self, indices: Indices) -> torch.Tensor:
        return self._parent.take(self._indices[np.asarray(indices, dtype=np.int64)])

    def compact(self, indices: Indices) -> torch.Tensor:
        return self._parent.compact(self._indices[np.asarray(indices, dtype=np.int64)])

    def items(self, indices: Indices) -> list[Any]:
        return self._parent.items(self._indices[np.asarray(indices, dtype=np.int64)])

    def collate(self, items: list[Any]) -> Any:
        return self._parent.collate(items)

    def content(self) -> Content:
        return [*self._parent.content(), self._indices]

    def sample_digests(self) -> np.ndarray:
        return np.asarray(self._parent.sample_digests()[self._indices])

    def resized(self, image_size: int) -> Source:
        return Subset(self._parent.resized(image_size), self._indices)


class ImageSource(Source):
    """Images held as uint8 `(n, C, H, W)`; `take` converts them to floats."""

    def __init__(
        self, pixels: np.ndarray, labels: ArrayLike, classes: Sequence[str], people: np.ndarray | None = None
    ) -> None:
        super().__init__(labels, classes, pixels.shape[1:], people)
        self._pixels = np.ascontiguousarray(pixels, dtype=np.uint8)

    def take(self, indices: Indices) -> torch.Tensor:
        return scale_pixels(self.compact(indices))

    def compact(self, indices: Indices) -> torch.Tensor:
        return torch.from_numpy(self._pixels[np.asarray(indices, dtype=np.int64)])

    def content(self) -> Content:
        return [self._pixels]

    def resized(self, image_size: int) -> Source:
        return ImageSource(resize(self._pixels, image_size), self.labels, self.classes, self.people)

    def subset(self, indices: np.ndarray) -> Source:
        # Copy, so that resizing a small subset does not resize all other images too.
        part = copy.copy(self)
        part._pixels, part.labels = self._pixels[indices], self.labels[indices]
        part.people = None if self.people is None else self.people[indices]
        part.groups = None if self.groups is None else self.groups[indices]
        part.origins = None if self.origins is None else self.origins[indices]
        return part


class PointSource(Source):
    """Points held as float32 `(n, 2)` in [-1, 1]."""

    def __init__(self, points: np.ndarray, labels: ArrayLike, classes: Sequence[str]) -> None:
        super().__init__(labels, classes, points.shape[1:])
        self._points = np.ascontiguousarray(points, dtype=np.float32)

    def take(self, indices: Indices) -> torch.Tensor:
        return torch.from_numpy(self._points[np.asarray(indices, dtype=np.int64)])

    def content(self) -> Content:
        return [self._points]


def sha256_of(content: Content) -> str:
    """Return the hexadecimal SHA-256 of a sequence of bytes and arrays."""
    digest = hashlib.sha256()
    for piece in content:
        digest.update(piece if isinstance(piece, bytes) else np.ascontiguousarray(piece).data)
    return digest.hexdigest()


def as_digests(contents: Iterable[bytes | str | None]) -> np.ndarray:
    """Return a digest of each content, and `UNREAD` for None: uint64 `(n,)`."""
    encoded = (one.encode() if isinstance(one, str) else one for one in contents)
    return np.fromiter((UNREAD if one is None else xxhash.xxh3_64_intdigest(one) for one in encoded), np.uint64)


def to_floats(pixels: np.ndarray) -> torch.Tensor:
    """Convert uint8 0..255 to float32 -1..1."""
    return scale_pixels(torch.from_numpy(pixels))


def scale_pixels(pixels: torch.Tensor) -> torch.Tensor:
    """Like `to_floats`, for a tensor on any device."""
    return pixels.to(torch.float32).div_(127.5).sub_(1.0)


def stars(labels: torch.Tensor) -> torch.Tensor:
    """Convert class labels to float32 ratings: class 0 is half a star, class 9 five stars."""
    return (labels + 1) / 2


def batch_size_for(most: int, sample_shape: Sequence[int]) -> int:
    """Return a batch size of at most `most`, reduced for samples of more than 3 x 128 x 128 values."""
    return max(1, min(most, most * _LARGE_SAMPLE_VALUES // math.prod(sample_shape)))


def resize(pixels: np.ndarray, image_size: int) -> np.ndarray:
    """Resize uint8 `(n, C, H, W)` to uint8 `(n, C, image_size, image_size)`: bilinear, antialiased, rounded."""
    if pixels.shape[2:] == (image_size, image_size):
        return pixels
    what = f"{len(pixels):,} images of {image_size} x {image_size}"
    memory.check(math.prod(pixels.shape[:2]) * image_size**2, what, "set a smaller image_size")
    out = np.empty((*pixels.shape[:2], image_size, image_size), dtype=np.uint8)
    with torch.no_grad():
        for start in range(0, len(pixels), _RESIZE_CHUNK):
            chunk = torch.from_numpy(pixels[start : start + _RESIZE_CHUNK]).to(torch.float32)
            interpolated = F.interpolate(chunk, size=(image_size, image_size), mode="bilinear", antialias=True)
            out[start : start + _RESIZE_CHUNK] = interpolated.round_().clamp_(0, 255).to(torch.uint8).numpy()
    return out
