"""Finds the nearest images of a set in pixel space, under flips, quarter turns and small shifts. It needs no download.

Images are averaged down to at most 32 pixels, and smoothed a little, because a GAN's copies are noisy or blurred. The
centre of each image of the set is compared with every window of a query, in every orientation, up to an eighth of a
side away. The distance is the root mean square of the difference after subtracting each one's mean, so brightness does
not count.

Comparing all windows with all images would take too long. So the search has three passes:

1. Coarse windows at every third shift, which are within a pixel of any other, pick `_SHORTLIST` images of a larger set.
2. Coarse windows at all shifts pick `CANDIDATES` of these.
3. Only these get the exact distance.
"""

from typing import NamedTuple

import torch
from torch.nn import functional as F

from degan.metrics.feature_classifier import reduce
from degan.training.device.precision import without_tf32
from degan.training.device.random_generators import CPU
from degan.training.device.transfers import to_device

CANDIDATES = 8
# The largest shift is a side divided by this, as in the augmentation `translation`.
_SHIFT_DIVISOR = 8
# A coarse window has this many principal components.
_COMPONENTS = 32
_SHORTLIST, _SHIFT_STEP = 2048, 3
# The distances that are computed at once: a CPU's stay in its cache, and an accelerator's take 256 MB.
_CPU_DISTANCES, _DEVICE_DISTANCES = 2**20, 2**26
_CPU_QUERIES, _DEVICE_QUERIES = 4, 64


def small(images: torch.Tensor) -> torch.Tensor:
    """Clip images as they are saved, with NaN as black, and downsample them to at most 32 pixels."""
    return reduce(images.nan_to_num(-1.0).clamp(-1, 1))


class Neighbours(NamedTuple):
    """Each query's nearest images, ascending, on the index's device: both (queries, <= `CANDIDATES`)."""

    distances: torch.Tensor
    indices: torch.Tensor


class NearestIndex:
    """A set of images, prepared for the search.

    Args:
        images: float32 (n, C, H, W) in [-1, 1], n >= 1.
        device: where the search runs. Images and queries may be on any device.
    """

    def __init__(self, images: torch.Tensor, device: torch.device = CPU) -> None:
        images = small(images)
        self._margin = margin = min(images.shape[2:]) // _SHIFT_DIVISOR
        images = _smooth(images)
        height, width = images.shape[2:]
        self._size = height - 2 * margin, width - 2 * margin
        centres = _centre(images[:, :, margin : height - margin, margin : width - margin].flatten(1))

        self._cell = max(1, margin)
        coarse = _centre(F.avg_pool2d(centres.view(len(images), -1, *self._size), self._cell).flatten(1))
        eigenvectors = torch.linalg.eigh((coarse.T @ coarse).cpu().double()).eigenvectors
        components = eigenvectors[:, -_COMPONENTS:].float().to(coarse.device)
        self._centres = centres.to(device)
        # Centred kernels ignore a window's mean.
        cells = (side // self._cell for side in self._size)
        self._kernels = _centre(components.T).view(components.shape[1], -1, *cells).to(device)
        # The product of a row (-2 c, 1, |c|^2) and a window (w, |w|^2, 1) is their squared distance.
        rows, squares, ones = _with_norms((coarse @ components).to(device)).tensor_split([-2, -1], dim=1)
        self._coarse = torch.cat([-2 * rows, ones, squares], dim=1)

    def distances(self, queries: torch.Tensor) -> torch.Tensor:
        """The distances of `search`, on the CPU."""
        return self.search(queries).distances.cpu()

    def search(self, queries: torch.Tensor, excluded: torch.Tensor | None = None) -> Neighbours:
        """Find each query's nearest images; the pairs in `excluded`, bool (queries, images), are infinitely far."""
        device = self._centres.device
        images = _smooth(to_device(small(queries), device))
        # A square query has eight orientations.
        distances = 8 * (2 * self._margin + 1) ** 2 * min(len(self._centres), _SHORTLIST)
        size = min(_CPU_QUERIES, max(1, _CPU_DISTANCES // distances)) if images.is_cpu else _DEVICE_QUERIES
        found = []
        for start in range(0, len(images), size):
            batch = images[start : start + size]
            penalties = torch.zeros(len(batch), len(self._centres), device=device)
            if excluded is not None:
                penalties.masked_fill_(to_device(excluded[start : start + size], device), torch.inf)
            with without_tf32(device):
                found.append(self._search_batch(batch, penalties))
        return Neighbours(*(torch.cat(parts) for parts in zip(*found, strict=True)))

    def _search_batch(self, images: torch.Tensor, penalties: torch.Tensor) -> Neighbours:
        """`images` is (queries, C, H, W); `penalties`, (queries, images), are added to the distances."""
        indices = self._candidates(images, penalties)
        centres = self._centres[indices]
        queries, candidates, values = centres.shape
        # Each is (orientations, queries, candidates or 1, shifts, shifts).
        kernels = centres.view(queries * candidates, -1, *self._size)
        products = F.conv2d(_orientations(images).flatten(1, 2), kernels, groups=queries)
        products = products.unflatten(1, (queries, candidates))
        means = _window_means(images, self._size)
        # The shifts form a square even for an oblong image, which has no quarter turns.
        variances = _orientations(_window_means(images.square(), self._size) - means.square())[: len(products)]

        # A centre has mean 0, so a window's mean drops out of the products.
        squares = (variances - 2 * products / values).amin(dim=(0, 3, 4)) + centres.square().mean(dim=2)
        distances, order = torch.sort(squares.clamp(min=0).sqrt() + penalties.gather(1, indices))
        return Neighbours(distances, indices.gather(1, order))

    def _candidates(self, images: torch.Tensor, penalties: torch.Tensor) -> torch.Tensor:
        """Return the indices of the images that are nearest to a query's coarse windows: (queries, candidates)."""
        windows = self._coarse_windows(images)
        if len(self._coarse) <= _SHORTLIST:
            return _lowest((windows.flatten(1, 3) @ self._coarse.T).amin(dim=1) + penalties, CANDIDATES)

        # An error of a pixel must be small beside a cell.
        step = _SHIFT_STEP if self._cell >= _SHIFT_STEP else 1
        start = self._margin % step
        sparse = windows[:, :, start::step, start::step].flatten(1, 3)
        block = max(1, (_CPU_DISTANCES if images.is_cpu else _DEVICE_DISTANCES) // sparse.shape[:2].numel())
        squares = torch.cat([(sparse @ rows.T).amin(dim=1) for rows in self._coarse.split(block)], dim=1)
        shortlist = _lowest(squares + penalties, _SHORTLIST)

        squares = (windows.flatten(1, 3) @ self._coarse[shortlist].mT).amin(dim=1)
        return shortlist.gather(1, _lowest(squares + penalties.gather(1, shortlist), CANDIDATES))

    def _coarse_windows(self, images: torch.Tensor) -> torch.Tensor:
        """Return (queries, orientations, shifts, shifts, components + 2)."""
        shifts = 2 * self._margin + 1
        views = _orientations(F.avg_pool2d(images, self._cell, stride=1))
        windows = F.conv2d(views.flatten(0, 1), self._kernels, dilation=self._cell)[..., :shifts, :shifts]
        return _with_norms(windows.unflatten(0, views.shape[:2]).permute(1, 0, 3, 4, 2))


def _with_norms(rows: torch.Tensor) -> torch.Tensor:
    """Append each row's squared norm, and a 1."""
    return F.pad(torch.cat([rows, rows.square().sum(dim=-1, keepdim=True)], dim=-1), (0, 1), value=1.0)


def _lowest(values: torch.Tensor, count: int) -> torch.Tensor:
    """Return the indices of each row's lowest values, in any order."""
    indices: torch.Tensor = values.topk(min(count, values.shape[1]), largest=False, sorted=False).indices
    return indices


def _smooth(images: torch.Tensor) -> torch.Tensor:
    """Apply a 2 x 2 box blur; tiny images are left as they are."""
    return F.avg_pool2d(images, 2, stride=1) if min(images.shape[2:]) >= 16 else images


def _orientations(images: torch.Tensor) -> torch.Tensor:
    """Return images (n, C, H, W) with their flips and, if they are square, quarter turns: (4 or 8, n, C, H, W)."""
    flips = torch.stack([images, images.flip(2), images.flip(3), images.flip(2, 3)])
    return torch.cat([flips, flips.transpose(3, 4)]) if images.shape[2] == images.shape[3] else flips


def _window_means(images: torch.Tensor, size: tuple[int, int]) -> torch.Tensor:
    rows = images.mean(dim=1, keepdim=True).unfold(2, size[0], 1).mean(dim=-1)
    return rows.unfold(3, size[1], 1).mean(dim=-1)


def _centre(rows: torch.Tensor) -> torch.Tensor:
    return rows - rows.mean(dim=-1, keepdim=True)
