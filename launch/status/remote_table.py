"""Formats a snapshot from `launch.status.remote` as a text table."""

from collections.abc import Mapping
from typing import Any

from degan.reports.labels import Labels
from degan.reports.text import byte_size, count, short
from degan.settings import Experiment
from degan.settings.schema.bus import Security
from degan.storage.runs.records import Records, WorkerRecord
from degan.utils.durations import duration
from launch.status import remote, table
from launch.status.progress import WorkerRow
from launch.status.table import STATE, VIOLATIONS, WORKER, Column, format_or_dash, format_table
from launch.status.watch import Summary


def as_text(look: Mapping[str, Any], settings: Experiment, width: int) -> str:
    """The table, and a line for each unreachable node."""
    workers = {one["worker"]: one for one in look["workers"]}
    errors = dict.fromkeys(one["why"] for one in workers.values() if one["why"])
    lines = [format_table(_rows(look, settings), _columns(workers), width), *errors]
    if remote.is_unreachable(look) and settings.seats and settings.security == Security():
        lines.append("in a study the organiser needs FILE.study beside the file, and a site must pass its run folder")
    return "\n".join(lines)


def summary(look: Mapping[str, Any], settings: Experiment) -> Summary:
    """The workers' states and steps, and why a node does not answer."""
    states = table.summary(_rows(look, settings)).states
    labels = Labels.of(settings)
    positions = tuple(
        f"{labels.short(one['worker'])} at {labels.step} {table.step_of(one['step'], look['steps'])}"
        for one in look["workers"]
        if one["state"] == "training"
    )
    return Summary(states, positions).join(Summary.of(*(one["why"] for one in look["workers"])))


def records_of(look: Mapping[str, Any], settings: Experiment) -> Records:
    workers = {one["worker"]: one for one in look["workers"]}
    records = Records({number: WorkerRecord(number) for number in workers}, evaluates_once=settings.evaluates_once)
    for number, one in workers.items():
        records.workers[number].add(one["stats"])
        for line in one["metrics"].values():
            records.add_metric(line)
    return records


def _rows(look: Mapping[str, Any], settings: Experiment) -> list[WorkerRow]:
    records = records_of(look, settings)
    states = {one["worker"]: one["state"] for one in look["workers"]}
    rows = [WorkerRow(records.workers[number], look["steps"], records, state) for number, state in states.items()]
    for row in rows:
        row.labels = Labels.of(settings)
    return rows


def _columns(workers: Mapping[int, Mapping[str, Any]]) -> tuple[Column, ...]:
    def memory(row: WorkerRow) -> str:
        used = workers[row.worker]["redis_bytes"]
        limit = workers[row.worker]["redis_limit_bytes"]
        return f"{byte_size(used)}{f' of {byte_size(limit)}' if limit else ''}" if used else "-"

    def rate(row: WorkerRow) -> str:
        step_s = row.record.newest("step_s")
        return format_or_dash(1 / step_s if step_s else None, short)

    return (
        WORKER,
        STATE,
        Column("step", lambda row: table.step_of(workers[row.worker]["step"], row.total)),
        Column("behind", lambda row: str(workers[row.worker]["behind"])),
        Column("steps/s", rate, unless="local_steps"),
        *table.time_columns(),
        Column("seen", lambda row: format_or_dash(workers[row.worker]["seen_s"], lambda ago: f"{duration(ago)} ago")),
        Column("sent", lambda row: format_or_dash(row.record.newest("sent_bytes"), byte_size), spare=1),
        Column("received", lambda row: format_or_dash(row.record.newest("received_bytes"), byte_size), spare=2),
        Column("dropped", lambda row: count(sum(row.record.dropped.values())), spare=4),
        VIOLATIONS,
        Column("Redis", memory, spare=3),
    )
