"""The comparison as one HTML page: the latest samples and the curves for each dataset, then tables of all runs.

Runs on different data never share an axis. With many runs only the best are drawn; the tables list all.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from degan.features.attack.compare_attacks import attacked, attacks_figure, attacks_table
from degan.features.study.reports.page import stacked_table
from degan.reports import svg, text
from degan.reports.blocks import Block, CaptionedImage, Cell, Figure, Grid, Heading, Lead, Legend, Row, Table
from degan.reports.figures import needs_log_scale
from degan.reports.page import render_page, write_page
from degan.reports.pages import compare_data, cross_validation
from degan.reports.pages.compare_data import ComparedRun, Group, best_first, by_data
from degan.reports.pages.compare_tables import better_run, groups_table, runs_table, settings_table
from degan.reports.sections.samples import has_private_reals
from degan.reports.text import byte_size, count, finite, many, metric_label, short, word
from degan.storage.runs import facts, images, metrics
from degan.storage.runs.facts import EvaluationPoint
from degan.storage.runs.folder import REALS
from degan.storage.runs.images import RunImage
from degan.storage.runs.symptoms import has_copies

# For each dataset: the maximum number of curves (one per line style), and of sample grids.
MAX_CURVES, MAX_IMAGES = svg.COLOURS * svg.DASHES, 11
# Keeps the page small enough to share.
MAX_IMAGE_BYTES = 6_000_000
# Use a log axis above this ratio of largest to smallest byte count; otherwise small runs would bunch at the edge.
LOG_SCALE_RATIO = 20


@dataclass(frozen=True)
class Axis:
    """An x axis: its name in the title, a point's position, the tick format and the label."""

    over: str
    x_of: Callable[[EvaluationPoint], float | None]
    text: Callable[[float], str]
    label: str
    log: bool = False


def write_comparison(runs: Sequence[Path], page: Path) -> None:
    """Write the page that compares run folders. Raises UsageError for fewer than two, or a failed write."""
    entries = compare_data.read(runs)
    write_page(page, compare_page(entries, compare_data.groups(entries)))


def compare_page(entries: Sequence[ComparedRun], groups: Sequence[Group], list_url: str = "") -> str:
    sets = by_data(entries)
    blocks: list[Block] = [
        (
            f"{entry.label} has the records of {entry.run.seen} of {entry.run.size} workers: its metrics, bytes "
            "and images cover only these. `degan collect` joins the folders of all hosts."
        )
        for entry in entries
        if entry.run.absent
    ]
    for names, result in compare_data.cross_validations(entries):
        blocks.append(stacked_table(cross_validation.table(result), f"Cross-validation of {'; '.join(names)}"))
    data = compare_data.data_comparison(entries)
    if data.differences:
        blocks.append("These runs use different data, so their metrics are not comparable.")
    blocks.append(" ".join(data.sentences()) or None)

    styles: dict[str, int] = {}
    for number, (name, runs) in enumerate(sets.items()):
        best = best_first(runs)
        drawn = runs if len(runs) <= MAX_CURVES else best[:MAX_CURVES]
        styles |= _styles(groups, drawn)
        blocks += [
            Heading(f"On {name}"),
            Lead(sentence) if (sentence := better_run(runs)) else None,
            *_samples(best, f"set-{number}", MAX_IMAGE_BYTES // len(sets)),
            f"The curves show the {len(drawn)} best of {many(len(runs), 'run')}." if len(drawn) < len(runs) else None,
            *_curves(drawn, styles),
            *_attacks(groups, runs, styles),
        ]
    blocks += [*_runs(entries, styles), *_groups(groups), *_settings(entries)]
    subtitle = f"{many(len(entries), 'run')}, {many(len(groups), 'setting')}"
    return render_page("Runs compared", subtitle, "degan compare", blocks, list_url)


def _styles(groups: Sequence[Group], drawn: Sequence[ComparedRun]) -> dict[str, int]:
    """The line style of each drawn run, by its label: repeats of a configuration differ only in their dashes."""
    labels = {entry.label for entry in drawn}
    repeats = [[entry.label for entry in group.entries if entry.label in labels] for group in groups]
    styles = {}
    for index, group_labels in enumerate(filter(None, repeats)):
        for repeat, label in enumerate(group_labels):
            dashes = (index // svg.COLOURS + repeat) % svg.DASHES
            styles[label] = index % svg.COLOURS + svg.COLOURS * dashes
    return styles


def _samples(ranked: Sequence[ComparedRun], anchor: str, budget_bytes: int) -> Iterator[Block]:
    """Real samples, and the newest samples of as many of the best runs as fit."""
    shown = [entry for entry in ranked if not (has_private_reals(entry.run) and has_copies(entry.run))]
    paths = [(entry, path) for entry in shown if (path := images.newest_samples(entry.run.folder))]
    fitting: list[CaptionedImage] = []
    for entry, path in paths[:MAX_IMAGES]:
        image = RunImage(path.stem, images.read_png(path))
        if 0 < len(image.data) <= budget_bytes:
            budget_bytes -= len(image.data)
            step = "" if image.step is None else f"step {count(image.step)}"
            value = _value_beside(entry, image.step)
            fitting.append(
                CaptionedImage(image, f"{anchor}-{len(fitting)}", entry.label, text.join_dotted(step, value))
            )
    if fitting:
        public = [entry.run.folder for entry, _ in paths if not has_private_reals(entry.run)]
        reals = next(filter(None, (images.read_png(folder / REALS) for folder in public)), b"")
        reals_image = CaptionedImage(RunImage("reals", reals), f"{anchor}-reals", "Real samples")
        yield Grid([reals_image if 0 < len(reals) <= budget_bytes else None, *fitting], "pictures")
    if len(fitting) < len(paths):
        yield f"These are the samples of the {len(fitting)} best of {len(paths)} runs; each run's report has its own."


def _value_beside(entry: ComparedRun, step: int | None) -> str:
    """The run's metric at a step, or else its last value with the step of that."""
    if not entry.metric or not entry.points:
        return ""
    point = next((point for point in entry.points if point.step == step), entry.points[-1])
    return f"{word(entry.metric)} {finite(point.value)} {text.at_step(point.step, step)}".strip()


def _curves(entries: Sequence[ComparedRun], styles: Mapping[str, int]) -> Iterator[Block]:
    names = metrics.displayed_names({name for entry in entries for name in entry.curves})
    if not names:
        yield "No run has measured a distance or an accuracy yet."
        return
    for name in names:
        yield from _metric_charts(name, [entry for entry in entries if name in entry.curves], styles)
    yield (
        "Each curve shows one run's worst worker, and the legend its newest value. Bytes and images are the "
        "whole run's running totals; time is training time."
    )
    if len({entry.metric for entry in entries if entry.metric}) > 1:
        yield "Values of different metrics, sample counts or networks are not comparable."


def _metric_charts(name: str, entries: Sequence[ComparedRun], styles: Mapping[str, int]) -> Iterator[Block]:
    """Chart one metric over steps, bytes, time and images, and add remarks."""
    yield Heading(metric_label(name), level=3)
    values = [point.value for entry in entries for point in entry.curves[name]]
    finite_values = list(filter(math.isfinite, values))
    if not finite_values:
        yield "No finite value."
        return
    floors = [floor for entry in entries if (floor := facts.floor(entry.run, name)) is not None]
    floor = min(floors, default=None)
    log = metrics.is_distance(name) and needs_log_scale(finite_values, floor)

    figures = []
    for axis in _axes(entries, name):
        series = [(styles[entry.label], entry.label, _line(entry.curves[name], axis)) for entry in entries]
        if len({x for _, _, points in series for x, _ in points}) < 2:
            # The legend has the numbers.
            continue
        chart = svg.chart(
            series,
            x_label=f"{axis.label}{', log scale' if axis.log else ''}",
            x_text=axis.text,
            y_text=short,
            floor=floor,
            log=log,
            log_x=axis.log,
            describe=f"{metric_label(name)} over {axis.over}, one curve per run",
        )
        heading = f"{text.title(name)} over {axis.over}{', log scale' if log else ''}"
        aside = _no_traffic_note(entries, name, axis.log) if axis.over == "bytes" else ""
        figures.append(Figure(heading, chart, floor="" if floor is None else short(floor), aside=aside))
    yield Legend([(styles[entry.label], entry.label, finite(entry.curves[name][-1].value)) for entry in entries])
    yield Grid(figures, "wide")

    kind = metrics.kind_of(name)
    remarks = [f"{kind.better.capitalize()}, and further to the left, is better."] if kind.has_direction else []
    if len(finite_values) < len(values):
        remarks.append(f"{many(len(values) - len(finite_values), 'value')} not finite: the curve has a gap.")
    doubts = [
        f"{entry.label}: {word(name)} {doubt}"
        for entry in entries
        if (doubt := facts.small_test_caveat(entry.run, name))
    ]
    if doubts:
        remarks.append(doubts[0] + (f"; likewise in {many(len(doubts) - 1, 'other run')}." if doubts[1:] else "."))
    if floors and max(floors) > 1.01 * min(floors):
        remarks.append(f"The floors are from {short(min(floors))} to {short(max(floors))}; the lowest is drawn.")
    yield " ".join([*remarks, kind.caution]).strip()


def _line(points: Sequence[EvaluationPoint], axis: Axis) -> list[svg.Point]:
    placed = [(x, point.value) for point in points if (x := axis.x_of(point)) is not None]
    return [(x, value if math.isfinite(value) else None) for x, value in placed]


def _axes(entries: Sequence[ComparedRun], name: str) -> list[Axis]:
    unit, divisor = text.time_unit(max(point.seconds or 0.0 for entry in entries for point in entry.curves[name]))
    sent = [size for entry in entries if (size := entry.curves[name][-1].sent_bytes)]
    log = bool(sent) and max(sent) > LOG_SCALE_RATIO * min(sent)
    rounds = [facts.has_rounds(entry.run) for entry in entries]
    over = "rounds" if all(rounds) else "steps and rounds" if any(rounds) else "steps"

    return [
        Axis(over, lambda point: point.step, text.format_step, "round" if all(rounds) else "step"),
        Axis("bytes", lambda point: point.sent_bytes, byte_size, "sent by all workers so far", log),
        Axis("time", lambda point: point.seconds and point.seconds / divisor, short, f"training time ({unit})"),
        Axis("images", lambda point: point.images, count, "images that all workers have trained on so far"),
    ]


def _no_traffic_note(entries: Sequence[ComparedRun], name: str, log_x: bool) -> str:
    """A note that names the runs which sent nothing, and so have no curve in the chart over bytes."""
    silent = [entry.label for entry in entries if not any(point.sent_bytes for point in entry.curves[name])]
    where = "not in this chart" if log_x else "at the left edge"
    return f"Nothing was sent, so {where}: {', '.join(silent)}." if silent else ""


def _attacks(groups: Sequence[Group], entries: Sequence[ComparedRun], styles: Mapping[str, int]) -> Iterator[Block]:
    labels = {entry.label for entry in entries}
    rows = [row for row in attacked(groups) if row.run in labels]
    if not rows:
        return
    yield Heading("Utility against attack", level=3)
    yield (
        "The newest value of each run that was attacked, and how well the attack tells training from "
        "held-out samples. An AUC of 0.5 is chance level. Senders found: how often an anonymous vector is "
        "traced to its sender by the data that it fits best."
    )
    head, cells = attacks_table(rows)
    yield Table(head, cells, css="dense")
    yield Grid([attacks_figure([row for row in rows if row.run in styles], styles)], "wide")


def _runs(entries: Sequence[ComparedRun], styles: Mapping[str, int]) -> Iterator[Block]:
    head, cells = runs_table(entries)
    rows: list[Row] = [[Cell(label, line=styles.get(label)), *rest] for label, *rest in cells]
    yield Heading("Runs")
    yield Table(head, rows, css="dense stacked")
    yield (
        "Metrics are the worst worker's. Bytes are totals over all workers, beside the mode's prediction if "
        "it has one. A floor is the value that real samples score."
    )


def _groups(groups: Sequence[Group]) -> Iterator[Block]:
    if not any(len(group.entries) > 1 for group in groups):
        return
    head, rows = groups_table(groups)
    yield Heading("Results across seeds")
    yield Table(head, rows, css="dense stacked")
    yield (
        "Median and range of runs that differ only in seed, name and hosts. Runs that are unfinished, or "
        "lack some workers' records, are excluded if their row has complete ones."
    )


def _settings(entries: Sequence[ComparedRun]) -> Iterator[Block]:
    (head, rows), exclusive = settings_table(entries)
    yield Heading("Settings that differ")
    if not rows:
        unread = [entry.label for entry in entries if not entry.settings]
        yield f"The settings of {text.joined(unread)} cannot be read." if unread else "Only the seeds and the names."
    elif len(entries) > len(rows):
        # Transpose, so that the table is long rather than wide.
        transposed = list(zip(["run", *head[1:]], *rows, strict=True))
        yield Table(transposed[0], transposed[1:], css="dense stacked")
    else:
        yield Table(head, rows, css="dense stacked")
    for mode, settings in exclusive.items():
        yield f"Only {mode} has: {', '.join(f'{key} {value}' for key, value in settings)}."
