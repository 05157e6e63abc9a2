"""A seat's earlier private experiments, which the organiser lists in each of its invitations.

A site that has lost its ledger, meets an empty relay and has new partners has no witness (`lost_charges`). The list is
then the only sign of what it may have spent. An invitation does not prove that the site took part, so nothing is
entered in the ledger: the part of a run that no record shows counts against the budget until the operator settles it.

A record of a part of a run settles nothing, because it may come from a backup.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.ledger import Amount, charged, locked, write_durably
from degan.features.privacy.lost_charges import ROUNDING, receipt_of
from degan.features.privacy.privacy_record import Receipt
from degan.settings import Experiment
from degan.storage.runs.provenance import digest_of, training_seats
from degan.utils import service_terms
from degan.utils.paths import ledger_folder

# Among the files of an invitation, and so in `security.folder`.
FILE = "earlier.json"


class EarlierRun(msgspec.Struct, frozen=True):
    """One private experiment of one seat.

    Attributes:
        key: names it in an approval. The same settings with other partners have the same receipt, but another key.
        charge: the mu^2 of the whole run.
        is_submitted: whether it was queued for the site's service, which keeps track of these itself.
    """

    key: Receipt
    name: str
    receipt: Receipt
    charge: Amount
    is_submitted: bool = False

    @classmethod
    def of(cls, settings: Experiment, seat: str) -> EarlierRun:
        assert settings.privacy.epsilon is not None, "only such a run is charged"
        receipt = receipt_of(settings, seat)
        charge = mu_of(settings.privacy.epsilon, settings.privacy.delta) ** 2
        return cls(key_of(receipt, training_seats(settings)), settings.name, receipt, charge)


def key_of(receipt: str, seats: Iterable[str]) -> str:
    return digest_of([receipt, sorted(seats)])


class EarlierRuns:
    """The list of one worker's invitation. Methods raise UsageError.

    Args:
        receipt: that of the run which the worker trains or continues.
    """

    def __init__(self, settings: Experiment, receipt: str):
        own = key_of(receipt, training_seats(settings))
        self._runs = [run for run in _listed(settings) if not (run.is_submitted and service_terms.is_served())]
        self._open = [run for run in self._runs if run.key != own and not _settled_file(run.key).exists()]

    def unknown(self, witnessed: Mapping[str, float]) -> tuple[float, list[EarlierRun]]:
        """The mu^2 that neither the ledger nor `witnessed` (by receipt) shows, and the runs that it belongs to."""
        by_receipt = defaultdict(list)
        for run in self._open:
            if run.key not in service_terms.approved():
                by_receipt[run.receipt].append(run)

        total = 0.0
        unknown: list[EarlierRun] = []
        for receipt, runs in by_receipt.items():
            planned = sum(run.charge for run in runs)
            missing = planned - max(charged(receipt), witnessed.get(receipt, 0.0))
            if missing > ROUNDING * planned:
                total += missing
                unknown += runs
        return total, unknown

    def settle(self, keys: Iterable[str]) -> None:
        """Record that the ledger has all charges of these runs, and of those that the operator has approved."""
        if not self._runs:
            return
        approved = [run.key for run in self._open if run.key in service_terms.approved()]
        with locked(ledger_folder()):
            for key in (*keys, *approved):
                write_durably(_settled_file(key), b"")


def _settled_file(key: str) -> Path:
    return ledger_folder() / f"{key}.settled"


def _listed(settings: Experiment) -> list[EarlierRun]:
    if settings.security.study is None or settings.security.folder is None:
        return []
    path = Path(settings.security.folder) / FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[EarlierRun])
    except FileNotFoundError:
        return []
    except (OSError, msgspec.DecodeError) as error:
        raise UsageError(f"cannot read the invitation's earlier experiments ({error}); ask for a new one") from None
