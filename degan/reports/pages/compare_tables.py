"""The tables of a comparison, as cells, as Markdown and as JSON."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict

from degan.errors import without_passwords
from degan.features.attack.compare_attacks import attacked, attacks_table
from degan.reports.pages import cross_validation
from degan.reports.pages.compare_data import (
    ComparedRun,
    Group,
    best_first,
    by_data,
    cross_validations,
    data_comparison,
    differences,
    groups,
    private_differences,
    why_incomparable,
)
from degan.reports.text import DASH, byte_size, count, finite, many, or_dash, seconds, short, word
from degan.settings.dotted import MISSING
from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import facts, likeness, losses, metrics, state
from degan.storage.runs.facts import EvaluationPoint

TextTable = tuple[list[str], list[list[str]]]  # titles, rows of cells
# The values summarised for each group, each with its format in the table. Totals over only some workers are omitted.
SPREADS: dict[str, tuple[Callable[[ComparedRun], float | None], Callable[[float], str]]] = {
    "last": (lambda entry: entry.last, finite),
    "coverage": (lambda entry: facts.lowest_coverage(entry.run), short),
    "sent_bytes": (lambda entry: None if entry.run.absent else facts.total(entry.run, "sent_bytes"), byte_size),
    "images_per_s": (lambda entry: None if entry.run.absent else facts.images_per_s(entry.run), short),
}


def _steps(entry: ComparedRun) -> str:
    steps = facts.steps(entry.run)
    if steps is None or facts.has_reached_end(entry.run):
        return or_dash(steps, count)
    now = state.run_state(entry.run)
    return f"{now.step:,} of {now.steps:,}" if now.steps else count(now.step)


def _measured_at(entry: ComparedRun) -> str:
    """The step of the last value, if the run has trained further."""
    if not entry.points or entry.points[-1].step >= (facts.steps(entry.run) or 0):
        return DASH
    return count(entry.points[-1].step)


def _state(entry: ComparedRun) -> str:
    name = state.run_state(entry.run).name
    return DASH if name == "finished" else name


def _dead(entry: ComparedRun) -> int:
    return sum(not one.has_left for one in losses.lost_workers(entry.run))


def _coverage(entry: ComparedRun) -> str:
    lowest = facts.lowest_coverage(entry.run)
    classes = facts.newest_value(entry.run, metrics.CLASSES)
    suffix = f" of {short(classes)}" if classes is not None and lowest is not None else ""
    return or_dash(lowest) + suffix


def _total_formatter(
    value_of: Callable[[ComparedRun], float | None], text: Callable[[float], str]
) -> Callable[[ComparedRun], str]:
    """Format a total. If the folder lacks some workers' records, say how many it covers: `1 MB (1 of 2)`."""

    def show(entry: ComparedRun) -> str:
        value = value_of(entry)
        run = entry.run
        return or_dash(value, text) + (f" ({run.seen} of {run.size})" if run.absent and value is not None else "")

    return show


def _faults(entry: ComparedRun) -> str:
    dead = _dead(entry)
    left = sum(one.has_left for one in losses.lost_workers(entry.run))
    restarts = facts.restarts(entry.run)
    dropped = _dropped(entry)
    parts = [f"{dead} died"] if dead else []
    parts += [f"{left} left"] if left else []
    parts += [many(restarts, "restart")] if restarts else []
    parts += [f"{dropped:,} dropped"] if dropped else []
    return ", ".join(parts) or "none"


def _dropped(entry: ComparedRun) -> int:
    return sum(facts.dropped(worker) for worker in entry.run.workers.values())


def _remark(entry: ComparedRun) -> str:
    """The remark about the row's metric: a distance from few test samples means little."""
    doubt = facts.small_test_caveat(entry.run, entry.metric or "")
    return f"{word(entry.metric or '')} {doubt}" if doubt else DASH


def _real_data_baseline(entry: ComparedRun) -> str:
    """The utility's real-data baseline, as a range over the workers."""
    return " to ".join(dict.fromkeys(map(short, facts.last_value_range(entry.run, metrics.ON_REAL_DATA.key)))) or DASH


def _metric_columns(kind: metrics.MetricKind) -> list[tuple[str, Callable[[ComparedRun], str]]]:
    def column(title: str, value_of: Callable[[ComparedRun], float | None]) -> tuple[str, Callable[[ComparedRun], str]]:
        return title, lambda entry: or_dash(
            value_of(entry) if metrics.kind_of(entry.metric or "") == kind else None, finite
        )

    name = kind.word
    return [
        column(f"{name} first", lambda entry: entry.first),
        column(f"{name} last", lambda entry: entry.last),
        column(f"{name} best", lambda entry: entry.best),
    ]


def _likeness_column(index: int, kind: metrics.MetricKind) -> tuple[str, Callable[[ComparedRun], str]]:
    """The column of a DINOv2 metric, with its value for real images."""

    def show(entry: ComparedRun) -> str:
        if (figures := likeness.of_run(entry.run)) is None or figures[index] is None:
            return DASH
        _, value, *reals = next(row for row in figures.rows if row[0] == figures._fields[index])
        return f"{value} ({likeness.references(*reals)})"

    return f"{kind.word} (real)", show


# The title of a column, and a function that returns its text for a row; a column without any value is left out.
COLUMNS: tuple[tuple[str, Callable[[ComparedRun], str]], ...] = (
    ("run", lambda entry: entry.label),
    ("mode", lambda entry: entry.run.mode or DASH),
    ("data", lambda entry: entry.data),
    ("split", lambda entry: entry.split or DASH),
    ("seed", lambda entry: DASH if entry.run.seed in (None, "") else str(entry.run.seed)),
    ("workers", lambda entry: f"{entry.run.seen} of {entry.run.size}" if entry.run.absent else str(entry.run.size)),
    ("state", _state),
    ("steps", _steps),
    *(_likeness_column(index, kind) for index, kind in enumerate(metrics.LIKENESS)),
    *(column for kind in metrics.RANKING_KINDS for column in _metric_columns(kind)),
    ("last measured at", _measured_at),
    (metrics.ON_REAL_DATA.word, _real_data_baseline),
    ("floor", lambda entry: or_dash(entry.floor, finite)),
    ("coverage", _coverage),
    ("sent by all", _total_formatter(lambda entry: facts.total(entry.run, "sent_bytes"), byte_size)),
    ("predicted", _total_formatter(lambda entry: facts.predicted_bytes(entry.run), byte_size)),
    ("images/s", _total_formatter(lambda entry: facts.images_per_s(entry.run), short)),
    ("time", lambda entry: or_dash(facts.seconds(entry.run), seconds)),
    ("void rounds", lambda entry: or_dash(facts.void_rounds(entry.run), count)),
    ("late", lambda entry: or_dash(facts.total(entry.run, "late"), count)),
    ("deaths, drops", _faults),
    ("remark", _remark),
)


def runs_table(entries: Sequence[ComparedRun]) -> TextTable:
    """One row for each run; the dataset column is shown only if the datasets differ."""
    custom = {
        metrics.kind_of(entry.metric): None for entry in entries if entry.metric and metrics.is_custom(entry.metric)
    }
    insert_at = [title for title, _ in COLUMNS].index("steps") + 1
    columns = [
        *COLUMNS[:insert_at],
        *(column for kind in custom for column in _metric_columns(kind)),
        *COLUMNS[insert_at:],
    ]
    cells: dict[str, list[str]] = {}
    for title, show in columns:
        # A user's metric may have the name of a built-in one.
        before = cells.get(title, [DASH] * len(entries))
        cells[title] = [show(entry) if cell == DASH else cell for entry, cell in zip(entries, before, strict=True)]
    if len(by_data(entries)) == 1:
        del cells["data"]
    data = data_comparison(entries)
    cells["data, sites"] = [data.cell(position) or DASH for position in range(len(entries))]
    shown = [title for title, column in cells.items() if any(cell != DASH for cell in column)]
    return shown, [list(row) for row in zip(*(cells[title] for title in shown), strict=True)]


def groups_table(groups: Sequence[Group]) -> TextTable:
    """One row for each configuration: the median and the range over its seeds."""
    metric_names = {word(entry.metric): None for group in groups for entry in group.entries if entry.metric}
    titles = ["setting", "runs", f"{' or '.join(metric_names) or 'metric'} last", "coverage", "sent by all", "images/s"]
    rows = []
    for group in groups:
        counted = len(group.counted)
        total = len(group.entries)
        runs = str(total) if counted == total else f"{counted} of {total}"
        spreads = [_format_spread(group.spread(value_of), text) for value_of, text in SPREADS.values()]
        rows.append([group.label, runs, *spreads])
    return titles, rows


def _format_spread(spread: tuple[float, float, float] | None, text: Callable[[float], str]) -> str:
    if spread is None:
        return DASH
    middle, low, high = map(text, spread)
    return middle if low == high else f"{middle} ({low} to {high})"


def settings_table(entries: Sequence[ComparedRun]) -> tuple[TextTable, dict[str, list[tuple[str, str]]]]:
    """Return the table of differing settings (one column per run), and each mode's exclusive settings.

    A setting that only one mode has, with the same value in all of that mode's runs, does not count as a difference.
    It is listed under the mode's name instead.
    """
    rows = []
    exclusive: dict[str, list[tuple[str, str]]] = {}
    for key in [*differences(entries), *private_differences(entries)]:
        values = [entry.shown_setting(key) for entry in entries]
        if key == "run.steps":
            values = [None if value == UNLIMITED_STEPS else value for value in values]
        cells = [_format_setting(value) for value in values]
        owners = {
            (one.run.mode, cell)
            for one, cell, value in zip(entries, cells, values, strict=True)
            if value is not MISSING
        }
        if key.startswith("mode.") and len(owners) == 1 and len({entry.run.mode for entry in entries}) > 1:
            mode, cell = owners.pop()
            exclusive.setdefault(mode, []).append((key.removeprefix("mode."), cell))
        else:
            rows.append([key, *cells])
    return (["setting", *(entry.label for entry in entries)], rows), exclusive


def _format_setting(value: object) -> str:
    if value is MISSING:
        return DASH
    return without_passwords(value if isinstance(value, str) else json.dumps(value, default=str))


def better_run(entries: Sequence[ComparedRun]) -> str:
    """Name the best of runs on one dataset by its last value, or say why there is none; "" without two values."""
    if why := why_incomparable(entries):
        return why
    ranked = [entry for entry in best_first(entries) if entry.points]
    ranked = [entry for entry in ranked if entry.metric == ranked[0].metric]
    if len(ranked) < 2 or data_comparison(ranked).differences:
        return ""

    def value(entry: ComparedRun) -> str:
        return f"{finite(entry.points[-1].value)} at {entry.run.unit} {count(entry.points[-1].step)}"

    first, second = ranked[:2]
    metric = word(first.metric or "")
    if not math.isfinite(first.points[-1].value):
        return f"No run has a finite {metric}."
    if finite(first.points[-1].value) == finite(second.points[-1].value):
        return f"{first.label} and {second.label} are equal in their last {metric}: {value(first)}, {value(second)}."
    rank = "better" if len(ranked) == 2 else "best"
    sentence = f"{first.label} has the {rank} last {metric}: {value(first)}; {second.label} has {value(second)}."
    repeats = groups([first, second])
    if len(repeats) == 1:
        return f"{sentence} They repeat one setting."
    if len(groups(ranked)) == len(ranked):
        return f"{sentence} With one seed each, a small difference may be chance."
    return sentence


def as_markdown(entries: Sequence[ComparedRun], groups: Sequence[Group]) -> str:
    """Format the tables as Markdown: the groups, the runs, and any attack and cross-validation results."""
    tables = [groups_table(groups), runs_table(entries)]
    if attacked_runs := attacked(groups):
        tables.append(attacks_table(attacked_runs))
    folds = [
        f"Cross-validation of {_plain('; '.join(names))}:\n\n{cross_validation.table(result).markdown().rstrip()}"
        for names, result in cross_validations(entries)
    ]
    reasons = filter(None, map(why_incomparable, by_data(entries).values()))
    notes = _plain(" ".join([*reasons, *data_comparison(entries).sentences()]))
    return "\n\n".join([*(_markdown(*table) for table in tables), *filter(None, [notes]), *folds])


def _markdown(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [titles, ["---"] * len(titles), *rows]
    return "\n".join("| " + " | ".join(_plain(cell) for cell in line) + " |" for line in lines)


def _plain(cell: str) -> str:
    """Escape the characters that would end a cell or be read as HTML."""
    cell = " ".join(cell.split()).replace("\\", "\\\\").replace("|", "\\|")
    return cell.replace("&", "&amp;").replace("<", "&lt;")


def as_json(entries: Sequence[ComparedRun], groups: Sequence[Group]) -> str:
    """The whole comparison with its curves; null means an unknown value, or one that is not finite."""
    comparison: dict[str, object] = {
        "runs": [_run_to_dict(entry) for entry in entries],
        "groups": [_group_to_dict(group) for group in groups],
        "attacks": [_non_finite_to_none(asdict(row)) for row in attacked(groups)],
        "settings": differences(entries),
    }
    if (data := data_comparison(entries)).sentences():
        comparison["data"] = data.to_dict()
    if folds := cross_validations(entries):
        comparison["cross_validations"] = [{"runs": names, **cross_validation.to_dict(one)} for names, one in folds]
    return json.dumps(comparison, indent=1, default=str)


def _group_to_dict(group: Group) -> dict[str, object]:
    row: dict[str, object] = {
        "setting": group.label,
        "runs": [entry.label for entry in group.entries],
        "counted": [entry.label for entry in group.counted],
    }
    for what, (value_of, _) in SPREADS.items():
        median, low, high = group.spread(value_of) or (None, None, None)
        row[what] = _non_finite_to_none({"median": median, "low": low, "high": high})
    return row


def _run_to_dict(entry: ComparedRun) -> dict[str, object]:
    run = entry.run
    family = metrics.plain(metrics.parse(entry.metric or "fid").family)
    row = {
        "run": entry.label,
        "folder": str(run.folder),
        "mode": run.mode,
        "split": entry.split,
        "seed": run.seed,
        "workers": run.size,
        "seen": run.seen,
        "steps": facts.steps(run),
        "is_whole": facts.has_reached_end(run),
        "metric": entry.metric and metrics.plain(entry.metric),
        f"{family}_first": entry.first,
        f"{family}_last": entry.last,
        f"{family}_best": entry.best,
        f"{family}_floor": entry.floor,
        "coverage": facts.lowest_coverage(run),
        "classes": facts.newest_value(run, metrics.CLASSES),
        "sent_bytes": facts.total(run, "sent_bytes"),
        "predicted_sent_bytes": facts.predicted_bytes(run),
        "images": facts.total(run, "images"),
        "images_per_s": facts.images_per_s(run),
        "seconds": facts.seconds(run),
        "void_rounds": facts.void_rounds(run),
        "late": facts.total(run, "late"),
        "state": state.run_state(run).name,
        "dead": _dead(entry),
        "restarts": facts.restarts(run),
        "dropped": _dropped(entry),
        "curves": {
            metrics.plain(name): [_point_to_dict(name, point) for point in points]
            for name, points in entry.curves.items()
        },
    }
    return _non_finite_to_none(row)


def _point_to_dict(name: str, point: EvaluationPoint) -> dict[str, object]:
    row = {"step": point.step, "seconds": point.seconds, "sent_bytes": point.sent_bytes}
    key = "value" if metrics.is_custom(name) else metrics.parse(name).family
    return _non_finite_to_none({**row, "images": point.images, key: point.value})


def _non_finite_to_none(row: Mapping[str, object]) -> dict[str, object]:
    """Replace non-finite floats with None, because JSON cannot represent them."""
    return {key: None if isinstance(value, float) and not math.isfinite(value) else value for key, value in row.items()}
