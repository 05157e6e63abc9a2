"""The unit of epsilon at each site of a run that has begun, from its workers' records or its sites' finish marks."""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from degan.errors import UsageError
from degan.features.privacy import privacy_record
from degan.features.privacy.privacy_record import PrivacyRecord
from degan.migrations import privacy_reports
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import contributors, polled
from degan.storage.runs.provenance import EMPTY, RunUnit, Unit, training_seats

_WORDS = {"patient": "each patient", "image": "each image or volume", None: "not recorded here"}


class RunUnits(NamedTuple):
    """The units of a run.

    Attributes:
        kinds: by the name of each site whose data the model may have; None if its unit is unknown.
        records: by name, those that the run folder has.
        spent: by name, the epsilon that the site's ledger has charged for the run; None if it is unknown.
    """

    kinds: Mapping[str, Unit | None]
    records: Mapping[str, PrivacyRecord]
    spent: Mapping[str, float | None] = EMPTY

    @property
    def unit(self) -> RunUnit:
        kinds = set(self.kinds.values())
        if "image" in kinds:
            return "image" if len(kinds) == 1 else "mixed"
        return "patient" if kinds == {"patient"} else "unknown"

    def sentences(self) -> list[str]:
        """State each site's unit, unless `unit` says it all."""
        counted = {
            name: " and, after a change of the data, ".join(map(str, record.units))
            for name, record in self.records.items()
            if record.units
        }
        if not counted and len(set(self.kinds.values())) <= 1:
            return []
        by_site = {name: counted.get(name, _WORDS[kind]) for name, kind in self.kinds.items()}
        if len(set(by_site.values())) == 1 < len(by_site):
            return [f"The unit at each worker: {next(iter(by_site.values()))}."]
        return [f"The unit at {name}: {words}." for name, words in by_site.items()]

    def has_repeated(self, epsilon: float) -> bool:
        """Whether a site has lost an answer, and so has sent more than a run with this epsilon needs."""
        return any(round(one or 0, 2) > round(epsilon, 2) for one in self.spent.values())

    def spending(self, epsilon: float) -> str:
        """State what the ledgers have charged for a run with this epsilon."""
        known = {name: one for name, one in self.spent.items() if one is not None}
        sentences = []
        if known:
            amounts = ", ".join(f"{one:.2f} at {name}" for name, one in known.items())
            sentences.append(f"For this experiment the sites' ledgers charged epsilon {amounts}.")
        if self.has_repeated(epsilon):
            sentences.append(f"Repeated rounds were charged again: epsilon {epsilon:g} covers only the model.")
        if unknown := [name for name in self.spent if name not in known]:
            sentences.append(f"The epsilon spent at {', '.join(unknown)} was not reported.")
        return " ".join(sentences)


def read(folder: Path, settings: Experiment) -> RunUnits:
    """Read the units in the folder of a run, a site or an organiser. A damaged record counts as missing."""
    remote = polled.read(folder)
    sites = remote.sites if remote else []
    reported = {site.name: site.provenance for site in sites if site.provenance}
    homes = [folder / f"w{worker}" for worker in range(settings.workers)]
    summed = {seat for home in homes for seat in contributors.read(home) or ()}
    summed.update(seat for site in sites for seat in site.contributors)

    kinds: dict[str, Unit | None] = {}
    spent: dict[str, float | None] = {}
    records = {}
    for worker, (seat, home) in enumerate(zip(training_seats(settings), homes, strict=True)):
        if summed and seat not in summed:
            continue
        name = settings.name_of(worker)
        kinds[name], spent[name] = (reported[seat].unit, reported[seat].epsilon) if seat in reported else (None, None)
        with contextlib.suppress(UsageError):
            if (record := privacy_record.read(home)) is not None:
                kinds[name], records[name] = record.kind, record
                spent[name] = record.epsilon(settings.privacy.delta)
            elif remote is None:
                kinds[name] = privacy_reports.unrecorded_unit(home, settings.data)
    return RunUnits(kinds, records, spent)
