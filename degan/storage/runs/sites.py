"""What the organiser of a study knows of its sites: the report that each site leaves, and `sites.json` with all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.storage.runs import outgoing, provenance
from degan.storage.runs.lines import read_object
from degan.storage.runs.model_tests import ModelTest
from degan.storage.runs.provenance import Provenance, Vote
from degan.storage.runs.site_details import ByClass, History
from degan.storage.runs.verdict import Count, Verdict
from degan.utils.atomic import write_atomically

FILE = "sites.json"
# The key of the weights' digest in the values of the final model's checkpoint.
WEIGHTS = "weights"
# The key of `init_from` in `Study.digests`.
INITIAL_WEIGHTS = "the initial weights"
# The states of a site whose figures are not those of this experiment's result.
OTHER_SETTINGS, OTHER_MODEL = "other settings", "other model"


class SiteReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a site leaves at the relay when it finishes, stops or fails.

    Attributes:
        step: of its model.
        took_part: in how many steps it has trained.
        samples: of its training; None where the mode does not send this number.
        metrics: its newest line of metrics.jsonl for each metric that is one number, and that of the best round.
        verdict: without the rows of the classes; None unless the study has `run.share_verdict`.
        provenance: None in a report of degan 0.2.0.
        has_failed: whether an error has ended the site. Its text stays there, because it may quote the data.
        tests: of the models that it has tested without having trained them, and of its own beside these.
    """

    step: Count
    took_part: Count
    samples: Count | None = None
    metrics: dict[str, dict[str, Any]] = {}
    verdict: Verdict | None = None
    provenance: Provenance | None = None
    has_failed: bool = False
    history: History | None = None
    by_class: ByClass | None = None
    tests: list[ModelTest] = []


class SiteRecord(msgspec.Struct, frozen=True):
    """One seat; `state` is that of `launch.status.remote`, and `provenance` that of its newest record."""

    worker: Count
    name: str
    state: str
    step: Count
    report: SiteReport | None = None
    provenance: Provenance | None = None
    # The newer of those in the site's report and in its news.
    history: History | None = None
    by_class: ByClass | None = None


class Study(msgspec.Struct, frozen=True):
    """The content of `sites.json`.

    Attributes:
        digests: the SHA-256 of each file of the study's code, and of its initial weights.
        experiment: as in `Provenance`; "" in a folder of degan 0.2.0.
    """

    sites: list[SiteRecord]
    digests: dict[str, str] = {}
    experiment: str = ""


def vote(found: Sequence[SiteRecord], board: str = provenance.RESULT) -> Vote:
    """What the sites that have finished this experiment say about the model of a board."""
    finished = [site for site in found if site.state != OTHER_SETTINGS]
    return provenance.agreed_model([site.provenance for site in finished if site.provenance], board)


def final_step(found: Sequence[SiteRecord], settings: Experiment, board: str = provenance.RESULT) -> int:
    """The step of the model on a board, which most sites name."""
    return vote(found, board).step or settings.run.steps


def compared(found: Sequence[SiteRecord], settings: Experiment) -> list[SiteRecord]:
    """The sites after comparing their provenances: marked `OTHER_SETTINGS`, without metrics, or `OTHER_MODEL`."""
    known = {site.name: site.provenance for site in found if site.provenance}
    foreign = known.keys() - provenance.current(settings, known).keys()
    found = [
        SiteRecord(site.worker, site.name, OTHER_SETTINGS, 0, None, site.provenance) if site.name in foreign else site
        for site in found
    ]
    votes = vote(found)
    classes = Counter(one.classes for seat, one in known.items() if seat not in foreign and one.classes)

    def agrees(site: SiteRecord) -> bool:
        if site.provenance is None:
            return True
        if site.provenance.classes and 2 * classes[site.provenance.classes] <= classes.total():
            return False
        model = site.provenance.models.get(provenance.RESULT)
        reported = site.report.provenance.models if site.report and site.report.provenance else {}
        if model is not None and reported.get(provenance.RESULT, model) != model:
            return False
        return model is None or not provenance.has_one_model(settings) or votes.accepts(settings, model.weights)

    return [
        msgspec.structs.replace(site, state="finished" if agrees(site) else OTHER_MODEL)
        if site.state in ("finished", OTHER_MODEL)
        else site
        for site in found
    ]


def is_mixed_by_organiser(settings: Experiment) -> bool:
    """Whether the organiser mixes the final model from the sites' generators; a custom algorithm may differ."""
    if isinstance(settings.mode, Cellular):
        return outgoing.is_sent(settings, "final")
    return settings.mode.algorithm == "Mixture" and not settings.mode.is_own


def report_of(plain: dict[str, Any]) -> SiteReport | None:
    """Validate a report from another machine; None if it is empty or malformed."""
    try:
        return msgspec.convert(plain, SiteReport)
    except msgspec.ValidationError:
        return None


def read(folder: Path) -> Study | None:
    """The study in an organiser's folder; None for any other folder."""
    try:
        return msgspec.convert(read_object(folder / FILE), Study)
    except msgspec.ValidationError:
        return None


def write(folder: Path, study: Study) -> None:
    """Raises OSError."""
    write_atomically(folder / FILE, msgspec.json.format(msgspec.json.encode(study), indent=1))
