"""Finds the nearest images of a set in pixel space, under flips, quarter turns and small shifts. It needs no download.

Images are averaged down to at most 32 pixels, and smoothed a little, because a GAN's copies are noisy or blurred. The
centre of each image of the set is compared with every window of a query, in every orientation, up to an eighth of a
side away. The distance is the root mean square of the difference after subtracting each one's mean, so brightness does
not count.

Comparing all windows with all images would take too long. A first pass on coarse windows picks `CANDIDATES` images,
and only these get the exact distance.
"""

from __future__ import annotations

import torch
from torch.nn import functional as F

from degan.metrics.feature_classifier import reduce

CANDIDATES = 8
# The largest shift is a side divided by this, as in the augmentation `translation`.
_SHIFT_DIVISOR = 8
# The first pass keeps this many principal components of a coarse window.
_COMPONENTS = 32
# The first pass takes this many images at once, so that their distances stay in the CPU cache.
_BLOCK = 256


def small(images: torch.Tensor) -> torch.Tensor:
    """Clip images as they are saved, with NaN as black, and downsample them to at most 32 pixels."""
    return reduce(images.nan_to_num(-1.0).clamp(-1, 1))


class NearestIndex:
    """A set of images, prepared for the search.

    Args:
        images: float32 (n, C, H, W) in [-1, 1], n >= 1.
    """

    def __init__(self, images: torch.Tensor) -> None:
        images = small(images)
        self._margin = margin = min(images.shape[2:]) // _SHIFT_DIVISOR
        images = _smooth(images)
        height, width = images.shape[2:]
        self._size = height - 2 * margin, width - 2 * margin
        self._centres = _centre(images[:, :, margin : height - margin, margin : width - margin].flatten(1))

        self._cell = max(1, margin)
        coarse = _centre(F.avg_pool2d(self._centres.view(len(images), -1, *self._size), self._cell).flatten(1))
        self._components = torch.linalg.eigh((coarse.T @ coarse).double()).eigenvectors[:, -_COMPONENTS:].float()
        self._coarse = coarse @ self._components
        self._coarse_squares = self._coarse.square().sum(dim=1)

    def distances(self, queries: torch.Tensor) -> torch.Tensor:
        """Return each query's distances to its nearest images, ascending: float32 (queries, at most `CANDIDATES`)."""
        return torch.stack([self._query_distances(_orientations(query)) for query in _smooth(small(queries))])

    def _query_distances(self, views: torch.Tensor) -> torch.Tensor:
        centres = self._centres[self._candidates(views)]
        values = centres.shape[1]
        # Each is (orientations, candidates or 1, shifts, shifts). A centre has mean 0, so a window's mean drops out.
        products = F.conv2d(views, centres.view(len(centres), -1, *self._size))
        means = _window_means(views, self._size)
        variances = _window_means(views.square(), self._size) - means.square()

        squares = (variances - 2 * products / values).amin(dim=(0, 2, 3)) + centres.square().mean(dim=1)
        return squares.clamp(min=0).sqrt().sort().values

    def _candidates(self, views: torch.Tensor) -> torch.Tensor:
        """Return the indices of the images that are nearest to one of the coarse windows."""
        cell, shifts = self._cell, 2 * self._margin
        rows, columns = (side // cell for side in self._size)
        cells = F.avg_pool2d(views[:, :, : rows * cell + shifts, : columns * cell + shifts], cell, stride=1)
        windows = F.unfold(cells, (rows, columns), dilation=cell).transpose(1, 2).flatten(0, 1)
        windows = _centre(windows) @ self._components

        squares = windows.square().sum(dim=1, keepdim=True)
        blocks = [torch.addmm(squares, windows, block.T, alpha=-2).amin(dim=0) for block in self._coarse.split(_BLOCK)]
        nearest = torch.cat(blocks) + self._coarse_squares
        indices: torch.Tensor = nearest.topk(min(CANDIDATES, len(nearest)), largest=False).indices
        return indices


def _smooth(images: torch.Tensor) -> torch.Tensor:
    """Apply a 2 x 2 box blur; tiny images are left as they are."""
    return F.avg_pool2d(images, 2, stride=1) if min(images.shape[2:]) >= 16 else images


def _orientations(image: torch.Tensor) -> torch.Tensor:
    """Return an image (C, H, W) with its flips and, if it is square, its quarter turns: (4 or 8, C, H, W)."""
    flips = torch.stack([image, image.flip(1), image.flip(2), image.flip(1, 2)])
    return torch.cat([flips, flips.transpose(2, 3)]) if image.shape[1] == image.shape[2] else flips


def _window_means(views: torch.Tensor, size: tuple[int, int]) -> torch.Tensor:
    rows = views.mean(dim=1, keepdim=True).unfold(2, size[0], 1).mean(dim=-1)
    return rows.unfold(3, size[1], 1).mean(dim=-1)


def _centre(rows: torch.Tensor) -> torch.Tensor:
    return rows - rows.mean(dim=1, keepdim=True)
