"""Privacy ledgers and private runs of degan 0.3.0 and earlier.

Their accounts have no links, and know an image only by a hash of its file's content. A hash cannot be converted without
the image, so a worker looks up its own images in these accounts, under each hash that they may have had. It then links
the hashes that it finds to today's digests. No account is ever rewritten.

Their runs have no `PrivacyRecord`, and weight the samples by `data.group_by` alone.

`degan.features.privacy.unrecorded` enters what this module finds.
"""

import hashlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from degan.data.base import Source
from degan.data.fingerprints import orientations

# Other orientations are tried only for images of up to this many values.
_MAX_TURNED_VALUES = 2**20
_HASH_DIGITS = 16


# --- accounts -------------------------------------------------------------------------------------------


def unlinked_accounts(ledger: Path) -> list[Path]:
    """The files of digests in a ledger's folder that have no links."""
    return [path for path in ledger.glob("[0-9a-f]*.images") if not path.with_suffix(".links").exists()]


def content_hashes(volume: np.ndarray, dtype: np.dtype) -> Iterator[str]:
    """Yield the hashes that (slices, height, width, 1 or 3) would have in a small image, medical or .npz file."""
    if len(volume) > 1:
        for name in _hashes(volume, dtype):
            yield from (name, *(f"{name}.{frame}" for frame in range(len(volume))))
    for image in volume:
        for turned in orientations(image) if len(volume) == 1 and image.size <= _MAX_TURNED_VALUES else [image]:
            for name in _hashes(turned, dtype):
                yield from (name, f"{name}.0")


def _hashes(values: np.ndarray, dtype: np.dtype) -> Iterator[str]:
    """Yield the hashes of the usual memory layouts of (..., 1 or 3), without and with the shape."""
    types = {dtype, values.dtype, *([np.dtype("<u2")] if values.dtype.kind in "ui" else [])}
    layouts = [values.astype(one).squeeze(-1) if values.shape[-1] == 1 else values.astype(one) for one in types]
    if values.dtype == np.uint8:
        colour = np.broadcast_to(values, (*values.shape[:-1], 3))
        layouts += [colour, np.concatenate([colour, np.full_like(values[..., :1], 255)], axis=-1)]
    for layout in layouts:
        content = layout.tobytes()
        for prefix in (b"", repr(layout.shape).encode()):
            yield hashlib.sha256(prefix + content).hexdigest()[:_HASH_DIGITS]


# --- runs -----------------------------------------------------------------------------------------------


def groups_of(source: Source) -> np.ndarray:
    """The unit of each sample in a run without a record, integers (samples,)."""
    return np.arange(len(source)) if source.groups is None else source.groups


def charge_bounds(costs: Sequence[float], step: int) -> tuple[float, float]:
    """The least and the most mu^2 of a contributing worker without a record, whose newest checkpoint is at `step`.

    It has answered every stage before its checkpoint, and perhaps the next one.
    """
    return sum(costs[:step]), sum(costs[: step + 1])
