"""`degan status` for a study with submitted experiments: the queue, each site's answer, and the running experiments."""

from collections.abc import Iterator, Sequence
from typing import Any

from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import experiments
from degan.features.study.organiser.commands import ExperimentProgress, Overview
from degan.features.study.relay.relay_queue import describe_state
from degan.features.study.reports.comparison import number_ranges
from degan.features.study.status.study_run import StudyRun, run_of
from degan.reports.text import printable
from launch.status import remote
from launch.status.watch import Snapshot, Summary

# The states of a site that need more than one word.
STATE_LABELS = {"waiting": "waiting for approval", "unseen": "not seen"}


def status(file: str, numbers: Sequence[int], width: int) -> Snapshot:
    """Take a snapshot of the queue.

    If the relay does not answer, the JSON's `why` gives the reason.

    Args:
        numbers: the experiments to show, each with its sites' progress; empty shows all experiments, with progress only
            for the running ones.

    Raises:
        UsageError: there is no such experiment.
    """
    for number in numbers:
        organiser.submission(file, number)
    overview = organiser.overview(file)
    shown = [one for one in overview.experiments if not numbers or one.submission.number in numbers]
    texts = [as_text(overview._replace(experiments=shown))]
    entries = [to_dict(one) for one in shown]
    summary = _summary(overview._replace(experiments=shown))

    for progress, entry in zip(shown, entries, strict=True):
        if progress.submission.kind == TRAIN and not overview.why and (numbers or progress.state == "running"):
            settings = organiser.settings_of(file, progress.submission.number)
            snapshot = experiments.snapshot(file, progress, settings)
            entry |= {"steps": snapshot["steps"], "workers": snapshot["workers"]}
            described = StudyRun(file, settings).describe(snapshot, width)
            texts.append(f"experiment {progress.submission.label}:\n{described.text}")
            summary = summary.join(described.summary, f"experiment {progress.submission.label}, ")

    # Sites may also train the experiment in the study's file, with `degan join`.
    join_run = run_of(file)
    (join_snapshot,) = join_run.looks()
    is_joined = experiments.has_records(join_snapshot) and not numbers
    if is_joined:
        described = join_run.describe(join_snapshot, width)
        texts.append(f"by degan join:\n{described.text}")
        summary = summary.join(described.summary, "by degan join, ")
    is_training = is_joined and any(one["state"] not in remote.DISCONNECTED for one in join_snapshot["workers"])
    # Without the relay the states are the last known ones, so a watch continues.
    is_over = all(one.is_over for one in shown) and not is_training and not overview.why
    queue = {"experiments": entries, "online": sorted(overview.online), "why": overview.why}
    return Snapshot("\n\n".join(texts), join_snapshot | queue, summary, is_over)


def _summary(overview: Overview) -> Summary:
    """Who is online, and the state of each experiment and of each site in it, with the reasons."""
    if overview.why:
        return Summary.of(overview.why)
    lines = []
    for one in overview.experiments:
        name = f"experiment {one.submission.label}"
        lines += [f"{seat}: {'online' if seat in overview.online else 'offline'}" for seat in one.sites]
        lines.append(f"{name}: {one.state}" + (f": {one.detail}" if one.detail else ""))
        for seat, site in one.sites.items():
            if site.state != "unseen" and site.reason != "offline":
                lines.append(f"{name}, {seat}: {describe_state(site.state, site.reason)}")
            if site.contributors and seat not in site.contributors:
                lines.append(f"{name}, {seat} is not in the sums")
    return Summary.of(*map(printable, lines))


def to_dict(progress: ExperimentProgress) -> dict[str, Any]:
    submission = progress.submission
    return {
        "number": submission.number,
        "name": submission.name,
        "kind": submission.kind,
        "settings": [*submission.overrides, *submission.point],
        "state": progress.state,
        "detail": progress.detail,
        "waits": progress.waits,
        "sites": {seat: {"state": site.state, "reason": site.reason} for seat, site in progress.sites.items()},
    }


def as_text(overview: Overview) -> str:
    """Format the table, followed by its notes."""
    rows, notes = table_of(overview)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join([*("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows), *notes])


def table_of(overview: Overview) -> tuple[list[list[str]], list[str]]:
    """A header and a row per experiment, with a column per site; and notes on who is offline, and the reasons."""
    seats = list(dict.fromkeys(seat for one in overview.experiments for seat in one.submission.seats))
    rows = [["experiment", "state", *seats, "settings"]]
    for one in overview.experiments:
        answers = [STATE_LABELS.get(site.state, site.state) if (site := one.sites.get(seat)) else "-" for seat in seats]
        rows.append([str(one.submission.number), one.state, *map(printable, answers), _settings(one)])

    lines = []
    if overview.why:
        lines.append("the relay does not answer; these are the last known states")
    elif offline := [seat for seat in seats if seat not in overview.online]:
        lines.append(f"offline: {', '.join(offline)}")
    return rows, [*lines, *_reasons(overview.experiments)]


def _settings(progress: ExperimentProgress) -> str:
    submission = progress.submission
    kind = [submission.kind] if submission.kind != TRAIN else []
    code = [f"code {submission.code_digest[:16]}"] if submission.code else []
    return printable(", ".join([*kind, *submission.point, *submission.overrides, *code]))


def _reasons(shown: Sequence[ExperimentProgress]) -> Iterator[str]:
    """Each distinct reason once, with the experiments to which it applies. A site's reason is untrusted text."""
    numbers: dict[str, list[int]] = {}
    for progress in shown:
        reasons = [f"{progress.state}: {progress.detail}"] if progress.detail else []
        for seat, site in progress.sites.items():
            if site.reason and site.reason != "offline":
                reasons.append(f"{seat} {describe_state(site.state, site.reason)}")
            if site.contributors and seat not in site.contributors:
                reasons.append(f"{seat} is not in the sums")
        for reason in reasons:
            numbers.setdefault(printable(reason), []).append(progress.submission.number)
    for reason, affected in numbers.items():
        yield f"experiment{'s' if len(affected) > 1 else ''} {number_ranges(affected)}, {reason}"
