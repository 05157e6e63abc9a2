"""Privacy ledgers and private runs of degan 0.3.0 and earlier.

Their accounts have no links, and know an image only by a hash of its file's content. A hash cannot be converted without
the image, so a worker looks up its own images in these accounts, under each hash that they may have had. It then links
the hashes that it finds to today's digests. No account is ever rewritten.

Their runs have no `PrivacyRecord`, and weight the samples by `data.group_by` alone.
"""

import hashlib
from collections.abc import Iterator, Sequence

import msgspec
import numpy as np

from degan.data.base import Source
from degan.data.fingerprints import orientations
from degan.features.privacy import ledger as ledgers
from degan.features.privacy.ledger import BUDGET_TOLERANCE, Ledger
from degan.features.privacy.privacy_record import PrivacyRecord, UnitCounts
from degan.features.privacy.units import Images, Lookup, Units
from degan.utils.paths import ledger_folder

# Other orientations are tried only for images of up to this many values.
_MAX_TURNED_VALUES = 2**20
_HASH_DIGITS = 16


# --- accounts -------------------------------------------------------------------------------------------


def unlinked_accounts() -> Lookup | None:
    """How to find images in the accounts without links; None if the ledger has no such account. Raises UsageError."""
    with ledgers.locked(ledger_folder()) as folder:
        paths = [path for path in folder.glob("[0-9a-f]*.images") if not path.with_suffix(".links").exists()]
        digests = {digest for path in paths for digest in ledgers.read_digests(path).tolist()}
    return Lookup(digests, _content_hashes) if digests else None


def link_images(ledger: Ledger, images: Images, lookup: Lookup | None) -> None:
    """Link the digests of each image, so that its charges survive a later conversion. Raises UsageError."""
    if lookup is None or lookup.digests.isdisjoint(images.digests.ravel().tolist()):
        return
    content = ledgers.links_of(images.digests, images.images).tobytes()
    with ledgers.locked(ledger.folder):
        path = ledger.folder / f"{hashlib.sha256(content).hexdigest()[:32]}.links"
        if not path.exists():
            ledgers.write_durably(path, content)


def _content_hashes(volume: np.ndarray, dtype: np.dtype) -> Iterator[str]:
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


def first_record(receipt: str, step: int | None) -> PrivacyRecord:
    """The record of a worker whose folder has none, given its newest checkpoint."""
    return PrivacyRecord(receipt, is_estimated=bool(step))


def units_of(record: PrivacyRecord, found: Units, source: Source) -> Units:
    """The units of a run. Later stages divide by the counts of the first, so the weights must stay as they were."""
    if not record.is_estimated:
        return found
    groups = np.arange(len(source)) if source.groups is None else source.groups
    count = len(np.unique(groups))
    if count == found.counts.units:
        return found

    # Copies are apart; if the groups are more than that explains, they divide patients.
    is_patient = found.counts.is_patient and count == found.counts.units + found.counts.joined
    counts = UnitCounts(is_patient=is_patient, units=count, images=len(source), unnamed=found.counts.unnamed)
    return Units(groups, found.images, counts)


def with_charges(
    record: PrivacyRecord, ledger: Ledger, counts: UnitCounts, costs: Sequence[float], step: int
) -> PrivacyRecord:
    """Add the charges that a contributing worker has not recorded, to its record and its receipt. Raises UsageError.

    It has answered every stage before its checkpoint, and the next one too if the ledger has enough for that. What the
    ledger lacks stays out of the receipt, so the site enters it as a lost charge.

    Args:
        costs: the mu^2 of each stage.
        step: that of the worker's newest checkpoint.
    """
    certain = sum(costs[:step])
    if not record.is_estimated or record.charged >= certain * (1 - BUDGET_TOLERANCE):
        return record

    spent = ledger.spent()
    charged = max(certain, min(spent, sum(costs[: step + 1])))
    # Otherwise the ledger has lost charges, and what it has may be those of another run.
    if ledgers.charged(record.receipt) >= record.charged * (1 - BUDGET_TOLERANCE):
        ledger.complete_receipt(record.receipt, min(spent, charged))
    return msgspec.structs.replace(record, charged=charged, units=record.units or (counts,))
