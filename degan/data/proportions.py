"""Images that are not square: what `data.fit` does to a dataset, and how generated samples regain its proportions.

The networks and the metrics see only squares. A generator of stretched data learns stretched images, so its samples
are enlarged along one axis when they reach the user. Their shorter side keeps the networks' size.
"""

import functools
import statistics
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional as F

from degan.data import history
from degan.data.names import shown
from degan.settings.schema.data import Data

# Each completes "the image is ...".
FITTED = {
    "crop": "not square, and cropped to the central square",
    "pad": "not square, and padded with black",
    "stretch": "not square, and stretched to a square",
}
# A smaller ratio between two images' proportions is hardly visible.
MAX_DISTORTION = 1.1


class ImageSize(NamedTuple):
    """An image's size as it is displayed, and where the user finds it."""

    name: str
    width: int
    height: int

    @property
    def cut(self) -> float:
        """The share of the image outside its central square."""
        return 1 - min(self.width, self.height) / max(self.width, self.height)


class Proportions:
    """The proportions of a dataset's images. `sizes` is empty if they are not made square."""

    def __init__(self, sizes: Sequence[ImageSize], data: Data) -> None:
        self._sizes = sizes
        self._data = data
        self._oblong = [size for size in sizes if size.width != size.height]

    @functools.cached_property
    def aspect(self) -> float | None:
        """The width of generated samples divided by their height; None without stretching. A resumed run keeps it."""
        if self._data.fit != "stretch" or not self._sizes:
            return None
        if self._data.aspect:
            return self._data.aspect
        earlier = history.last_summary(self._data)
        if earlier is not None and earlier.aspect:
            return earlier.aspect
        return round(statistics.median_low(size.width / size.height for size in self._sizes), 4)

    @property
    def description(self) -> str:
        """What padding or stretching does, and what it saves; "" for a crop, which is a warning."""
        if self._data.fit == "crop" or not self._oblong:
            return ""
        text = f"{self._count(self._oblong)} are {FITTED[self._data.fit]}; a crop would cut {self._cut()}"
        if self.aspect:
            text += f"; generated samples are {self.aspect:g} times as wide as high"
        return text

    def warnings(self) -> Iterator[str]:
        """Yield what the images lose."""
        if self._data.fit == "crop" and self._oblong:
            yield (
                f"{self._count(self._oblong)} ({shown(self._oblong[0].name)}) are {FITTED['crop']}, which cuts "
                f"{self._cut()}; data.fit: pad or stretch keeps everything"
            )
        if self.aspect is None:
            return
        low, high = self.aspect / MAX_DISTORTION, self.aspect * MAX_DISTORTION
        distorted = [size for size in self._sizes if not low <= size.width / size.height <= high]
        if distorted:
            yield (
                f"{self._count(distorted)} ({shown(distorted[0].name)}) are not about {self.aspect:g} times as wide as "
                "high, so stretching distorts them unequally; data.fit: pad keeps all shapes"
            )

    def _count(self, some: Sequence[ImageSize]) -> str:
        return f"{len(some):,} of {len(self._sizes):,} images"

    def _cut(self) -> str:
        mean = statistics.fmean(size.cut for size in self._sizes)
        worst = max(self._oblong, key=lambda size: size.cut)
        return (
            f"{_percent(mean)} of the average image, and up to {_percent(worst.cut)} at {worst.width} x {worst.height}"
        )


def _percent(share: float) -> str:
    return f"{float(f'{100 * share:.2g}'):g}%"


def generated_shape(sample_shape: tuple[int, ...], aspect: float | None) -> tuple[int, ...]:
    """The shape in which the user gets a generator's samples. `aspect` is None unless they are stretched images."""
    if aspect is None:
        return sample_shape
    channels, side, _ = sample_shape
    return channels, round(side / min(aspect, 1)), round(side * max(aspect, 1))


def resized_to(samples: torch.Tensor, shape: Sequence[int]) -> torch.Tensor:
    """Give a batch of samples their `generated_shape`."""
    if samples.shape[1:] == tuple(shape):
        return samples
    resized: torch.Tensor = F.interpolate(samples, tuple(shape[1:]), mode="bilinear")
    return resized


def restore_in(network: nn.Module, sample_shape: tuple[int, ...], aspect: float | None) -> AbstractContextManager[Any]:
    """Let a generator return its `generated_shape`: for good, or until the returned context ends.

    A hook leaves the network's class and the names of its tensors unchanged, and the exporters trace it.
    """
    if aspect is None:
        return nullcontext()
    return network.register_forward_hook(functools.partial(_resize_outputs, generated_shape(sample_shape, aspect)))


def _resize_outputs(shape: tuple[int, ...], network: nn.Module, inputs: object, outputs: torch.Tensor) -> torch.Tensor:
    return resized_to(outputs, shape)
