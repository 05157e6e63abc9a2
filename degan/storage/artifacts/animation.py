"""Writes interpolations as an animated GIF or WebP. Each frame is a grid with one sample of each path."""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
from PIL import Image

from degan.errors import UsageError
from degan.storage.artifacts.image_grids import PLOT_PIXELS, grid, magnification, tile_images
from degan.storage.artifacts.samples import MAX_GRID_PIXELS, SampleStream
from degan.utils.atomic import write_atomically

# The animation loops, and pauses at both ends of the paths.
FRAME_MS, END_MS = 80, 600


def write_animation(path: Path, samples: SampleStream) -> None:
    """Write paths of `samples.columns` samples each, in the format of the suffix.

    Raises:
        UsageError: the animation would be too large, or Pillow lacks the format.
        OSError: the file cannot be written.
    """
    assert samples.columns is not None, "the samples are paths"
    frames = samples.columns
    paths = samples.count // frames
    file_format = path.suffix.removeprefix(".").upper()
    Image.init()
    if file_format not in Image.SAVE_ALL:
        raise UsageError(f"--out {path}: this build of Pillow cannot write such an animation; use FILE.gif")
    if frames * _frame_pixels(samples, paths) > MAX_GRID_PIXELS:
        raise UsageError(
            f"--interpolate {frames} with --count {paths}: an animation has at most {MAX_GRID_PIXELS:,} pixels in all; "
            "lower one of them, or use FILE.npz or a folder"
        )

    stacked = np.concatenate([array for array, _ in replace(samples, units=None).arrays])
    by_frame = stacked.reshape(paths, frames, *stacked.shape[1:]).swapaxes(0, 1)  # (frames, paths, *sample)
    first, *others = (
        Image.fromarray(tile_images(one, _columns(paths)) if samples.are_images else grid(one, 1)) for one in by_frame
    )
    durations_ms = [END_MS, *[FRAME_MS] * (frames - 2), END_MS]

    def write(temporary: Path) -> None:
        first.save(
            temporary, file_format, save_all=True, append_images=others, duration=durations_ms, loop=0, lossless=True
        )

    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, write)


def _frame_pixels(samples: SampleStream, paths: int) -> int:
    if not samples.are_images:
        return PLOT_PIXELS**2
    _, height, width = samples.shape
    factor = magnification(height, width)
    return paths * (height * factor + 1) * (width * factor + 1)


def _columns(paths: int) -> int:
    """The columns of a nearly square grid, if possible without empty cells: 4 for 8 paths."""
    least = math.isqrt(paths - 1) + 1
    return next((columns for columns in range(least, 2 * least) if paths % columns == 0), least)
