"""Writes a projection: the latents as an .npz file, and beside it each image next to its reconstruction.

Only the owner can read either file. One shows real images, and the other names and encodes them.
"""

import math
import os
import zipfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from degan.errors import UsageError
from degan.storage.artifacts.image_grids import magnification, save_png, tile_images
from degan.utils.atomic import PRIVATE, write_atomically

MAX_PAIRS_PIXELS = 4096**2


def pairs_path(out: Path) -> Path:
    """Not `NAME.png`, which may be the very image that is projected to `NAME.npz`."""
    return out.with_suffix(".pairs.png")


def max_pairs(shape: tuple[int, ...]) -> int:
    """The number of pairs of images (channels, height, width) that one grid shows."""
    return max(1, MAX_PAIRS_PIXELS // (2 * math.prod(shape[1:]) * magnification(*shape[1:]) ** 2))


def check_writable(out: Path) -> None:
    """Refuse a path that cannot be written, or that holds other arrays, such as a dataset. Raises UsageError."""
    if out.suffix.lower() != ".npz" or out.is_dir():
        raise UsageError(f"--out {out}: expected a file that ends with .npz")
    folder = next(one for one in out.absolute().parents if one.exists())
    if not folder.is_dir() or not os.access(folder, os.W_OK):
        raise UsageError(f"--out {out}: {folder} is not a writable folder; choose another")
    if zipfile.is_zipfile(out):
        with zipfile.ZipFile(out) as archive:
            if not {"latents.npy", "errors.npy"} <= set(archive.namelist()):
                raise UsageError(f"--out {out} holds something other than a projection; choose another name")


def write(out: Path, arrays: Mapping[str, np.ndarray], pairs: np.ndarray) -> None:
    """Write both files; `pairs` is uint8 (n, height, 2 * width, channels). Raises OSError."""

    def save(temporary: Path) -> None:
        with temporary.open("wb") as file:
            np.savez(file, allow_pickle=False, **arrays)

    out.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(out, save, mode=PRIVATE)

    factor = magnification(pairs.shape[1], pairs.shape[2] // 2)
    tiles = pairs.repeat(factor, axis=1).repeat(factor, axis=2)
    shown = tiles if tiles.shape[3] == 3 else tiles[..., :1]
    save_png(pairs_path(out), tile_images(shown, math.ceil(math.sqrt(len(pairs) / 2))), PRIVATE)
