"""`degan status` for a study with submitted experiments: the queue, each site's answer, and the running experiments."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from degan.reports.study.comparison import number_ranges
from degan.reports.study_table import printable
from launch.status import remote, remote_table
from launch.study import experiments, organiser
from launch.study.kinds import TRAIN
from launch.study.organiser import ExperimentProgress, Overview

# The states of a site that need more than one word.
WORDS = {"waiting": "waiting for approval", "unseen": "not seen"}


def status(file: str, numbers: Sequence[int], width: int) -> tuple[str, dict[str, Any], bool]:
    """Return the status as text and as JSON, and whether everything has ended.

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
    listed = [as_plain(one) for one in shown]

    for progress, plain in zip(shown, listed, strict=True):
        if progress.submission.kind == TRAIN and not overview.why and (numbers or progress.state == "running"):
            settings = organiser.settings_of(file, progress.submission.number)
            look = experiments.snapshot(file, progress, settings)
            plain |= {"steps": look["steps"], "workers": look["workers"]}
            texts.append(f"experiment {progress.submission.label}:\n{remote_table.as_text(look, settings, width)}")

    # Sites may also train the experiment in the study's file, with `degan join`.
    (joined,) = remote.looks(file)
    is_joined = experiments.has_records(joined) and not numbers
    if is_joined:
        texts.append(f"by degan join:\n{remote_table.as_text(joined, remote.settings_of(file), width)}")
    is_training = is_joined and any(one["state"] not in remote.AWAY for one in joined["workers"])
    is_over = all(one.is_over for one in shown) and not is_training
    queue = {"experiments": listed, "online": sorted(overview.online), "why": overview.why}
    return "\n\n".join(texts), joined | queue, is_over


def as_plain(progress: ExperimentProgress) -> dict[str, Any]:
    one = progress.submission
    return {
        "number": one.number,
        "name": one.name,
        "kind": one.kind,
        "settings": [*one.overrides, *one.point],
        "state": progress.state,
        "detail": progress.detail,
        "sites": {seat: {"state": site.state, "reason": site.reason} for seat, site in progress.sites.items()},
    }


def as_text(overview: Overview) -> str:
    """Format the table, followed by its notes."""
    rows, notes = table_of(overview)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join([*("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows), *notes])


def table_of(overview: Overview) -> tuple[list[list[str]], list[str]]:
    """A header and a row per experiment, with a column per site; and notes on who is offline, and the reasons."""
    seats = list(dict.fromkeys(seat for one in overview.experiments for seat in one.submission.seats))
    rows = [["experiment", "state", *seats, "settings"]]
    for one in overview.experiments:
        answers = [WORDS.get(site.state, site.state) if (site := one.sites.get(seat)) else "-" for seat in seats]
        rows.append([str(one.submission.number), one.state, *map(printable, answers), _settings(one)])

    lines = []
    if overview.why:
        lines.append("the relay does not answer; these are the last known states")
    elif offline := [seat for seat in seats if seat not in overview.online]:
        lines.append(f"offline: {', '.join(offline)}")
    return rows, [*lines, *_reasons(overview.experiments)]


def _settings(progress: ExperimentProgress) -> str:
    one = progress.submission
    kind = [one.kind] * (one.kind != TRAIN)
    code = [f"code {one.code_digest[:16]}"] * bool(one.code)
    return printable(", ".join([*kind, *one.point, *one.overrides, *code]))


def _reasons(shown: Sequence[ExperimentProgress]) -> Iterator[str]:
    """Each distinct reason once, with the experiments to which it applies. A site's reason is untrusted text."""
    numbers: dict[str, list[int]] = {}
    for one in shown:
        reasons = [f"{one.state}: {one.detail}"] * bool(one.detail)
        for seat, site in one.sites.items():
            if site.reason and site.reason != "offline":
                reasons.append(f"{seat} {site.state}: {site.reason}")
        for reason in reasons:
            numbers.setdefault(printable(reason), []).append(one.submission.number)
    for reason, found in numbers.items():
        yield f"experiment{'s' * (len(found) > 1)} {number_ranges(found)}, {reason}"
