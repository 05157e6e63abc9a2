"""Completes the accounts that have no links, and the runs that have no `PrivacyRecord`. No account is rewritten."""

import hashlib
from collections.abc import Sequence

import msgspec
import numpy as np

from degan.data.base import Source
from degan.features.privacy import ledger as ledgers
from degan.features.privacy.ledger import BUDGET_TOLERANCE, Ledger
from degan.features.privacy.privacy_record import PrivacyRecord, UnitCounts
from degan.features.privacy.units import Images, Lookup, Units
from degan.migrations import ledgers as stored
from degan.utils.paths import ledger_folder


def unlinked_accounts() -> Lookup | None:
    """How to find images in the accounts without links; None if the ledger has no such account. Raises UsageError."""
    with ledgers.locked(ledger_folder()) as folder:
        paths = stored.unlinked_accounts(folder)
        digests = {digest for path in paths for digest in ledgers.read_digests(path).tolist()}
    return Lookup(digests, stored.content_hashes) if digests else None


def link_images(ledger: Ledger, images: Images, lookup: Lookup | None) -> None:
    """Link the digests of each image, so that its charges survive a later conversion. Raises UsageError."""
    if lookup is None or lookup.digests.isdisjoint(images.digests.ravel().tolist()):
        return
    content = ledgers.links_of(images.digests, images.images).tobytes()
    with ledgers.locked(ledger.folder):
        path = ledger.folder / f"{hashlib.sha256(content).hexdigest()[:32]}.links"
        if not path.exists():
            ledgers.write_durably(path, content)


def first_record(receipt: str, step: int | None) -> PrivacyRecord:
    """The record of a worker whose folder has none, given its newest checkpoint."""
    return PrivacyRecord(receipt, is_estimated=bool(step))


def units_of(record: PrivacyRecord, found: Units, source: Source) -> Units:
    """The units of a run. Later stages divide by the counts of the first, so the weights must stay as they were."""
    if not record.is_estimated:
        return found
    groups = stored.groups_of(source)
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

    An uncertain charge counts if the ledger has enough for it. What the ledger lacks stays out of the receipt, so the
    site enters it as a lost charge.

    Args:
        costs: the mu^2 of each stage.
        step: that of the worker's newest checkpoint.
    """
    certain, possible = stored.charge_bounds(costs, step)
    if not record.is_estimated or record.charged >= certain * (1 - BUDGET_TOLERANCE):
        return record

    spent = ledger.spent()
    charged = max(certain, min(spent, possible))
    # Otherwise the ledger has lost charges, and what it has may be those of another run.
    if ledgers.charged(record.receipt) >= record.charged * (1 - BUDGET_TOLERANCE):
        ledger.complete_receipt(record.receipt, min(spent, charged))
    return msgspec.structs.replace(record, charged=charged, units=record.units or (counts,))
