"""A worker's log on standard error: timestamped lines, JSON or a progress bar. See `degan.utils.logs`."""

import contextlib
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TextIO

from rich.console import Console as RichConsole
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from degan.settings.seats import with_seat_names
from degan.utils import heartbeat
from degan.utils.logs import EVENTS, LEVELS, LOG, JsonLines, Kind, Log, add_timestamps, ignoring_write_errors, with_name
from degan.utils.pacing import Pacer

BAR_COLUMNS = 24
EVALUATING = "evaluating"
# A worker without a new step for this long is shown at once; shorter pauses are part of normal training.
STALL_S = 60.0


class _StderrHandler(logging.Handler):
    """The logging handler for a worker's standard error. As text, it paces progress lines and counters.

    Attributes:
        is_log: whether the stream goes to the worker's log.txt, which gets every line.
        site: the name before each line of text, if the worker has one.
    """

    def __init__(self, is_quiet: bool, is_json: bool, stream: TextIO | None, now: Callable[[], float]):
        super().__init__(LEVELS["event" if is_quiet else "stage"])
        self.json_lines = JsonLines()
        self.is_log = False
        self.site = ""
        self._pacer = Pacer(now)
        self._is_json = is_json
        self._own_stream = stream
        self._bar: Live | None = None

    @property
    def stream(self) -> TextIO:
        return self._own_stream or sys.stderr

    def hold_stream(self) -> None:
        self._own_stream = self.stream

    @property
    def has_bar(self) -> bool:
        if self._is_json or self.level > LEVELS["progress"] or os.environ.get("TERM") == "dumb":
            return False
        return not self.stream.closed and self.stream.isatty()

    def format(self, record: logging.LogRecord) -> str:
        text = record.getMessage()
        if self._is_json:
            return self.json_lines.format(record) + "\n"
        if record.levelname == "error" and not self.is_log:
            # Like the error of every other command.
            return f"{text}\n"
        return add_timestamps(text if self.is_log else with_name(text, self.site))

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelname == "progress" and self.has_bar:
            return
        if not (self._is_json or self.is_log) and (state := _state_of(record)) and not self._pacer.is_due(state):
            return
        lines = self.format(record)
        with ignoring_write_errors(self.stream):
            if self._bar is None:
                print(lines, end="", file=self.stream, flush=True)
            else:
                self._bar.console.print(lines, end="", markup=False, emoji=False, highlight=False, soft_wrap=True)

    def draw(self, share: float, text: str) -> None:
        with ignoring_write_errors(self.stream):
            if self._bar is None:
                # Do not redirect the streams, so that a closed one can be detected.
                self._bar = Live(
                    console=RichConsole(file=self.stream),
                    auto_refresh=False,
                    transient=True,
                    redirect_stdout=False,
                    redirect_stderr=False,
                )
                self._bar.start()
            grid = Table.grid(padding=(0, 1), expand=True)
            grid.add_column(width=BAR_COLUMNS)
            grid.add_column(overflow="ellipsis", no_wrap=True)
            grid.add_row(ProgressBar(total=1.0, completed=share, width=BAR_COLUMNS), text)
            self._bar.update(grid, refresh=True)

    def remove_bar(self) -> None:
        bar, self._bar = self._bar, None
        if bar is not None:
            with ignoring_write_errors(self.stream):
                bar.stop()


class Console(Log):
    """A worker's log.

    Args:
        is_quiet: no stages and no progress on standard error; log.txt has all lines.
        is_json: each line on standard error is a JSON object.
        stream: replaces standard error, for a worker that is a thread of its process.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        is_quiet: bool = False,
        is_json: bool = False,
        stream: TextIO | None = None,
        now: Callable[[], float] = time.monotonic,
    ):
        self._stderr = _StderrHandler(is_quiet, is_json, stream, now)
        super().__init__(self._stderr)
        self._is_json = is_json
        self._seats: list[str] = []
        # Whether warnings are also recorded as events; set for a script, whose checks cannot run in the launcher.
        self.records_warnings = False
        self._warnings: list[tuple[str, bool]] = []
        self._notices: list[str] = []
        # Tells a new process from a new incarnation. In a container, each process may have the same pid.
        self._created_s = round(time.time(), 3)

    @property
    def is_launched(self) -> bool:
        """Whether standard error goes to the worker's log, as under a launcher."""
        return self._stderr.is_log

    @contextlib.contextmanager
    def beating(self, is_thread: bool) -> Iterator[None]:
        """A context with a `heartbeat`. A launcher also waits for a script's exit handlers, so there it continues."""
        end = heartbeat.start(lambda: self._events)
        try:
            yield
        finally:
            if is_thread or not self.is_launched:
                end()

    def hold_stream(self) -> None:
        """Keep to the present standard error, whatever user code assigns to `sys.stderr`."""
        self._stderr.hold_stream()

    def set_worker(self, worker: int, seats: list[str]) -> None:
        """Set the worker number for JSON lines, and the seat names that replace worker numbers in messages."""
        self._stderr.json_lines.worker = worker
        self._seats = seats
        self._stderr.site = seats[worker] if 0 <= worker < len(seats) else ""

    def log_to(self, path: Path) -> None:
        """Append all lines to a file, the earlier ones included, unless standard error goes to that file."""
        self._stderr.is_log = _is_same_file(path, self._stderr.stream)
        if self._stderr.is_log:
            self.close_log()
        else:
            super().log_to(path)
        self._record_in(path.parent)

    def adopt(self, folder: Path) -> None:
        """Record events in a worker's folder before it is locked, if a launcher has redirected standard error there."""
        if _is_same_file(folder / LOG, self._stderr.stream):
            self._record_in(folder)

    def _record_in(self, folder: Path) -> None:
        self._events = folder.absolute() / EVENTS
        self._append_event("started", {"process_s": self._created_s})
        # Readers ignore the events before a start.
        for warning in self._warnings:
            self.record("warning", None, *warning)
        for notice in self._notices:
            self._append_event("activity", {"notice": notice})

    def write(self, kind: Kind, text: str, **fields: object) -> None:
        """Show and log a message, with worker numbers replaced by seat names."""
        if kind == "warning" and self.records_warnings:
            self.record_warning(text, bool(fields.get("is_urgent")))
        super().write(kind, with_seat_names(text, self._seats), **fields)

    def warn_launcher(self, text: str) -> None:
        """Like `warn`, and a launcher repeats it at the end of the run."""
        if not self.records_warnings:
            self.record_warning(text)
        self.warn(text)

    def announce(self, text: str) -> None:
        """Like `warn_launcher`, and a launcher also shows it at once."""
        self._record_notice(text)
        self.warn_launcher(text)

    def announce_for_now(self, text: str) -> None:
        """Like `announce`, for a state that may pass: it is not repeated at the end of the run."""
        self._record_notice(text)
        super().write("warning", with_seat_names(text, self._seats))

    def _record_notice(self, text: str) -> None:
        self._notices.append(with_seat_names(text, self._seats))
        self._append_event("activity", {"notice": self._notices[-1]})

    def record_stop(self, step: int) -> None:
        """Record a clean end before the last step, with the step of the checkpoint."""
        self._append_event("stopped", {"step": step})

    def record_warning(self, text: str, is_urgent: bool = False) -> None:
        """Record a warning for a launcher or a service to show; an urgent one comes first."""
        self._warnings.append((with_seat_names(text, self._seats), is_urgent))
        self.record("warning", None, *self._warnings[-1])

    def error(self, text: str) -> None:
        """Show, log and record the error that ends the worker."""
        self.record("failed", why=with_seat_names(text, self._seats))
        super().error(f"degan.worker: {text}")

    @property
    def has_bar(self) -> bool:
        """Whether progress is shown as a bar: standard error is a terminal, and neither quiet nor JSON."""
        return self._stderr.has_bar

    def draw(self, share: float | None, text: str = "") -> None:
        """Redraw the progress bar at the fraction `share`, or remove it if `share` is None."""
        self._stderr.acquire()
        try:
            if share is None:
                self._stderr.remove_bar()
            else:
                self._stderr.draw(share, text)
        finally:
            self._stderr.release()

    @contextlib.contextmanager
    def taking_over(self, is_thread_only: bool = False) -> Iterator[None]:
        """Like `Log.taking_over`. With JSON output, Python's warnings are captured too."""
        if self._is_json:
            logging.captureWarnings(True)
        try:
            with super().taking_over(is_thread_only):
                yield
        finally:
            if self._is_json:
                logging.captureWarnings(False)


def _state_of(record: logging.LogRecord) -> tuple[object, ...]:
    """What a repeated line says apart from its numbers; empty for a line that is always shown."""
    if record.levelname != "progress":
        return (topic,) if (topic := getattr(record, "topic", "")) else ()
    fields = getattr(record, "fields", {})
    # Evaluations recur, so they count as training.
    stage = fields.get("stage", EVALUATING)
    return stage, fields.get("idle_s", 0.0) >= STALL_S


def _is_same_file(path: Path, stream: TextIO) -> bool:
    try:
        return os.path.samestat(os.fstat(stream.fileno()), path.stat())
    except OSError, ValueError, AttributeError:
        return False
