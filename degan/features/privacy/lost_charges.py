"""Finds the charges that a ledger lacks, because it was lost, replaced or restored.

| lost | witness |
| --- | --- |
| the ledger | the site's run folders |
| these too | the mark of its charges, which a site leaves at the relay before each answer |
| the relay too | the other sites, which keep these charges, and repeat them in their own marks |

Of two amounts for one run the larger counts, so no party can lower a ledger.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.features.privacy import privacy_record
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.ledger import BUDGET_TOLERANCE, Amount, charged, locked, write_durably
from degan.settings import Experiment, parse
from degan.settings.loading import FILE
from degan.storage.runs.provenance import MARK_TTL_S, digest_of, read_marks, seat_of
from degan.utils.paths import ledger_folder
from peers.bus.interface import Bus

MARK = "charges"
# A finish mark has a rounded epsilon.
ROUNDING = 1e-3
# By seat and receipt, the mu^2 of each run.
Charges = dict[str, dict[privacy_record.Receipt, Amount]]


def recorded_charges(homes: Iterable[Path]) -> dict[str, float]:
    """By receipt, the largest mu^2 in these workers' folders. Raises UsageError."""
    return dict(sorted((one.receipt, one.charged) for one in map(privacy_record.read, homes) if one))


def lost_charges(known: Mapping[str, float]) -> dict[str, float]:
    """By receipt, the part of these mu^2 that the ledger lacks. Raises UsageError."""
    lost = {receipt: amount - charged(receipt) for receipt, amount in known.items()}
    return {receipt: amount for receipt, amount in lost.items() if amount > BUDGET_TOLERANCE * known[receipt]}


class Witness:
    """What one site knows of all sites' charges in its study. Methods raise UsageError and PeersError.

    Attributes:
        own: by receipt, the mu^2 of this site's runs.
    """

    def __init__(self, settings: Experiment, worker: int, home: Path):
        self._settings = settings
        self._seat = seat_of(settings, worker)
        self._file = ledger_folder() / f"{settings.security.study}-{self._seat}.seen"
        self.own = recorded_charges(_homes_of_seat(settings, self._seat, home))
        self._charges: Charges = {self._seat: self.own}
        with contextlib.suppress(OSError):
            self._merge(self._file.read_bytes())

    def note(self, receipt: str, amount: float) -> None:
        self.own[receipt] = max(amount, self.own.get(receipt, 0.0))

    def read(self, bus: Bus, of_all_runs: bool = False) -> None:
        """Add the marks at the relay, and keep the result."""
        for mark in bus.read_marks(MARK, of_all_runs).values():
            self._merge(mark)
        with locked(self._file.parent):
            write_durably(self._file, msgspec.json.encode(self._charges))

    def read_finished(self, bus: Bus, spent: float) -> None:
        """Add the runs that have only a finish mark, as in earlier releases; the ledger has the mu^2 `spent`."""
        finished = {}
        for (run, slot), raw in bus.read_marks("", of_all_runs=True).items():
            for _, one, _ in read_marks(self._settings, {slot: raw}).values():
                if one and one.epsilon and one.seat == self._seat:
                    mu = mu_of(one.epsilon, self._settings.privacy.delta)
                    finished[digest_of([run, one.experiment, one.seat])] = mu**2
        # A run that was extended has been charged under its first receipt.
        if max(spent, sum(self.own.values())) < sum(finished.values()) * (1 - ROUNDING):
            for receipt, amount in finished.items():
                self.own.setdefault(receipt, charged(receipt) or amount)

    def publish(self, bus: Bus) -> None:
        bus.leave_mark(MARK, msgspec.json.encode(self._charges), MARK_TTL_S)

    def _merge(self, mark: bytes) -> None:
        with contextlib.suppress(msgspec.DecodeError):
            for seat, amounts in msgspec.json.decode(mark, type=Charges).items():
                known = self._charges.setdefault(seat, {})
                known |= {receipt: max(amount, known.get(receipt, 0.0)) for receipt, amount in amounts.items()}


def _homes_of_seat(settings: Experiment, seat: str, home: Path) -> Iterator[Path]:
    """The folders of a site's private runs in this study that lie beside the run of `home`."""
    if settings.security.study is None:
        return
    for path in home.absolute().parents[1].glob(f"*/w[0-9]*/{privacy_record.FILE}"):
        # The settings may need the experiment's code, so they are read as plain values.
        with contextlib.suppress(OSError, UsageError, LookupError, TypeError, ValueError):
            values, number = parse((path.parents[1] / FILE).read_text(encoding="utf-8")), path.parent.name[1:]
            its_seat = values["peers"][int(number)].partition("#")[2] or number
            if (values["security"]["study"], its_seat) == (settings.security.study, seat):
                yield path.parent
