"""The state of a run as its nodes report it, for `status`, `stop` and the dashboard.

A snapshot has the run's name and steps, and for each worker

| key | |
| --- | --- |
| state | missing, waiting, ready, joining, training, leaving, finished, gone, or no answer |
| | in a study also failed, and the two states of `degan.features.study.records.sites.mark_mismatches` |
| step, behind | its newest known step, and how far the furthest worker is ahead |
| seen_s | seconds since it renewed its lease, by its clock and ours; null without a lease |
| redis_bytes, redis_limit_bytes | the memory of its Redis, and its limit; 0 for no limit |
| why | why its node did not answer; otherwise empty |
| stats, metrics | its newest statistics record, and its newest metrics by name |
| site, report | in a study: the name of its seat, and the `SiteReport` it published |
| history, by_class | in a study: the records of `site_details`; null unless the site shares them |
| provenance | in a study: the `degan.storage.runs.provenance.Provenance` of its records; null if they have none |
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

import degan.settings
from degan.errors import UsageError
from degan.features.study.organiser import seating, study_folder
from degan.features.study.records import sites
from degan.features.study.records.site_details import ByClass, History
from degan.features.study.records.sites import SiteRecord, SiteReport
from degan.settings import default_file
from degan.settings.credentials import access_of, first_with_secrets
from degan.settings.peers_wording import degan_wording
from degan.storage.runs import polled, provenance
from degan.storage.runs.provenance import Provenance
from degan.storage.runs.records import planned_steps
from degan.utils.structs import convert_or_none
from launch.status import newcomers
from peers.bus.redis.observer import NodeStatus, RunObserver
from peers.bus.redis.tls import Access
from peers.errors import BusError, SetupError

_Detail = TypeVar("_Detail", History, ByClass)

# The states of a worker that is not connected.
DISCONNECTED = frozenset({"finished", "gone", "missing", "failed", polled.OTHER_SETTINGS, polled.OTHER_MODEL})


def settings_of(file: str) -> degan.settings.Experiment:
    """Load the experiment in a file; for a study, with its code and its identity. Raises UsageError."""
    return study_folder.organiser_settings(file) or default_file.load_without_code(file)


def looks(
    file: str, every_s: float | None = None, settings: degan.settings.Experiment | None = None
) -> Iterator[dict[str, Any]]:
    """Poll the nodes of an experiment file: once, or every `every_s` seconds.

    Args:
        settings: a submitted experiment of the file's study; by default the experiment in the file.

    Raises:
        UsageError: the file names no nodes, or they cannot be queried.
    """
    settings = settings or settings_of(file)
    with contextlib.closing(_open_observer(settings, file)) as observer:
        while True:
            with degan_wording(is_leader=settings.security.study is not None):
                statuses = observer.look()
            yield seen(
                settings, statuses, newcomers.statuses(settings) if not all(one.why for one in statuses) else None
            )
            if every_s is None:
                return
            time.sleep(every_s)


def ask_to_stop(file: str) -> list[int]:
    """Ask all workers to save and stop together; returns the connected workers. Raises UsageError like `looks`."""
    settings = settings_of(file)
    with contextlib.closing(_open_observer(settings, file)) as observer:
        try:
            asked = observer.ask_to_stop()
        except BusError as error:
            raise UsageError(str(error)) from None
    if not asked and settings.security.study is not None:
        # An unreachable relay shows no site, although the sites may still be training.
        for why in (one["why"] for snapshot in looks(file) for one in snapshot["workers"] if one["why"]):
            raise UsageError(why)
    return sorted(asked)


def _open_observer(settings: degan.settings.Experiment, file: str) -> RunObserver:
    """Create an observer as the organiser, or else as the first worker whose secrets this machine has.

    Raises:
        UsageError: there are no nodes, no worker's secrets are here, or they cannot be used.
    """
    if isinstance(settings.peers, int):
        raise UsageError(f"{file}: peers is a number, not a list of Redis URLs; give the run folder instead")
    if settings.security.folder is None and (study_folder.folder_of(file, None) / study_folder.PASSWORDS).is_file():
        login: tuple[Access, bytes | None] = study_folder.organiser_login(file)
    else:
        login = access_of(settings, first_with_secrets(settings, range(settings.places)))
    try:
        return RunObserver(settings.name, settings.peers, *login)
    except SetupError as error:
        raise UsageError(str(error)) from None


def seen(
    settings: degan.settings.Experiment, statuses: Sequence[NodeStatus], joined: Mapping[int, NodeStatus] | None = None
) -> dict[str, Any]:
    """Build one snapshot, in the format of the module's docstring."""
    steps = planned_steps(_live_record(status, "stats") for status in statuses) or settings.run.steps
    is_study = settings.security.study is not None
    seated = (
        seating.by_seat(settings, statuses) if is_study else [seating.SeatRecords(status, None) for status in statuses]
    )
    names = provenance.seats_of(settings)
    site_records = [_site_record(settings, worker, names[worker], *one) for worker, one in enumerate(seated)]
    site_records = sites.mark_mismatches(site_records, settings) if is_study else site_records
    for number, status in (joined or {}).items():
        seated.append(seating.SeatRecords(status, None))
        site_records.append(_site_record(settings, number, str(number), status, None))

    workers = []
    furthest = max(site.step for site in site_records)
    for site, (status, _) in zip(site_records, seated, strict=True):
        if site.state == polled.OTHER_SETTINGS:
            status = dataclasses.replace(status, news={})
        study_fields: dict[str, object] = {"site": site.name, "report": site.report, "provenance": site.provenance}
        study_fields |= {"history": site.history, "by_class": site.by_class}
        workers.append(
            {
                "worker": site.worker,
                "state": site.state,
                "step": site.step,
                "behind": furthest - site.step,
                "seen_s": _lease_age_s(site.worker, status),
                "redis_bytes": status.used_bytes,
                "redis_limit_bytes": status.limit_bytes,
                "why": status.why,
                "stats": _live_record(status, "stats"),
                "metrics": _metrics(site.worker, status, site.report),
                **(msgspec.to_builtins(study_fields) if is_study else {}),
            }
        )
    return {"run": settings.name, "steps": steps, "workers": workers}


def is_unreachable(look: Mapping[str, Any]) -> bool:
    """Whether no node answers."""
    return all(one["state"] == "no answer" for one in look["workers"])


def _site_record(
    settings: degan.settings.Experiment, worker: int, name: str, status: NodeStatus, origin: Provenance | None
) -> SiteRecord:
    steps = planned_steps([_live_record(status, "stats")]) or settings.run.steps
    report = _report(settings, status)
    logged = _live_record(status, "stats").get("step")
    step = max(logged if isinstance(logged, int) else 0, status.lease.step if status.lease else 0)

    if status.why:
        state = "no answer"
    elif status.lease is not None:
        state = status.lease.phase
    elif status.mark and origin is not None:
        model = origin.models.get(provenance.RESULT)
        state = "finished"
        step = model.step if model else steps
        report = None if report and report.has_failed else report
    elif report and report.has_failed and report.step >= step:
        state = "failed"
        step = report.step
    else:
        step = max(step, report.step if report else 0)
        state = "finished" if step >= steps else "gone" if status.news or status.report else "missing"
    history = _newer(report.history if report else None, convert_or_none(status.news.get("history"), History))
    by_class = _newer(report.by_class if report else None, convert_or_none(status.news.get("by_class"), ByClass))
    return SiteRecord(worker, name, state, step, report, origin, history, by_class)


def _newer(reported: _Detail | None, live: _Detail | None) -> _Detail | None:
    """Pick the newer record. A report may predate a resume, but at the same step it is the more complete one."""
    return reported if live is None or (reported is not None and reported.step >= live.step) else live


def _report(settings: degan.settings.Experiment, status: NodeStatus) -> SiteReport | None:
    report = convert_or_none(status.report, SiteReport)
    return msgspec.structs.replace(report, verdict=None) if report and not settings.run.share_verdict else report


def _metrics(worker: int, status: NodeStatus, report: SiteReport | None) -> dict[str, Any]:
    """Merge live and reported metrics: an evaluation after the last lease renewal is only in the report."""
    lines = _live_record(status, "metrics")
    if report is not None:
        lines = lines | report.metrics if status.lease is None else report.metrics | lines
    return {name: line | {"worker": worker} for name, line in lines.items() if isinstance(line, dict)}


def _live_record(status: NodeStatus, name: str) -> dict[str, Any]:
    record = status.news.get(name)
    return record if isinstance(record, dict) else {}


def _lease_age_s(worker: int, status: NodeStatus) -> float | None:
    heard = status.lease.heard if status.lease is not None else []
    return max(0.0, time.time() - heard[worker]) if worker < len(heard) else None
