"""Identifies an image by its decoded pixels, independently of its container and of an experiment's settings.

Two images share a digest if they have the same values at full size. The digest ignores the data type, grey stored as
RGB, an opaque alpha channel, 8 bits stretched to 16, flips and quarter turns. A volume has a digest for each slice in
each of its three planes, so it matches its slices in other files, and itself under another `data.plane`.
"""

from collections.abc import Callable, Iterable, Iterator

import msgspec
import numpy as np
import xxhash
from PIL import Image

from degan.data.pixels import to_pixels

# The orientation is chosen by a grid of about this many pixels a side.
_GRID = 8
# Gives further content digests of (slices, height, width, 1 or 3), which was decoded with that dtype.
Aliases = Callable[[np.ndarray, np.dtype], Iterable[str]]


class Fingerprint(msgspec.Struct, array_like=True):
    """The 64-bit digests of an image or a volume.

    Attributes:
        pixels: the digests that its copies share.
        blank: the digests of constant images and two-valued slices, which unrelated patients share too.
        names: the digests of its file's content, and of its `Aliases`.
    """

    pixels: set[int] = set()
    blank: set[int] = set()
    names: set[int] = set()

    def add(self, volume: np.ndarray, aliases: Aliases | None) -> None:
        """Add the digests of (slices, height, width), or of (slices, height, width, channels)."""
        for values in _as_planar(volume):
            is_volume = 1 not in values.shape[:3]
            planes = (np.moveaxis(values, axis, 0) for axis in range(3 if is_volume else 1))
            for image in (image for plane in planes for image in plane):
                low, high = image.min(), image.max()
                # The edge of a scanner's field of view has two values, and is the same in all its scans.
                is_blank = not ((low < image) & (image < high)).any() if is_volume else (image == image[0, 0]).all()
                (self.blank if is_blank else self.pixels).add(_digest(image))
            if aliases is not None:
                self.add_names(aliases(values, volume.dtype))

    def add_names(self, names: Iterable[str]) -> None:
        """Add content digests in the format of `degan.data.history`."""
        self.names.update(map(digest_of_name, names))


def digest_of_name(name: str) -> int:
    """Return the ledger's digest of a content digest of `degan.data.history`."""
    return xxhash.xxh3_64_intdigest(name.encode())


def _as_planar(volume: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the values as (slices, height, width, 1 or 3); a transparent image both without alpha and on white."""
    volume = volume.reshape(*volume.shape[:3], -1)
    versions = [volume[..., :3]]
    if volume.shape[3] == 4 and volume.dtype == np.uint8 and volume[..., 3].min() < 255:
        images = (to_pixels(Image.fromarray(np.ascontiguousarray(image)), 3, {}) for image in volume)
        versions.append(np.stack([image.transpose(1, 2, 0) for image in images]))
    return map(_reduced, versions)


def _reduced(values: np.ndarray) -> np.ndarray:
    """Return (..., channels) with one channel if it is grey, in the first of uint8, int32 and float32 that holds it."""
    if values.shape[-1] > 1 and (values == values[..., :1]).all():
        values = values[..., :1]
    if values.dtype == np.uint8:
        return values
    low, high = float(values.min()), float(values.max())
    if not -(2**31) <= low <= high < 2**31 or (values.dtype.kind == "f" and (values != values.round()).any()):
        # Adding zero turns -0.0 into 0.0.
        return np.asarray(values.astype(np.float32) + np.float32(0))
    values = values.astype(np.int32, copy=False)
    if low >= 0 and 255 < high < 2**16 and not (values % 257).any():
        return np.asarray(values // 257, np.uint8)
    return values.astype(np.uint8) if low >= 0 and high <= 255 else values


def _digest(image: np.ndarray) -> int:
    """Hash (height, width, channels) in the orientation that comes first by its shape and a grid of its pixels."""
    views = orientations(_reduced(image))
    step = max(1, min(image.shape[:2]) // _GRID)
    keys = [(view.shape, view[::step, ::step].tobytes()) for view in views]
    first = min(keys)
    return min(
        xxhash.xxh3_64_intdigest(f"{view.shape}{view.dtype.char}".encode() + view.tobytes())
        for view, key in zip(views, keys, strict=True)
        if key == first
    )


def orientations(image: np.ndarray) -> list[np.ndarray]:
    """The eight flips and quarter turns of (height, width, channels)."""
    steps = (1, -1)
    return [view[::rows, ::columns] for view in (image, image.swapaxes(0, 1)) for rows in steps for columns in steps]
