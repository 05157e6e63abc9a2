"""The report that a site stores at the relay for the organiser, after it has disconnected from its peers."""

import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from degan.core.job.hooks import Outcome, Site, WorkerHook
from degan.core.job.workload import Workload
from degan.core.runtime import connect, final_model
from degan.features.study.records.sites import SiteReport
from degan.features.study.site import data_tags
from degan.features.study.site.site_details import SiteDetails
from degan.features.verdict import model_tests
from degan.features.verdict import records as verdict
from degan.outgoing.policy import Outgoing
from degan.settings import Experiment
from degan.storage.runs import attendance, choice, provenance
from degan.storage.runs.folder import METRICS, STATS
from degan.storage.runs.lines import read_lines
from degan.storage.runs.provenance import MARK_TTL_S
from degan.storage.runs.records import as_count, as_finite
from peers.bus.interface import Bus
from peers.errors import PeersError


class Report(WorkerHook):
    """Sends the report as it stands, before work that may take long."""

    def finished(self, site: Site, outcome: Outcome) -> None:
        publish(site.workload, site.run, outcome.step, site.console.warn)


class LaterReport(Report):
    """Sends it again, with the results of that work. A site that has left the run has none."""

    def finished(self, site: Site, outcome: Outcome) -> None:
        if not outcome.has_left:
            super().finished(site, outcome)


class FailureReport(WorkerHook):
    """Reports a fatal error to the organiser."""

    def failed(self, site: Site) -> None:
        publish(site.workload, site.run, None, site.console.warn)

    def failed_early(self, bus: Bus, settings: Experiment, outgoing: Outgoing, home: Path) -> None:
        if outgoing.sends("report"):
            send_failure(bus, settings, home)


def publish(workload: Workload, run: Path, step: int | None, warn: Callable[[str], None]) -> None:
    """Send the report, if this run sends one. The model is saved, so a failure is only a warning.

    Args:
        step: the step of the site's model; None if the site has failed.
    """
    if not workload.outgoing.sends("report"):
        return
    home = run / f"w{workload.worker}"
    try:
        with contextlib.closing(
            connect.open_briefly(workload.settings, workload.worker, home, outgoing=workload.outgoing)
        ) as bus:
            send(bus, workload, run, step)
    except PeersError as error:
        warn(f"the organiser did not receive this site's report: {error}; the same command sends it again")


def send(bus: Bus, workload: Workload, run: Path, step: int | None) -> None:
    """Like `publish`, on an open bus. Raises PeersError."""
    settings = workload.settings
    home = run / f"w{workload.worker}"
    if step is None:
        send_failure(bus, settings, home, workload.facts)
        return

    marked = final_model.own_provenance(bus, settings)
    record = attendance.read(home, settings.run.log_every)
    if marked is not None and not marked.is_taken and record.giver is not None and not (home / STATS).exists():
        # This seat has trained in another folder, perhaps on today's test samples, so only that folder's report has
        # valid metrics. If it never arrived, the organiser gets one without, and need not wait.
        _store(bus, _with_attendance(SiteReport(step=step, took_part=0), record), marked, may_replace=False)
        return
    report = _with_attendance(_build_report(workload, run, step), record)
    # The metrics belong to the current weights, even if the finish mark lists different weights.
    has_model = marked is not None and final_model.BOARD in marked.models
    models = final_model.models_of(settings, workload.learner, {}, step) if has_model else {}
    models = {**marked.models, **models} if marked is not None and has_model else models

    own_provenance = provenance.of(
        settings, workload.worker, workload.facts, models, marked is not None and marked.is_taken
    )
    _store(bus, report, own_provenance)


def send_failure(bus: Bus, settings: Experiment, home: Path, facts: Mapping[str, Any] = provenance.EMPTY) -> None:
    """Report that the site has failed, unless it has finished: that report stays true. Raises PeersError."""
    if final_model.own_provenance(bus, settings) is None:
        _store(bus, _failure_report(home, settings.run.log_every), provenance.of(settings, bus.worker, facts))


def _store(bus: Bus, report: SiteReport, own_provenance: provenance.Provenance, may_replace: bool = True) -> None:
    encoded = msgspec.json.encode(msgspec.structs.replace(report, provenance=own_provenance))
    bus.put_report(encoded, MARK_TTL_S, may_replace)


def _failure_report(home: Path, log_every: int) -> SiteReport:
    record = attendance.read(home, log_every)
    logged = [as_count(line.get("step")) or 0 for line in read_lines(home / STATS)] if (home / STATS).is_file() else []
    step = max([0, *logged, *(last for _, last in record.took_part)])
    return _with_attendance(SiteReport(step=step, took_part=0, has_failed=True), record)


def _with_attendance(report: SiteReport, record: attendance.Attendance) -> SiteReport:
    unknown = attendance.size(record.unknown_until(report.step))
    return msgspec.structs.replace(report, took_part=attendance.size(record.took_part), unknown=unknown)


def _build_report(workload: Workload, run: Path, step: int) -> SiteReport:
    home = run / f"w{workload.worker}"
    lines = read_lines(run / METRICS) if (run / METRICS).is_file() else []
    # A resumed run may have records of steps that it has not reached again.
    reached = [
        line for line in lines if line.get("worker") == workload.worker and (as_finite(line.get("step")) or 0) <= step
    ]
    numeric = [line for line in reached if as_finite(line.get("value")) is not None]
    record = choice.read(home)
    at_best = [line for line in numeric if record and line.get("step") == record.choice.best != step]
    shared_verdict = verdict.read(home) if workload.outgoing.sends("verdict") else None
    shared_verdict = shared_verdict if shared_verdict and shared_verdict.step == step else None
    details = SiteDetails(workload.outgoing, workload.worker, run)
    return SiteReport(
        step=step,
        took_part=0,
        samples=workload.samples if any(workload.outgoing.sends(kind) for kind in ("samples", "histogram")) else None,
        metrics={f"{line.get('metric')} at the best step": line for line in at_best}
        | {str(line.get("metric")): line for line in numeric},
        verdict=shared_verdict.as_shared() if shared_verdict else None,
        history=details.history(step),
        by_class=details.by_class(step, shared_verdict),
        tests=_current_tests(workload, home) if workload.outgoing.sends("tests") else [],
        data=data_tags.of(workload.outgoing, workload.worker, home),
    )


def _current_tests(workload: Workload, home: Path) -> list[model_tests.ModelTest]:
    """The stored tests, if they were made with the current model and data."""
    tests = model_tests.read(home, workload.found.digest)
    return (
        tests if tests and tests[0].weights == final_model.weights_digest(workload.settings, workload.learner) else []
    )
