"""The progress table of a run, a worker's line, and the summary at the end; `launch.status.display` shows them.

A column appears if its key is in the workers' records, so the table does not depend on the mode.
"""

import shutil
import sys
import textwrap
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace

from degan.reports.labels import Labels
from degan.reports.text import byte_size, count, percent, short
from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import facts, likeness, metrics, symptoms
from degan.storage.runs.facts import MetricSummary
from degan.storage.runs.records import TRAFFIC_COUNTERS
from degan.storage.runs.state import FAILURES
from launch.status.progress import ProgressBoard, WorkerRow
from launch.status.watch import Summary
from peers.timesheet import TRAINING

UNKNOWN = "-"
# A line width that fits every terminal.
WIDTH = 80
# The maximum length of a stage's text.
STAGE_WIDTH = 48
# A longer title takes two lines, so that it pushes no other column out.
TITLE_WIDTH = 10


@dataclass(frozen=True)
class Column:
    """A table column: its title, and a function that formats its cell for a row.

    Args:
        needs: the column is shown if a worker's newest record has this key, or it names the run's primary metric;
            "" for always.
        unless: the column is shown only if no worker's newest record has this key, and it does not describe the run.
        right: whether the text is aligned to the right.
        spare: the drop priority: a narrow terminal drops the highest first; 0 is always shown.
        width: its minimum width in characters.
    """

    title: str
    show: Callable[[WorkerRow], str]
    needs: str = ""
    unless: str = ""
    right: bool = True
    spare: int = 0
    width: int = 0

    @property
    def heading(self) -> list[str]:
        return textwrap.wrap(self.title, TITLE_WIDTH, break_long_words=False)


def format_or_dash(value: float | None, text: Callable[[float], str]) -> str:
    """`text(value)`, or an ASCII dash for None."""
    return UNKNOWN if value is None else text(value)


def step_of(step: int, total: int) -> str:
    """`20/60`, or `20` while the length of the run is unknown."""
    return str(step) if total == UNLIMITED_STEPS else f"{step}/{total}"


def _step(row: WorkerRow) -> str:
    return step_of(row.step, row.total)


def _rate(row: WorkerRow) -> str:
    """The current speed; a worker that has dropped out has none."""
    if row.state in FAILURES:
        return UNKNOWN
    return format_or_dash(facts.rate(row.record, facts.RATE_WINDOW), short)


def _staleness(row: WorkerRow) -> str:
    mean, maximum = row.record.newest("staleness_mean"), row.record.newest("staleness_max")
    return UNKNOWN if mean is None else f"{mean:.1f} (max {format_or_dash(maximum, count)})"


def _leader(row: WorkerRow) -> str:
    number = row.record.newest("leader")
    return UNKNOWN if number is None else row.labels.short(f"{number:.0f}")


def _answered(row: WorkerRow) -> str:
    """How many of the cohort answered in time, in the newest round: `3/4`; only the leader's row has these."""
    answered, cohort = row.record.newest("answered"), row.record.newest("cohort")
    if answered is None or row.record.newest("leader") != row.worker:
        return UNKNOWN
    return count(answered) if cohort is None else f"{count(answered)}/{count(cohort)}"


def _parent(row: WorkerRow) -> str:
    """The cell and the generation that the generator of a cell comes from: `w3, 12`."""
    parent = row.record.line.get("g_parent")
    return f"{row.labels.short(parent[0])}, {parent[1]}" if isinstance(parent, list) and len(parent) == 2 else UNKNOWN


def _violations(row: WorkerRow) -> str:
    """The violations that the worker has counted by peer, and the peers it has banned: `w2: 3, w7: banned`."""
    offences = facts.offences(row.record)
    banned = facts.banned(row.record)
    notes = [f"{row.labels.short(peer)}: {'banned' if peer in banned else count}" for peer, count in offences.items()]
    return first_few(notes) or UNKNOWN


def time_columns(recent: int | None = None, spare: int = 2) -> tuple[Column, ...]:
    """The local steps per second, the share of time in training and the main cause of waiting, over recent records."""

    def training(row: WorkerRow) -> str:
        shares = facts.time_shares(row.record, recent)
        return percent(shares.get(TRAINING, 0.0)) if shares else UNKNOWN

    def cause(row: WorkerRow) -> str:
        return next(map(row.labels.cause, facts.waits(facts.time_shares(row.record, recent))), UNKNOWN)

    return (
        Column("local steps/s", lambda row: format_or_dash(facts.local_rate(row.record, recent), short), "local_steps"),
        Column("trains", training, needs="spent_s", spare=spare),
        Column("waits for", cause, needs="spent_s", right=False, spare=spare),
    )


def first_few(texts: list[str]) -> str:
    """The first three of a list: `w0, w1, w2, and 5 more`."""
    return ", ".join(texts[:3]) + (f", and {len(texts) - 3} more" if len(texts) > 3 else "")


# The prefix of a primary metric's key in `Column.needs`.
METRIC_PREFIX = "measured "
# The keys whose columns a lone worker does not need.
PEER_KEYS = {*TRAFFIC_COUNTERS, "staleness_mean", "live_peers"}
# For `Column.unless`: the first and the best value repeat a single one, and a verdict has the result on real data.
MEASURED_ONCE, HAS_VERDICT = "measured once", "has a verdict"


def _stats_column(title: str, key: str, text: Callable[[float], str], spare: int = 0) -> Column:
    return Column(title, lambda row: format_or_dash(row.record.newest(key), text), needs=key, spare=spare, width=5)


def _metric_column(
    title: str,
    kind: metrics.MetricKind,
    select: Callable[[MetricSummary], float | None],
    spare: int = 0,
    unless: str = "",
) -> Column:
    """A column for one value of a worker's primary metric, shown if that metric is of this kind."""

    def show(row: WorkerRow) -> str:
        name = facts.primary_metric(row.records)
        return format_or_dash(select(facts.summarise_metric(row.records, name, row.worker)), short)

    # A classifier's statistics have a key `accuracy` too, which is that of its training batches.
    return Column(title, show, needs=METRIC_PREFIX + kind.key, unless=unless, spare=spare, width=5)


def _reference_column(kind: metrics.MetricKind) -> Column:
    """A column for the reference value that each worker measures along with a primary metric."""
    return Column(
        metrics.kind_of(kind.beside).word,
        lambda row: format_or_dash(facts.summarise_metric(row.records, kind.beside, row.worker).last, short),
        needs=METRIC_PREFIX + kind.key,
        unless=HAS_VERDICT,
        spare=1,
        width=5,
    )


def _floor(row: WorkerRow) -> str:
    return format_or_dash(facts.floor(row.records, facts.primary_metric(row.records) or ""), short)


WORKER = Column("worker", lambda row: row.labels.short(row.worker), right=False)
STATE = Column("state", lambda row: row.state, right=False, width=8)
STEP = Column("step", _step)
VIOLATIONS = Column("offences", _violations, needs="offences", right=False, spare=1)
ROUNDS = (
    _stats_column("void", "void_rounds", count, spare=3),
    _stats_column("swaps", "swaps", count, spare=3),
    _stats_column("late", "late", count, spare=6),
)
# A placeholder for a custom metric; `visible_columns` fills in its name.
CUSTOM = metrics.MetricKind("custom metric", "custom metric")
PRIMARY_METRICS = (*metrics.RANKING_KINDS, CUSTOM)
REFERENCE_COLUMNS = tuple(_reference_column(kind) for kind in metrics.RANKING_KINDS if kind.beside)
MIXTURE = _stats_column("mixture", "score", short, spare=1)
LIVE_COLUMNS = (
    WORKER,
    STATE,
    STEP,
    Column("steps/s", _rate, unless="local_steps", width=5),
    *time_columns(facts.RATE_WINDOW),
    _stats_column("round", "round", count, spare=9),
    # In a run with rounds, these two columns show problems first, so they are dropped late.
    Column("leader", _leader, needs="leader", spare=1),
    Column("answered", _answered, needs="answered", spare=2),
    *ROUNDS,
    _stats_column("loss", "loss", short, spare=3),
    _stats_column("train_loss", "train_loss", short, spare=3),
    _stats_column("d_loss", "d_loss", short, spare=4),
    _stats_column("g_loss", "g_loss", short, spare=3),
    Column("staleness", _staleness, needs="staleness_mean", unless="leader", spare=6, width=11),
    _stats_column("peers", "live_peers", count, spare=8),
    _stats_column("sent", "sent_bytes", byte_size, spare=5),
    _stats_column("received", "received_bytes", byte_size, spare=7),
    *(_metric_column(kind.word, kind, lambda values: values.last) for kind in PRIMARY_METRICS),
    *REFERENCE_COLUMNS,
    MIXTURE,
    Column("parent", _parent, needs="g_parent", spare=4),
    _stats_column("G rate", "g_rate", short, spare=5),
    _stats_column("D rate", "d_rate", short, spare=5),
    VIOLATIONS,
)
FINAL_COLUMNS = (
    WORKER,
    STATE,
    STEP,
    Column("steps/s", lambda row: format_or_dash(facts.steps_per_s(row.record), short), unless="local_steps", spare=4),
    *time_columns(spare=10),
    *ROUNDS,
    _stats_column("sent", "sent_bytes", byte_size, spare=2),
    _stats_column("predicted", "predicted_sent_bytes", byte_size, spare=8),
    _stats_column("received", "received_bytes", byte_size, spare=5),
    _stats_column("predicted", "predicted_received_bytes", byte_size, spare=9),
    Column("dropped", lambda row: str(facts.dropped(row.record)), needs="dropped", spare=7),
    *(
        column
        for kind in PRIMARY_METRICS
        for column in (
            _metric_column(kind.word, kind, lambda values: values.last),
            _metric_column("best", kind, lambda values: values.best, spare=1, unless=MEASURED_ONCE),
            _metric_column("first", kind, lambda values: values.first, spare=6, unless=MEASURED_ONCE),
        )
    ),
    *REFERENCE_COLUMNS,
    MIXTURE,
    *(
        Column("floor", _floor, needs=METRIC_PREFIX + kind.key, spare=3)
        for kind in metrics.RANKING_KINDS
        if kind.has_floor
    ),
    VIOLATIONS,
)


def visible_columns(rows: Sequence[WorkerRow], columns: Sequence[Column]) -> list[Column]:
    """The columns whose keys the rows have."""
    keys = {key for row in rows for key in row.record.line}
    if name := rows and facts.primary_metric(rows[0].records):
        kind = metrics.kind_of(name)
        keys.add(METRIC_PREFIX + (CUSTOM.key if metrics.is_custom(name) else kind.key))
        columns = [replace(one, title=kind.word) if one.title == CUSTOM.word else one for one in columns]
        if not facts.has_curve(rows[0].records, name):
            keys.add(MEASURED_ONCE)
        if rows[0].settings is not None and rows[0].settings.run.has_verdict:
            keys.add(HAS_VERDICT)
    settings = rows[0].settings if rows else None
    if settings is not None and settings.max_workers == 1 and not settings.seats:
        keys -= PEER_KEYS
    # These keys always exist, so hide their columns while the counts are zero.
    for key, count_of in (("offences", facts.offences), ("dropped", facts.dropped)):
        if not any(count_of(row.record) for row in rows):
            keys.discard(key)
    return [column for column in columns if (not column.needs or column.needs in keys) and column.unless not in keys]


def remark(row: WorkerRow) -> str:
    """The context needed to read the primary metric: a warning about few test samples, or its baseline."""
    name = facts.primary_metric(row.records) or ""
    kind = metrics.kind_of(name)
    if doubt := facts.small_test_caveat(row.records, name):
        return f"{kind.word} {doubt}"
    if kind.needs_floor and kind != metrics.DISTANCE:
        return f"{kind.word} of {format_or_dash(metrics.parse(name).samples, count)} samples, floor {_floor(row)}"
    return ""


def remarks(rows: Sequence[WorkerRow]) -> list[str]:
    """The notes on the run's metrics, shown below a table."""
    return [
        text
        for row in rows[:1]
        for text in (remark(row), facts.copy_search_note(row.records), *facts.metric_caveats(row.records))
        if text
    ]


def likeness_of(rows: Sequence[WorkerRow]) -> list[str]:
    """The DINOv2 metrics of the worst worker, and in what they are far from real images."""
    figures = likeness.of_run(rows[0].records) if rows else None
    if figures is None:
        return []
    return [f"{figures.text}.", *filter(None, [likeness.age_note(rows[0].records), figures.warning, figures.caveat])]


def symptoms_of(rows: Sequence[WorkerRow]) -> list[symptoms.Symptom]:
    absent = [row.worker for row in rows if row.state in ("died", "no answer", "unreachable", "gone")]
    return symptoms.detect(rows[0].records, rows[0].settings, absent if len(absent) < len(rows) else ()) if rows else []


def state_of(row: WorkerRow) -> tuple[Hashable, ...]:
    """The part of a worker's row whose change is worth a line: its state, and the peers that it suspects or bans."""
    return row.state, frozenset(facts.offences(row.record)), frozenset(facts.banned(row.record))


def summary(rows: Sequence[WorkerRow]) -> Summary:
    """The states, violations and warnings in a table of these rows, and the steps."""
    states: dict[Hashable, str] = {}
    for row in rows:
        text = f"{WORKER.show(row)}: {row.state}"
        states[text] = text
        if facts.offences(row.record):
            states[row.worker, state_of(row)[1:]] = f"{WORKER.show(row)}: {VIOLATIONS.title} {_violations(row)}"
    states |= {caveat: caveat for row in rows[:1] for caveat in facts.metric_caveats(row.records)}
    states |= {symptom.what: symptom.sentence for symptom in symptoms_of(rows)}
    active = [row for row in rows if row.state == "training"]
    return Summary(states, tuple(f"{WORKER.show(row)} at {row.labels.step} {_step(row)}" for row in active))


def line(row: WorkerRow, columns: Sequence[Column] = LIVE_COLUMNS) -> str:
    """Format a worker as one line: `w0 training  step 10/60  steps/s 3.1 ...`; unknown values are left out."""
    cells = [
        (column.title, column.show(row)) for column in visible_columns([row], columns) if column not in (WORKER, STATE)
    ]
    values = [f"{title} {text}" for title, text in cells if text != UNKNOWN and title != metrics.DISTANCE.word]
    head = f"{WORKER.show(row)} {row.state}"
    if row.state == "starting":
        head += stage_suffix(row)
    else:
        # After the step, so that all lines of a training worker begin alike.
        values.insert(1, row.stage)
    figures = likeness.of_run(row.records, row.worker)
    return "  ".join(filter(None, [head, *values, remark(row), figures and figures.text]))


def stage_suffix(row: WorkerRow) -> str:
    """What a worker does instead of training steps: `: reading the data`."""
    stage = row.stage if len(row.stage) <= STAGE_WIDTH else f"{row.stage[: STAGE_WIDTH - 3]}..."
    return f": {stage}" if stage else ""


def column_widths(rows: Sequence[WorkerRow], columns: Sequence[Column]) -> dict[Column, int]:
    return {
        column: max(column.width, *(len(text) for text in (*column.heading, *map(column.show, rows))))
        for column in columns
    }


def fit_columns(sizes: Mapping[Column, int], width: int) -> list[Column]:
    """The columns that fit side by side into `width` characters, two spaces apart; see `Column.spare`."""
    columns = list(sizes)
    while sum(sizes[column] + 2 for column in columns) - 2 > width and any(column.spare for column in columns):
        columns.remove(max(columns, key=lambda column: column.spare))
    return columns


def grid_lines(rows: Sequence[WorkerRow], sizes: Mapping[Column, int], width: int) -> tuple[list[str], list[str]]:
    """Return the header lines and one line per row, using only the columns that fit."""
    columns = fit_columns(sizes, width)

    def joined(texts: Sequence[str]) -> str:
        pairs = zip(columns, texts, strict=True)
        return "  ".join(f"{text:{'>' if column.right else '<'}{sizes[column]}}" for column, text in pairs).rstrip()

    height = max(len(column.heading) for column in columns)
    headings = [[""] * (height - len(column.heading)) + column.heading for column in columns]
    titles = [joined(texts) for texts in zip(*headings, strict=True)]
    return titles, [joined([column.show(row) for column in columns]) for row in rows]


def format_table(rows: Sequence[WorkerRow], columns: Sequence[Column] = FINAL_COLUMNS, width: int = WIDTH) -> str:
    """Format a plain-text table that fits the terminal, or `width` characters if there is no terminal."""
    if sys.stdout.isatty():
        width = shutil.get_terminal_size((width, 0)).columns
    titles, lines = grid_lines(rows, column_widths(rows, _relabel(rows, visible_columns(rows, columns))), width)
    is_final = bool(rows) and columns is FINAL_COLUMNS
    notes = [facts.evaluator_note(rows[0].settings), facts.best_note(rows[0].records)] if is_final else []
    below = [*remarks(rows), *filter(None, notes), *(symptom.sentence for symptom in symptoms_of(rows))]
    fill = textwrap.TextWrapper(width, break_on_hyphens=False).fill
    return "\n".join([*map(fill, likeness_of(rows)), *titles, *lines, *map(fill, below)])


def _relabel(rows: Sequence[WorkerRow], columns: Sequence[Column]) -> list[Column]:
    """Retitle the columns with the run's terms for workers and steps."""
    labels = rows[0].labels if rows else Labels()
    titles = {"worker": labels.worker, "step": labels.step, "steps/s": f"{labels.step}s/s"}
    # If a step is a round, the `round` column would duplicate the step column.
    kept = [column for column in columns if column.needs != labels.step]
    return [replace(column, title=titles.get(column.title, column.title)) for column in kept]


def traffic_summary(board: ProgressBoard) -> str:
    """Compare the bytes that all workers sent with a full exchange; "" if the mode does not report both."""
    sent, full = (facts.total(board.records, key) for key in ("sent_bytes", "full_exchange_bytes"))
    if not sent or not full:
        return ""
    return (
        f"all workers sent {byte_size(sent)}; a full exchange in float32 takes {byte_size(full)}, "
        f"{short(full / sent)} times as much"
    )
