"""The sites of a study in a snapshot of `launch.status.remote`. Each worker has these states and keys too:

| key | |
| --- | --- |
| state | failed, and the two states of `degan.features.study.records.sites.mark_mismatches` |
| site, report | the name of its seat, and the `SiteReport` it published |
| history, by_class | the records of `site_details`; null unless the site shares them |
| provenance | the `degan.storage.runs.provenance.Provenance` of its records; null if they have none |
"""

import dataclasses
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

import msgspec

from degan.features.study.records import sites
from degan.features.study.records.site_details import ByClass, History
from degan.features.study.records.sites import SiteRecord, SiteReport
from degan.features.study.status import seating
from degan.settings import Experiment
from degan.storage.runs import polled, provenance
from degan.storage.runs.provenance import Provenance
from degan.utils.structs import convert_or_none
from launch.status import remote
from peers.bus.redis.observer import NodeStatus

# The states of a site's service that explain why it has no result, mapped to their labels in a report.
SERVICE_STATE_LABELS = {
    "waiting": "awaiting approval",
    "running": "starting",
    "finished": sites.AWAITED,
    "lost": sites.LOST,
    **{one: one for one in ("declined", "failed", "missed", "expired")},
}


def seen(
    settings: Experiment, statuses: Sequence[NodeStatus], joined: Mapping[int, NodeStatus] = MappingProxyType({})
) -> dict[str, Any]:
    """Build one snapshot, from the statuses of the relay's slots and of the newcomers."""
    seated = seating.by_seat(settings, statuses)
    names = provenance.seats_of(settings)
    records = [_site_record(settings, worker, names[worker], *one) for worker, one in enumerate(seated)]
    records = sites.mark_mismatches(records, settings)

    workers = [_site_entry(site, one.status) for site, one in zip(records, seated, strict=True)]
    for number, status in joined.items():
        workers.append(_site_entry(_site_record(settings, number, str(number), status, None), status))
    return remote.snapshot_of(settings, statuses, workers)


def sites_of(look: Mapping[str, Any]) -> list[SiteRecord]:
    return [
        SiteRecord(
            one["worker"],
            one["site"],
            one["state"],
            one["step"],
            convert_or_none(one["report"] or {}, SiteReport),
            convert_or_none(one["provenance"], provenance.Provenance),
            convert_or_none(one["history"], History),
            convert_or_none(one["by_class"], ByClass),
            tuple(one.get("service", {}).get("contributors", ())),
        )
        for one in look["workers"]
    ]


def with_service_states(found: Sequence[SiteRecord], look: Mapping[str, Any]) -> list[SiteRecord]:
    """Return the sites, giving each site without a result the state that its service reports."""
    services = {one["site"]: one["service"] for one in look["workers"] if "service" in one}
    service_states = {name: "lost" if one.get("is_lost") else one["state"] for name, one in services.items()}
    return [
        msgspec.structs.replace(site, state=SERVICE_STATE_LABELS[answer])
        if (answer := service_states.get(site.name, "")) in SERVICE_STATE_LABELS
        and (site.state == "missing" or (site.state == "gone" and answer != "running"))
        else site
        for site in found
    ]


def current_sites(look: Mapping[str, Any]) -> list[SiteRecord]:
    return with_service_states(sites_of(look), look)


def _site_record(
    settings: Experiment, worker: int, name: str, status: NodeStatus, origin: Provenance | None
) -> SiteRecord:
    report = _report(settings, status)
    step = remote.newest_step(status)

    if status.why or status.lease is not None:
        state = remote.state_of(settings, status, step)
    elif status.mark and origin is not None:
        model = origin.models.get(provenance.RESULT)
        state = "finished"
        step = model.step if model else remote.steps_of(settings, [status])
        report = None if report and report.has_failed else report
    elif report and report.has_failed and report.step >= step:
        state = "failed"
        step = report.step
    else:
        step = max(step, report.step if report else 0)
        state = remote.state_of(settings, status, step)
    history = _newer(report.history if report else None, convert_or_none(status.news.get("history"), History))
    by_class = _newer(report.by_class if report else None, convert_or_none(status.news.get("by_class"), ByClass))
    return SiteRecord(worker, name, state, step, report, origin, history, by_class)


def _site_entry(site: SiteRecord, status: NodeStatus) -> dict[str, Any]:
    if site.state == polled.OTHER_SETTINGS:
        status = dataclasses.replace(status, news={})
    entry = remote.worker_entry(site.worker, status, site.state, site.step)

    if site.report is not None:
        # An evaluation after the last lease renewal is only in the report.
        reported = remote.metrics_of(site.worker, site.report.metrics)
        if status.lease is None:
            entry["metrics"] = entry["metrics"] | reported
        else:
            entry["metrics"] = reported | entry["metrics"]

    fields: dict[str, object] = {"site": site.name, "report": site.report, "provenance": site.provenance}
    fields |= {"history": site.history, "by_class": site.by_class}
    entry.update(msgspec.to_builtins(fields))
    return entry


def _newer[Detail: (History, ByClass)](reported: Detail | None, live: Detail | None) -> Detail | None:
    """Pick the newer record. A report may predate a resume, but at the same step it is the more complete one."""
    return reported if live is None or (reported is not None and reported.step >= live.step) else live


def _report(settings: Experiment, status: NodeStatus) -> SiteReport | None:
    report = convert_or_none(status.report, SiteReport)
    return msgspec.structs.replace(report, verdict=None) if report and not settings.run.share_verdict else report
