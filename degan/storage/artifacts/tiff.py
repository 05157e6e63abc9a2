"""Writes an image as an uncompressed TIFF file. Pillow writes neither int16 nor colour of more than 8 bits."""

from pathlib import Path

import numpy as np


def save_tiff(path: Path, image: np.ndarray) -> None:
    """Write (height, width, 1 or 3) values of 16 or 32 bits. Raises OSError."""
    import tifffile  # Workers write no TIFF files.

    if image.shape[-1] == 3:
        tifffile.imwrite(path, image, photometric="rgb", planarconfig="contig", metadata=None)
    else:
        tifffile.imwrite(path, image[..., 0], photometric="minisblack", metadata=None)
