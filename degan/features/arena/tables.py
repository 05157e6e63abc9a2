"""A comparison as tables of text and as sentences, for the terminal and for every file."""

import math
import statistics
from collections.abc import Iterable, Sequence

from degan.features.arena import variants
from degan.features.arena.budget import AXES
from degan.features.arena.cells import MEASURES, Point
from degan.features.arena.claims import evaluate_claims, identical_baseline, setting_text
from degan.features.arena.standings import Standing, Standings, value_text
from degan.reports import text
from degan.settings.schema.base import kind_of

# The header, and then a line for each row of `visible_rows`.
Lines = list[list[str]]


def visible_rows(standings: Standings) -> list[Standing]:
    """The entries, and the controls that a claim or a remark names."""
    named = {claim.rival for claim in evaluate_claims(standings)} | {
        one.cell.label for _, one in _identical_pairs(standings)
    }
    return [row for row in standings.rows if not row.control_of or row.cell.label in named]


def score_table(standings: Standings) -> Lines:
    """The ranking metric, by each measure."""
    lines = [["algorithm", "rate", *(MEASURES[measure] for measure in standings.measures), "settings"]]
    for row in visible_rows(standings):
        spreads = [standings.spread(standings.costs(row, measure), measure) for measure in standings.measures]
        lines.append([row.cell.label, _rate_text(row), *spreads, settings_text(row)])
    return lines


def cost_table(standings: Standings) -> Lines:
    """The work of a whole run, and the work to reach the target."""
    target = value_text(standings.metric, standings.target)
    labels = [label for label, _ in AXES.values()]
    lines = [["algorithm", "trials", *labels, *(f"{label} to {target}" for label in labels)]]
    for row in visible_rows(standings):
        to_target = [standings.spread(standings.costs(row, axis), axis) for axis in AXES]
        lines.append([row.cell.label, str(row.trials), *_work_cells(row), *to_target])
    return lines


def other_metrics_table(standings: Standings) -> Lines:
    """The other metrics by the ranking measure, and the noted values, after the last step."""
    rows = visible_rows(standings)
    measure = standings.measure
    metrics = [name for name in metric_names(rows) if name != standings.metric]
    notes = note_names(rows)
    lines = [["algorithm", *map(text.word, metrics), *notes]]
    for row in rows:
        last_points = [result.points[-1] for result in row.results if not result.failure]
        values = [value_text(name, _median(end.score(measure, name) for end in last_points)) for name in metrics]
        noted = [_median(end.notes.get(name) for end in last_points) for name in notes]
        lines.append(
            [row.cell.label, *values, *(text.short(one) if math.isfinite(one) else text.DASH for one in noted)]
        )
    return lines


def summary_table(standings: Standings) -> Lines:
    """For a terminal: the medians, with the range of the ranking measure only, and the work."""
    head, *lines = score_table(standings)
    for line, row in zip(lines, visible_rows(standings), strict=True):
        for column, measure in enumerate(standings.measures, start=2):
            if measure != standings.measure:
                line[column] = standings.cost_text(statistics.median(standings.costs(row, measure)), measure)
        line[-1:-1] = _work_cells(row)
    head[2] = f"{text.word(standings.metric)}: {head[2]}"
    head[-1:-1] = [label for label, _ in AXES.values()]
    return [head, *lines]


def points_of(rows: Sequence[Standing]) -> list[Point]:
    """All points of all seeds."""
    return [point for row in rows for result in row.results for point in result.points]


def metric_names(rows: Sequence[Standing]) -> list[str]:
    """The names of all metrics, in the evaluator's order."""
    return list(dict.fromkeys(name for point in points_of(rows) for values in point.scores.values() for name in values))


def note_names(rows: Sequence[Standing]) -> list[str]:
    """The training losses, and the values of `Algorithm.note`."""
    return sorted({name for point in points_of(rows) for name in point.notes})


def settings_text(row: Standing) -> str:
    """The local steps, and the settings that were tuned or given."""
    keys = "local_steps", *row.shown, variants.KEEP_LOCAL
    return ", ".join(
        f"{key} {setting_text(value)}"
        for key, value in variants.algorithm_settings(row.cell.settings).items()
        if (key in keys or key.partition(".")[0] in keys) and value != []
    )


def caption(standings: Standings) -> str:
    """The task, the world, the budget and the measure."""
    cell = standings.rows[0].cell
    seeds = len(standings.rows[0].results)
    settings, conditions = cell.settings, cell.conditions
    parts = [
        f"{settings.workers:,} simulated workers on {settings.data.name}, split {kind_of(settings.data.split)}",
        f"{conditions.speed} batches a second, {conditions.bandwidth} Mbit/s, {conditions.delay} ms",
    ]
    if conditions.trace:
        parts.append(f"changed by a trace of {text.many(len(conditions.trace), 'row')}")
    if conditions.deaths:
        away = "for good" if conditions.away >= 1 else f"for {conditions.away:.0%} of the run"
        parts.append(f"{text.many(conditions.death_count(settings.workers), 'worker')} gone {away}")
    is_validated = any(point.valid for point in points_of(standings.rows))
    return (
        f"{'; '.join(parts)}. Budget of a worker: {cell.budget}. "
        f"{text.title(standings.metric)}, tuned and ranked by the {MEASURES[standings.measure]}. "
        + ("Tuning reads the validation data, and the results are of the test data. " if is_validated else "")
        + (f"Median and range of {seeds} seeds." if seeds > 1 else "One seed.")
    )


def sentences(standings: Standings) -> list[str]:
    """The claims, and the remarks on the tables."""
    return [f"{claim.outcome}: {claim.sentence} {claim.terms}" for claim in evaluate_claims(standings)] + remarks(
        standings
    )


def remarks(standings: Standings) -> list[str]:
    """Caveats that the tables do not show."""
    caveats = [
        f"Identical: {row.cell.label} has the same results as {one.cell.label}."
        for row, one in _identical_pairs(standings)
    ]
    rows = visible_rows(standings)
    for row in rows:
        seeds: dict[str, list[str]] = {}
        for seed, result in enumerate(row.results, start=row.cell.settings.seed):
            for remark in [*([f"has {result.failure}"] if result.failure else []), *result.remarks]:
                seeds.setdefault(remark, []).append(str(seed))
        for remark, affected in seeds.items():
            caveats.append(f"{row.cell.label} {remark} (seed {', '.join(affected)}).")
        if (work := row.work) and work.exceeds(row.cell.budget):
            caveats.append(f"{row.cell.label} exceeds the budget with {work.batches:,.0f} batches; raise --steps.")
        if row.untried:
            caveats.append(f"{row.cell.label} has not tried all values of {', '.join(row.untried)}; raise --trials.")
    if any(row.control_of for row in rows):
        caveats.append("A@B is a control: the baseline A with the rate and the settings of B.")
    if not any(row.trials for row in rows):
        caveats.append("Nothing is tuned; give several --rates, or --trials.")
    elif not any(point.valid for point in points_of(rows)):
        caveats.append(
            "The settings are tuned on the test data, so the results are optimistic; add --set data.validation=0.1."
        )
    if any(row.is_at_edge for row in rows):
        caveats.append("A rate with * is the lowest or the highest that was tried; --rates tries others.")
    return caveats


def _identical_pairs(standings: Standings) -> list[tuple[Standing, Standing]]:
    custom = [row for row in standings.rows if row.cell.settings.mode.is_own]
    return [(row, original) for row in custom if (original := identical_baseline(standings, row)) is not None]


def _rate_text(row: Standing) -> str:
    return f"{row.cell.rate:.3g}{'*' if row.is_at_edge else ''}"


def _work_cells(row: Standing) -> list[str]:
    work = row.work
    return [as_text(getattr(work, axis)) if work else "" for axis, (_, as_text) in AXES.items()]


def _median(values: Iterable[float | None]) -> float:
    return statistics.median([one for one in values if one is not None and math.isfinite(one)] or [math.nan])
