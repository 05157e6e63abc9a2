"""Shows a run while a launcher watches it: a live table on a terminal, and a line for each change elsewhere."""

import sys
import time
from collections.abc import Callable, Sequence

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from degan.settings.schema.run import UNLIMITED_STEPS
from degan.utils.durations import duration
from degan.utils.grouping import grouped
from degan.utils.logs import redirect_to_devnull
from degan.utils.pacing import MAX_INTERVAL_S, Pacer
from launch.output import Output
from launch.status import table
from launch.status.notebook import NotebookDisplay, is_kernel
from launch.status.progress import BASELINE, ProgressBoard, RunProgress, WorkerRow

REDRAW_S = 0.5
COLOURS = {
    "starting": "yellow",
    "training": "cyan",
    "finished": "green",
    "alone": "magenta",
    "died": "bold red",
    "unreachable": "red",
}
COLOURS |= {"stopped": "yellow"}
# The lines of a live table other than rows: progress, two title lines, the count of hidden workers, the cursor.
FRAME_LINES = 5
MAX_STAGES = 4


class PlainDisplay:
    """Prints a worker's line when its state changes, and ever more rarely while it takes steps.

    The slowest worker stands for all that take steps, and the others share a short line with their stage. A start or
    a finish has no line, because the launcher announces the one, and the final table has the other's results. With
    `--log-json`, each state has a whole line, and each active worker has one every `every_s` seconds.

    Args:
        every_s: the first interval of the `Pacer`, and the least time between two new stages.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self, board: ProgressBoard, log: Output, every_s: float, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._board = board
        self._log = log
        self._pacer = Pacer(now, every_s, every_s if log.is_json else MAX_INTERVAL_S)
        self._stage_pacer = Pacer(now, every_s, every_s)
        # By worker: its state, its step and its stage when a line was last due.
        self._states: dict[int, object] = {}
        self._steps: dict[int, int | None] = {}
        self._stages: dict[int, str] = {}
        self._notes: set[str] = set()

    def __enter__(self) -> PlainDisplay:
        return self

    def __exit__(self, *error: object) -> None:
        self.update()
        self._print_symptoms()

    def update(self) -> None:
        """Read new records, and print the lines that are due."""
        self._board.update()
        rows = self._board.rows
        changed = [row for row in rows if self._has_changed(row)]
        active = [row for row in rows if row.state in ("starting", "training") and not self._has_changed(row)]
        for row in changed:
            if self._log.is_json or row.state not in ("starting", "finished"):
                self._print_line(row)
            else:
                self._states[row.worker] = table.state_of(row)

        if self._log.is_json:
            for row in active if self._pacer.is_due() else ():
                self._print_line(row)
        elif self._pacer.is_due([table.state_of(row) for row in rows]) and not changed:
            self._print_progress(active)
        if self._stage_pacer.is_due():
            if not self._log.is_json:
                shown = self._stages
                self._print_stages([row for row in active if _lasting_stage(row) not in ("", shown.get(row.worker))])
            self._print_symptoms()

    def _has_changed(self, row: WorkerRow) -> bool:
        return table.state_of(row) != self._states.get(row.worker)

    def _print_progress(self, rows: Sequence[WorkerRow]) -> None:
        moving, stationary = [], []
        for row in rows:
            if row.state == "training" and row.record.step not in (self._steps[row.worker], row.total):
                moving.append(row)
            else:
                stationary.append(row)
            self._steps[row.worker] = row.record.step
        if moving:
            self._print_line(min(moving, key=lambda row: row.record.step or 0))
        self._print_stages(stationary)

    def _print_line(self, row: WorkerRow) -> None:
        self._states[row.worker] = table.state_of(row)
        self._steps[row.worker] = row.record.step
        self._stages[row.worker] = _lasting_stage(row)
        self._log.progress(table.line(row))

    def _print_stages(self, rows: Sequence[WorkerRow]) -> None:
        """`w0, w2: evaluating the baseline (40%); w1: still at step 20/60`."""
        names: dict[str, list[str]] = {}
        for row in rows:
            self._stages[row.worker] = _lasting_stage(row)
            stage = row.stage or ("starting" if row.state == "starting" else f"still at step {table.STEP.show(row)}")
            names.setdefault(stage, []).append(table.WORKER.show(row))
        if names:
            self._log.progress("; ".join(f"{table.first_few(workers)}: {stage}" for stage, workers in names.items()))

    def _print_symptoms(self) -> None:
        for symptom in table.symptoms_of(self._board.rows):
            if symptom.what not in self._notes:
                self._notes.add(symptom.what)
                self._log.progress(symptom.sentence)


def _lasting_stage(row: WorkerRow) -> str:
    """The stage whose beginning is worth a line: what a starting worker does or waits for, or the baseline."""
    if row.state == "starting":
        return row.stage
    return BASELINE if row.stage.startswith(BASELINE) else ""


class LiveDisplay:
    """The run's progress and its table on a terminal, drawn twice a second; log lines scroll above.

    A column keeps its place and never becomes narrower, so that the numbers do not shift.
    """

    def __init__(self, board: ProgressBoard) -> None:
        self._board = board
        self._drawn = 0.0
        # Reserve the final width of the step column.
        self._widths = {table.STEP: max(len(f"{row.total}/{row.total}") for row in board.rows)}
        # Only this thread draws: a refreshing thread would collide with the printing of log lines.
        self._live = Live(auto_refresh=False, transient=True)

    def __enter__(self) -> LiveDisplay:
        self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._board.update()
        try:
            self._live.stop()
        except OSError:
            redirect_to_devnull(sys.__stdout__ or sys.stdout)

    def update(self) -> None:
        """Read new log records and redraw, at most every `REDRAW_S` seconds."""
        now = time.monotonic()
        if now - self._drawn < REDRAW_S:
            return
        self._drawn = now
        self._board.update()
        try:
            self._live.update(self._table(), refresh=True)
        except OSError:
            # The terminal was closed; the workers still have to save.
            redirect_to_devnull(sys.__stdout__ or sys.stdout)

    def _table(self) -> RenderableType:
        rows = self._board.rows
        console = self._live.console
        needed_widths = table.column_widths(rows, table.visible_columns(rows, table.LIVE_COLUMNS))
        self._widths = {column: max(width, self._widths.get(column, 0)) for column, width in needed_widths.items()}
        notes = self._notes()
        note_lines = sum(len(text.wrap(console, console.width)) for text in notes)
        visible = _most_relevant(rows, max(1, console.height - note_lines - FRAME_LINES))
        titles, lines = table.grid_lines(visible, self._widths, console.width)

        texts = [Text(title, "dim", no_wrap=True) for title in titles]
        for row, text in zip(visible, lines, strict=True):
            texts.append(Text(text, no_wrap=True))
            texts[-1].highlight_words([row.state], COLOURS[row.state])
        if len(visible) < len(rows):
            texts.append(Text(f"and {len(rows) - len(visible)} more workers", "dim"))
        return Group(self._progress(), *texts, *notes)

    def _notes(self) -> list[Text]:
        """The stages, table.remarks and symptoms below the table."""
        rows = self._board.rows
        # Stages go below the table, because one worker's text would shift the columns of all rows.
        stages = grouped((table.stage_suffix(row), table.WORKER.show(row)) for row in rows if row.stage)
        notes = [
            Text(f"{table.first_few(workers)}{stage}", "dim", overflow="ellipsis", no_wrap=True)
            for stage, workers in list(stages.items())[:MAX_STAGES]
        ]
        if samples := self._board.newest_samples():
            notes.append(Text(samples, "dim"))
        notes += map(Text, table.likeness_of(rows))
        notes += [Text(text, "dim") for text in table.remarks(rows)]
        notes += [Text(symptom.sentence, "yellow") for symptom in table.symptoms_of(rows)]
        return notes

    def _progress(self) -> RenderableType:
        progress = self._board.progress()
        grid = Table.grid(padding=(0, 2, 0, 0))
        # The longest text leaves 8 characters of 80.
        bar = ProgressBar(progress.total, progress.step, width=min(24, max(4, self._live.console.width - 72)))
        grid.add_row(bar, Text(_progress_text(progress), no_wrap=True, overflow="ellipsis"))
        return grid


def _progress_text(progress: RunProgress) -> str:
    if progress.total == UNLIMITED_STEPS:
        return f"{progress.stage}  step {progress.step:,}  {duration(progress.elapsed_s)} so far".strip()
    if progress.stage:
        return f"{progress.stage}  step {progress.step:,} of {progress.total:,}  {duration(progress.elapsed_s)} so far"
    left = (
        ""
        if progress.left_s is None or progress.step >= progress.total
        else f", about {duration(progress.left_s)} left"
    )
    text = f"{progress.step / progress.total:.0%}  step {progress.step:,} of {progress.total:,}"
    return f"{text}  {duration(progress.elapsed_s)} so far{left}"


def _most_relevant(rows: Sequence[WorkerRow], max_rows: int) -> list[WorkerRow]:
    """At most `max_rows` rows, in worker order, preferring workers in trouble and then the slowest."""
    ranked = sorted(rows, key=lambda row: (row.state not in ("died", "alone", "unreachable"), row.record.step or 0))
    return sorted(ranked[:max_rows], key=lambda row: row.worker)


def open_display(
    board: ProgressBoard, log: Output, plain_every_s: float
) -> LiveDisplay | NotebookDisplay | PlainDisplay:
    """The live table on a terminal and in a notebook, plain lines elsewhere."""
    if is_kernel():
        return NotebookDisplay(
            board,
            lambda: f"{_progress_text(board.progress())}\n{table.format_table(board.rows, table.LIVE_COLUMNS, 100)}",
        )
    if sys.stdout.isatty() and not (Console().is_dumb_terminal or log.is_quiet or log.is_json):
        return LiveDisplay(board)
    return PlainDisplay(board, log, plain_every_s)
