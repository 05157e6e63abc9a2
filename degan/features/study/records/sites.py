"""The report that each site sends to a study's organiser, and `sites.json`, which collects them."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from degan.features.cellular.outgoing import sends_final_model
from degan.features.study.records.site_details import ByClass, History
from degan.features.verdict.model_tests import ModelTest
from degan.features.verdict.records import Verdict
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.storage.runs import leader_record, provenance
from degan.storage.runs.folder import Run
from degan.storage.runs.lines import read_object
from degan.storage.runs.polled import FILE, OTHER_MODEL, OTHER_SETTINGS
from degan.storage.runs.provenance import Provenance, Vote
from degan.storage.runs.values import Count
from degan.utils.atomic import write_atomically
from degan.utils.content_digests import ContentDigests
from degan.utils.structs import convert_or_none

# The key of `init_from` in `Study.digests`.
INITIAL_WEIGHTS = "the initial weights"
# The states of a site that has finished, according to its service, and whose results the relay lacks.
AWAITED, LOST = "results awaited", "results lost"


class SiteReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a site stores at the relay when it finishes, stops or fails.

    Attributes:
        step: the step of its model.
        took_part: the number of steps in which it trained; `attended` has the better source.
        unknown: the number of further steps in which it may have trained.
        samples: its number of training samples; None if the mode does not send this number.
        metrics: its newest metrics.jsonl record for each scalar metric, and the record of the best round.
        verdict: its verdict without per-class rows; None unless the study has `run.share_verdict`.
        provenance: None if it is unknown.
        has_failed: whether the site ended with an error. The message is not sent, because it may quote the data.
        tests: its results for models that it did not train and, for comparison, for its own models.
        data: the tags of its data (`degan.features.study.site.data_tags`); None if they are unknown or withheld.
    """

    step: Count
    took_part: Count
    unknown: Count = 0
    samples: Count | None = None
    metrics: dict[str, dict[str, Any]] = {}
    verdict: Verdict | None = None
    provenance: Provenance | None = None
    has_failed: bool = False
    history: History | None = None
    by_class: ByClass | None = None
    tests: list[ModelTest] = []
    data: ContentDigests | None = None


class SiteRecord(msgspec.Struct, frozen=True):
    """One seat. `state` is as in a snapshot of the relay, and `provenance` comes from the site's newest record."""

    worker: Count
    name: str
    state: str
    step: Count
    report: SiteReport | None = None
    provenance: Provenance | None = None
    # Taken from the site's report or from its live metrics, whichever is newer.
    history: History | None = None
    by_class: ByClass | None = None
    # From the site's service; see `degan.storage.runs.contributors`.
    contributors: tuple[str, ...] = ()


class Study(msgspec.Struct, frozen=True):
    """The content of `sites.json`.

    Attributes:
        digests: the SHA-256 of each file of the study's code, and of its initial weights.
        experiment: as in `Provenance`; "" if it is unknown.
    """

    sites: list[SiteRecord]
    digests: dict[str, str] = {}
    experiment: str = ""


class Attended(NamedTuple):
    """The number of steps in which a site took part; a lower bound unless `is_exact`."""

    steps: int
    is_exact: bool

    def __str__(self) -> str:
        return f"{self.steps:,}" if self.is_exact else f"at least {self.steps:,}"


def attended(found: Sequence[SiteRecord]) -> dict[str, Attended]:
    """By site, from the leader's record, and where that has gaps from the site's report; without those in neither."""
    marks = [site.provenance for site in found if site.provenance and site.state == "finished"]
    record = leader_record.unpack(leader_record.fullest(one.attendance for one in marks))
    is_complete = record.covered.bit_count() == record.covered.bit_length() - 1 == vote(found).step
    counts = {}
    for site in found:
        steps, report = record.by_seat.get(site.name, 0).bit_count(), site.report
        if report and not is_complete:
            is_exact = report.step >= site.step and not report.unknown and report.took_part >= steps
            counts[site.name] = Attended(max(steps, report.took_part), is_exact)
        elif record.covered:
            counts[site.name] = Attended(steps, is_complete)
    return counts


def vote(found: Sequence[SiteRecord], board: str = provenance.RESULT) -> Vote:
    """Count the votes on a board's model among the sites that have finished this experiment."""
    finished = [site for site in found if site.state != OTHER_SETTINGS]
    return provenance.agreed_model([site.provenance for site in finished if site.provenance], board)


def final_step(found: Sequence[SiteRecord], settings: Experiment, board: str = provenance.RESULT) -> int:
    """The step of a board's model, as reported by most sites."""
    return vote(found, board).step or settings.run.steps


def mark_mismatches(found: Sequence[SiteRecord], settings: Experiment) -> list[SiteRecord]:
    """Compare provenances, and mark mismatching sites as `OTHER_SETTINGS` (dropping their metrics) or `OTHER_MODEL`."""
    known = {site.name: site.provenance for site in found if site.provenance}
    mismatched = known.keys() - provenance.select_current(settings, known).keys()
    found = [
        SiteRecord(site.worker, site.name, OTHER_SETTINGS, 0, None, site.provenance)
        if site.name in mismatched
        else site
        for site in found
    ]
    votes = vote(found)
    classes = Counter(one.classes for seat, one in known.items() if seat not in mismatched and one.classes)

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
        return sends_final_model(settings)
    return settings.mode.algorithm == "Mixture" and not settings.mode.is_own


def read(folder: Path) -> Study | None:
    """The study in an organiser's folder; None for any other folder."""
    return convert_or_none(read_object(folder / FILE), Study)


def of_run(run: Run) -> Study | None:
    """Like `read`, for a folder that has been read."""
    return None if run.polled is None else convert_or_none(run.polled.plain, Study)


def write(folder: Path, study: Study) -> None:
    """Write `sites.json`. Raises OSError."""
    write_atomically(folder / FILE, msgspec.json.format(msgspec.json.encode(study), indent=1))
