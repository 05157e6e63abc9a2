"""Renders samples as image grids or scatter plots, and writes PNG files atomically."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch.nn import functional as F

from degan.training.device.transfers import to_host
from degan.utils.atomic import write_atomically

MIN_TILE_PIXELS = 56  # small images are magnified to at least this; a 28 x 28 digit becomes 56 x 56
MAX_TILE_PIXELS = 128  # larger images are shrunk so that the grid fits in a report
GAP_GREY = 96  # the grey level between tiles
PLOT_PIXELS = 512
PLOT_LIMIT = 1.25  # half the side of a scatter plot, in the units of the points
_POINT_COLOUR = np.array([24, 90, 188], dtype=np.float32)
_OUTLIER_COLOUR = np.array([200, 30, 30], dtype=np.float32)


def to_uint8(samples: torch.Tensor | np.ndarray) -> np.ndarray:
    """Convert images to uint8: -1 becomes 0, 1 becomes 255, rounded; values outside are clipped, NaN is black.

    Args:
        samples: float (n, channels, height, width) in [-1, 1]. They are converted on their device.

    Returns:
        uint8 (n, height, width, channels).

    Raises:
        ValueError: `samples` does not have four axes.
    """
    values = samples.detach().float() if isinstance(samples, torch.Tensor) else torch.tensor(_to_numpy(samples))
    if values.ndim != 4:
        raise ValueError(f"to_uint8: expected images (n, channels, height, width), got shape {tuple(values.shape)}")
    scaled = (values + 1).mul_(127.5).nan_to_num_(0.0).clamp_(0, 255).round_()
    return scaled.to(torch.uint8).cpu().numpy().transpose(0, 2, 3, 1)


def is_drawable(shape: Sequence[int]) -> bool:
    return (len(shape) == 3 and shape[0] in (1, 3)) or tuple(shape) == (2,)


def grid(samples: torch.Tensor | np.ndarray, columns: int) -> np.ndarray:
    """Render many samples as one image.

    Images are arranged in rows of `columns` with one grey pixel between them; small ones are magnified by an integer
    factor, and large ones are shrunk. Points become a scatter plot of [-1.25, 1.25] squared, the first coordinate to
    the right, the second upwards. A point outside is drawn at the edge, in red. `columns` has no effect on points.

    Args:
        samples: float (n, channels, height, width) with 1 or 3 channels, or (n, 2), in [-1, 1]; n >= 1.
        columns: tiles per row, at least 1.

    Returns:
        uint8 (height, width, 3).

    Raises:
        ValueError: another shape, no samples, or `columns` below 1.
    """
    values = _to_numpy(samples)
    if not is_drawable(values.shape[1:]) or len(values) == 0:
        raise ValueError(f"grid: expected images (n, 1 or 3, height, width) or points (n, 2), got {values.shape}")
    if columns < 1:
        raise ValueError(f"grid: columns must be at least 1, got {columns}")
    return tile_images(to_uint8(_downsample(values)), columns) if values.ndim == 4 else _scatter(values)


def save_png(path: str | Path, array: np.ndarray, mode: int | None = None) -> None:
    """Write `array` as a PNG, atomically.

    Args:
        path: the file; its folder must exist.
        array: uint8 (height, width, 3), or (height, width) for grey, which may also be uint16.
        mode: as in `write_atomically`.

    Raises:
        OSError: the folder is missing, full or read-only. Nothing is left behind.
    """
    write_atomically(Path(path), lambda temporary: Image.fromarray(array).save(temporary, format="PNG"), mode=mode)


def _to_numpy(samples: torch.Tensor | np.ndarray) -> np.ndarray:
    if isinstance(samples, torch.Tensor):
        samples = to_host(samples.detach(), torch.float32).numpy()
    return np.asarray(samples, dtype=np.float32)


def _downsample(images: np.ndarray) -> np.ndarray:
    """Downsample images (n, channels, height, width) by area averaging until no side exceeds `MAX_TILE_PIXELS`."""
    height, width = images.shape[2:]
    factor = max(height, width) / MAX_TILE_PIXELS
    if factor <= 1:
        return images
    size = [max(1, round(side / factor)) for side in (height, width)]
    return F.interpolate(torch.from_numpy(images), size=size, mode="area").numpy()


def magnification(height: int, width: int) -> int:
    """The integer factor by which an image of this size is magnified in a grid."""
    return max(1, -(-MIN_TILE_PIXELS // max(height, width)))


def tile_images(images: np.ndarray, columns: int) -> np.ndarray:
    """Arrange uint8 images (n, height, width, channels) in a grid; see `grid`."""
    factor = magnification(*images.shape[1:3])
    count = len(images)
    height = images.shape[1] * factor
    width = images.shape[2] * factor
    columns = min(columns, count)
    rows = -(-count // columns)
    canvas = np.full((rows * (height + 1) - 1, columns * (width + 1) - 1, 3), GAP_GREY, dtype=np.uint8)
    for index, image in enumerate(images):
        top = index // columns * (height + 1)
        left = index % columns * (width + 1)
        # A single channel is broadcast to three.
        canvas[top : top + height, left : left + width] = image.repeat(factor, axis=0).repeat(factor, axis=1)
    return canvas


def _scatter(points: np.ndarray) -> np.ndarray:
    points = points[np.isfinite(points).all(axis=1)]
    is_outlier = (np.abs(points) > PLOT_LIMIT).any(axis=1)
    canvas = np.full((PLOT_PIXELS, PLOT_PIXELS, 3), 255.0, dtype=np.float32)
    for value in (-1.0, 0.0, 1.0):  # the unit square and the axes
        line = _to_pixel(np.array(value, np.float32))
        canvas[line, :] = canvas[:, PLOT_PIXELS - 1 - line] = 215.0 if value else 235.0
    for chosen, colour in ((~is_outlier, _POINT_COLOUR), (is_outlier, _OUTLIER_COLOUR)):
        # Each point is a small disc with 50% opacity, so that dense regions are darker.
        transparency = np.ones((PLOT_PIXELS, PLOT_PIXELS), dtype=np.float32)
        x = _to_pixel(points[chosen, 0])
        y = PLOT_PIXELS - 1 - _to_pixel(points[chosen, 1])
        for dx in range(-2, 3):
            for dy in range(-2, 3):
                if dx * dx + dy * dy <= 5:
                    at = (y + dy).clip(0, PLOT_PIXELS - 1), (x + dx).clip(0, PLOT_PIXELS - 1)
                    np.multiply.at(transparency, at, 0.5)
        canvas = canvas * transparency[..., None] + colour * (1 - transparency[..., None])
    return np.rint(canvas).astype(np.uint8)


def _to_pixel(values: np.ndarray) -> np.ndarray:
    clipped = np.clip(values, -PLOT_LIMIT, PLOT_LIMIT)
    return np.asarray(np.rint((clipped / PLOT_LIMIT + 1) / 2 * (PLOT_PIXELS - 1)), dtype=np.int64)
