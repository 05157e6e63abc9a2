"""Finds the charges that a ledger lacks, because it was lost, replaced or restored.

| lost | witness |
| --- | --- |
| the ledger | the site's run folders |
| these too | the mark of its charges, which a site leaves at the relay before each answer |
| the relay too | the other sites, whose workers and services keep these charges, and repeat them in their own marks |
| the partners too | none; see `earlier_runs` |

Of two amounts for one run the larger counts, so no party can lower a ledger. A restored site may repeat a run before it
hears of the first time, so each start of a worker also has an amount of its own, and a run costs at least their sum.
"""

import contextlib
import secrets
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.features.privacy import privacy_record
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.ledger import BUDGET_TOLERANCE, Amount, charged, locked, write_durably
from degan.settings import Experiment, parse
from degan.settings.loading import FILE
from degan.storage.runs.provenance import MARK_TTL_S, digest_of, experiment_digest, read_marks, seat_of
from degan.utils.paths import ledger_folder
from degan.utils.structs import read_json_or_none
from peers.bus.interface import Bus

MARK = "charges"
# A finish mark has a rounded epsilon.
ROUNDING = 1e-3
# By seat and receipt, the mu^2 of each run; and under `SEAT/RECEIPT`, that of each start.
Charges = dict[str, dict[privacy_record.Receipt, Amount]]


class Gaps(msgspec.Struct, frozen=True):
    """What a site's service has found out after a loss of state, for its workers.

    Attributes:
        unheard: the partners that may know further charges of this site.
        finished: by receipt, the mu^2 of the runs that others have finished with this site.
    """

    unheard: tuple[str, ...] = ()
    finished: dict[privacy_record.Receipt, Amount] = {}


def receipt_of(settings: Experiment, seat: str) -> str:
    """A site's receipt for a run of a study, by which it finds what it has paid for even without its folder."""
    return digest_of([settings.name, experiment_digest(settings), seat])


def recorded_charges(homes: Iterable[Path]) -> dict[str, float]:
    """By receipt, the largest mu^2 in these workers' folders. Raises UsageError."""
    return dict(sorted((one.receipt, one.charged) for one in map(privacy_record.read, homes) if one))


def lost_charges(known: Mapping[str, float]) -> dict[str, float]:
    """By receipt, the part of these mu^2 that the ledger lacks. Raises UsageError."""
    lost = {receipt: amount - charged(receipt) for receipt, amount in known.items()}
    return {receipt: amount for receipt, amount in lost.items() if amount > BUDGET_TOLERANCE * known[receipt]}


class SeenCharges:
    """All sites' `charges` in a study, in a file that a site's service and workers share. Methods raise UsageError."""

    def __init__(self, study: str | None, seat: str):
        self._file = ledger_folder() / f"{study}-{seat}.seen"
        self._gaps_file = self._file.with_suffix(".gaps")
        self.charges = _merge({}, [self._stored()])

    def add(self, marks: Iterable[bytes]) -> None:
        """Add these marks and those that are new in the file, and keep the result."""
        # A study without charges needs no ledger.
        if not _merge(self.charges, marks) and not self._file.exists():
            return
        with locked(self._file.parent):
            _merge(self.charges, [self._stored()])
            write_durably(self._file, self.encode())

    def is_within(self, marks: Iterable[bytes]) -> bool:
        """Whether these marks together have all the charges."""
        theirs = _merge({}, marks)
        return all(
            amount <= theirs.get(seat, {}).get(receipt, 0.0)
            for seat, amounts in self.charges.items()
            for receipt, amount in amounts.items()
        )

    def encode(self) -> bytes:
        return msgspec.json.encode(self.charges)

    def gaps(self) -> Gaps:
        return read_json_or_none(self._gaps_file, Gaps) or Gaps()

    def write_gaps(self, gaps: Gaps) -> None:
        if gaps != self.gaps():
            with locked(self._file.parent):
                write_durably(self._gaps_file, msgspec.json.encode(gaps))

    def _stored(self) -> bytes:
        try:
            return self._file.read_bytes()
        except OSError:
            return b""


class Witness:
    """What one worker knows of all sites' charges in its study. Methods raise UsageError and PeersError.

    Attributes:
        own: by receipt, the mu^2 of this site's runs.
        gaps: as at the worker's start.
    """

    def __init__(self, settings: Experiment, worker: int, home: Path):
        self._settings = settings
        self._seat = seat_of(settings, worker)
        self._start = secrets.token_hex(8)
        self._seen = SeenCharges(settings.security.study, self._seat)
        self.gaps = self._seen.gaps()
        self.own = self._seen.charges.setdefault(self._seat, {})
        for receipt, amount in recorded_charges(_homes_of_seat(settings, self._seat, home)).items():
            self.note(receipt, amount)
        self._add_up_starts()

    def note(self, receipt: str, amount: float) -> None:
        self.own[receipt] = max(amount, self.own.get(receipt, 0.0))

    def note_start(self, receipt: str, amount: float) -> None:
        """Note the mu^2 that this worker has been charged since it started."""
        if amount:
            self._seen.charges.setdefault(f"{self._seat}/{receipt}", {})[self._start] = amount

    def read(self, bus: Bus, of_all_runs: bool = False) -> None:
        """Add the marks at the relay, and keep the result."""
        self._seen.add(bus.get_marks(MARK, of_all_runs).values())
        self._add_up_starts()

    def read_finished(self, bus: Bus, spent: float) -> None:
        """Add the runs of which only the end is known; the ledger has the mu^2 `spent`."""
        finished = dict(self.gaps.finished)
        for (run, slot), raw in bus.get_marks("", of_all_runs=True).items():
            for _, one, _ in read_marks(self._settings, {slot: raw}).values():
                if one and one.epsilon and one.seat == self._seat:
                    mu = mu_of(one.epsilon, self._settings.privacy.delta)
                    finished[digest_of([run, one.experiment, one.seat])] = mu**2
        # A run that was extended has been charged under its first receipt.
        if max(spent, sum(self.own.values())) < sum(finished.values()) * (1 - ROUNDING):
            for receipt, amount in finished.items():
                self.own.setdefault(receipt, charged(receipt) or amount)
            for receipt, amount in self.gaps.finished.items():
                self.note(receipt, amount)

    def publish(self, bus: Bus) -> None:
        bus.put_mark(MARK, self._seen.encode(), MARK_TTL_S)

    def _add_up_starts(self) -> None:
        for receipt in self.own:
            self.note(receipt, sum(self._seen.charges.get(f"{self._seat}/{receipt}", {}).values()))


def _merge(charges: Charges, marks: Iterable[bytes]) -> Charges:
    """Raise the amounts in `charges` to those of the well-formed marks, and return it."""
    for mark in marks:
        with contextlib.suppress(msgspec.DecodeError):
            for seat, amounts in msgspec.json.decode(mark, type=Charges).items():
                known = charges.setdefault(seat, {})
                known |= {receipt: max(amount, known.get(receipt, 0.0)) for receipt, amount in amounts.items()}
    return charges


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
