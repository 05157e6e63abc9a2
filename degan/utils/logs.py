"""Logging: messages for the user go through `logging` to the terminal and to a run folder's log.txt.

| kind | what |
| --- | --- |
| stage | work before the first step; `info` of a module's `logging.getLogger(__name__)` |
| progress | the step and its statistics |
| event | everything else that happens: peers that come and go, waits, saves, the end |
| warning, error | what the user should check, and what has ended the command |

`--quiet` is the level of the terminal's handler, and `--log-json` its format; log.txt always gets every record as text.
Neither a broken pipe (`| head`, a dropped ssh) nor a full disk under log.txt ends a command.
"""

import contextlib
import datetime
import json
import logging
import math
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal, TextIO

from degan.errors import without_passwords

LOG = "log.txt"
# The machine-readable start and end events, next to a log; see `degan.storage.runs.events`.
EVENTS = "events.jsonl"
EventName = Literal[
    "starting", "started", "finished", "stopped", "failed", "lost", "alone", "no answer", "returned", "warning"
]
# What a worker does instead of training steps.
Activity = Literal["evaluation", "baseline", "hang", "saving", "stopping"]
WARNING_PREFIX = "! "
Kind = Literal["stage", "progress", "event", "warning", "error"]
LEVELS: dict[Kind, int] = {
    "stage": logging.INFO,
    "progress": logging.INFO + 1,
    "event": logging.INFO + 2,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
_DATE = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d ")


def add_timestamps(text: str) -> str:
    """Prefix each line with the current date and time, and end it with a newline."""
    now = time.strftime("%Y-%m-%d %H:%M:%S")
    return "".join(f"{now} {line}\n" for line in text.splitlines())


def strip_timestamp(line: str) -> str:
    """A line of a log without its date and time."""
    return _DATE.sub("", line)


def for_json(value: Any) -> Any:
    """Replace non-finite floats with None, because JSON cannot represent them."""
    if isinstance(value, dict):
        return {key: for_json(one) for key, one in value.items()}
    if isinstance(value, list):
        return [for_json(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def append_json(path: Path, line: dict[str, Any]) -> None:
    """Append a JSON line in one write, so several processes may share the file. Raises OSError."""
    text = json.dumps(line) + "\n"
    handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o666)
    try:
        size = os.fstat(handle).st_size
        if size and os.pread(handle, 1, size - 1) != b"\n":
            # A full disk or a crash has left half a line.
            text = "\n" + text
        os.write(handle, text.encode())
    finally:
        os.close(handle)


class JsonLines(logging.Formatter):
    """The format of `--log-json`: one object with time, kind, worker, text and the record's extra fields.

    Attributes:
        worker: the worker's number, once it is known; None for the launcher's records.
    """

    worker: int | None = None

    def format(self, record: logging.LogRecord) -> str:
        now = datetime.datetime.now().astimezone().isoformat(timespec="milliseconds")
        line = {"time": now, "kind": record.levelname, "worker": self.worker, "text": record.getMessage()}
        return json.dumps(for_json(line | getattr(record, "fields", {})))


class PipeFormatter(logging.Formatter):
    """The format of output that a launcher reads: each line of a warning begins with `WARNING_PREFIX`."""

    def format(self, record: logging.LogRecord) -> str:
        lines = record.getMessage().split("\n")
        return "\n".join(WARNING_PREFIX + line if record.levelno >= logging.WARNING else line for line in lines)


def with_name(text: str, name: str) -> str:
    """Prefix each line with a site's name, if there is one."""
    return "\n".join(f"{name}: {line}" for line in text.split("\n")) if name else text


class _NameFormatter(logging.Formatter):
    def __init__(self, name: str):
        super().__init__()
        self._name = name

    def format(self, record: logging.LogRecord) -> str:
        return with_name(record.getMessage(), self._name)


class TerminalHandler(logging.Handler):
    """Prints warnings and errors to stderr, and all other records to stdout.

    Args:
        stream: if given, receives all records instead.
    """

    def __init__(self, stream: TextIO | None = None):
        super().__init__()
        self._stream = stream

    def emit(self, record: logging.LogRecord) -> None:
        stream = self._stream or (sys.stderr if record.levelno >= logging.WARNING else sys.stdout)
        with ignoring_write_errors(stream):
            print(self.format(record), file=stream, flush=True)


def redirect_to_devnull(stream: TextIO) -> None:
    """Redirect a stream to /dev/null after its reader has gone (`| head`, a closed terminal): each write would fail."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


@contextlib.contextmanager
def ignoring_write_errors(stream: TextIO) -> Iterator[None]:
    """A context for writing to a stream. If the write fails, the stream is redirected to /dev/null."""
    try:
        yield
    except OSError, ValueError:
        with contextlib.suppress(OSError, ValueError):
            redirect_to_devnull(stream)


class LogFile(logging.Handler):
    """Appends dated lines to a file. It buffers lines until the file is known.

    Args:
        warn: called once if the file cannot be written.

    Attributes:
        path: None before the file is known, and if there is no file.
    """

    def __init__(self, warn: Callable[[str], None]):
        super().__init__()
        self.path: Path | None = None
        self._warn = warn
        self._buffered: list[str] | None = []

    def move_to(self, path: Path | None) -> None:
        """Write to this file from now on, starting with the buffered lines; None disables the file."""
        self.acquire()
        try:
            buffered = "".join(self._buffered or [])
            self.path, self._buffered = path, None
            self._append(buffered)
        finally:
            self.release()

    def emit(self, record: logging.LogRecord) -> None:
        self._append(add_timestamps(record.getMessage()))

    def _append(self, lines: str) -> None:
        if self._buffered is not None:
            self._buffered.append(lines)
        elif self.path is not None:
            try:
                with open(self.path, "a", encoding="utf-8", errors="backslashreplace") as file:
                    file.write(lines)
            except OSError as error:
                path, self.path = self.path, None
                self._warn(f"cannot write to {path}: {error.strerror or error}; continuing without this log")


class Log:
    """The log of one command or one worker. Thread-safe.

    A process may have several workers, each with its own log.txt, so each has a logger outside the global hierarchy.

    Args:
        screen: the handler for the terminal; a plain `TerminalHandler` by default.
    """

    def __init__(self, screen: logging.Handler | None = None):
        self._terminal = screen or TerminalHandler()
        self._file = LogFile(self.warn)
        self._events: Path | None = None
        self._logger = logging.Logger("degan")
        self._logger.addHandler(self._file)
        self._logger.addHandler(self._terminal)

    def log_to(self, path: Path) -> None:
        """Also log to this file, starting with the buffered lines; events go to `EVENTS` in the same folder."""
        self._file.move_to(path)
        self._events = path.with_name(EVENTS)

    def close_log(self) -> None:
        """Stop logging to files, because their folder is about to be removed."""
        self._file.move_to(None)
        self._events = None

    @property
    def log_file(self) -> Path | None:
        return self._file.path

    def write(self, kind: Kind, text: str, **fields: object) -> None:
        """Show and log a text; `fields` go into the JSON format."""
        # Not `Logger.log`: user code may call `logging.disable`.
        self._logger.handle(self._record(kind, text, fields))

    def write_counter(self, topic: str, text: str) -> None:
        """Write a stage that is repeated with a growing number. A worker's screen shows only some of these lines.

        A module's logger marks such a line with `extra={"topic": ...}`.
        """
        record = self._record("stage", text, {})
        record.topic = topic
        self._logger.handle(record)

    def log(self, text: str) -> None:
        """Show and log an event."""
        self.write("event", text)

    def warn(self, text: str) -> None:
        """Show and log a warning."""
        self.write("warning", text)

    def announce(self, text: str) -> None:
        """Like `warn`; a worker's log also passes it to its launcher."""
        self.warn(text)

    def error(self, text: str) -> None:
        """Show and log the error that ends the command."""
        self.write("error", text)

    def record(self, event: EventName, worker: int | None = None, why: str = "", is_urgent: bool = False) -> None:
        """Append a machine-readable event to `EVENTS`; does nothing before `log_to`.

        Args:
            worker: the worker that a launcher's event concerns.
            why: the reason, for the user; only its first line is kept.
        """
        line: dict[str, Any] = {"urgent": True} if is_urgent else {}
        if worker is not None:
            line["worker"] = worker
        if why:
            line["why"] = without_passwords(why).partition("\n")[0]
        self._append_event(event, line)

    def record_activity(self, activity: Activity | None, done: float | None = None, part: str = "") -> None:
        """Record for the launcher what a worker does instead of training steps; None when that has ended.

        Args:
            done: the completed fraction of the activity, or of its `part`, if known.
        """
        progress = ({} if done is None else {"done": round(done, 3)}) | ({"part": part} if part else {})
        self._append_event("activity", {"activity": activity, **progress})

    def record_restart(self, worker: int, command: str) -> None:
        """Record the command that starts a dead worker again while the others train."""
        self._append_event("restart", {"worker": worker, "command": without_passwords(command)})

    def record_resume(self, command: str, run: Path) -> None:
        """Record a `degan.storage.runs.events.ResumeRecord`."""
        fields = {"command": without_passwords(command), "directory": str(Path.cwd()), "folder": str(run.resolve())}
        self._append_event("resume", fields)

    def record_weights(self, fields: dict[str, Any]) -> None:
        """Record a `degan.storage.runs.final_weights.FinalWeights`."""
        self._append_event("weights", fields)

    def _append_event(self, event: str, fields: dict[str, Any]) -> None:
        if self._events is not None:
            # The text log has already warned of a full disk.
            with contextlib.suppress(OSError):
                append_json(self._events, {"event": event, "time_s": round(time.time(), 3)} | fields)

    def show(self, text: str) -> None:
        """Show a text without logging it: a command's result, or progress that other files record."""
        self._terminal.handle(self._record("event", text, {}))

    def note(self, text: str) -> None:
        """Log a text without showing it."""
        self._file.handle(self._record("event", text, {}))

    @contextlib.contextmanager
    def named(self, name: str) -> Iterator[None]:
        """A context in which each text line on the screen begins with a name, since sites may share a terminal."""
        formatter = self._terminal.formatter
        self._terminal.setFormatter(formatter or _NameFormatter(name))
        try:
            yield
        finally:
            self._terminal.setFormatter(formatter)

    @contextlib.contextmanager
    def taking_over(self, is_thread_only: bool = False) -> Iterator[None]:
        """A context in which degan's module loggers and captured Python warnings write to this log.

        Args:
            is_thread_only: forward only the calling thread's records, because other threads have logs of their own.
        """
        handler = _Forward(self, threading.get_ident() if is_thread_only else None)
        _LOGGERS.attach(handler)
        try:
            yield
        finally:
            _LOGGERS.detach(handler)

    def _record(self, kind: Kind, text: str, fields: dict[str, object]) -> logging.LogRecord:
        return logging.makeLogRecord({"levelno": LEVELS[kind], "levelname": kind, "msg": text, "fields": fields})


class _Forward(logging.Handler):
    """Forwards the records of the process's loggers to a log: all of them, or those of one thread."""

    def __init__(self, log: Log, thread: int | None):
        super().__init__()
        self._log, self._thread = log, thread

    def emit(self, record: logging.LogRecord) -> None:
        if self._thread not in (None, record.thread):
            return
        if topic := getattr(record, "topic", ""):
            self._log.write_counter(topic, record.getMessage())
        elif getattr(record, "is_announced", False):
            self._log.announce(record.getMessage())
        else:
            self._log.write("warning" if record.levelno >= logging.WARNING else "stage", record.getMessage())


class _Loggers:
    """The process's loggers. Their level is INFO until the last log detaches; worker threads end in any order."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._attached = 0
        self._levels: dict[logging.Logger, int] = {}

    def attach(self, handler: logging.Handler) -> None:
        with self._lock:
            if not self._attached:
                self._levels = {logger: logger.level for logger in map(logging.getLogger, ("degan", "py.warnings"))}
            self._attached += 1
            for logger in self._levels:
                logger.addHandler(handler)
                logger.setLevel(logging.INFO)

    def detach(self, handler: logging.Handler) -> None:
        with self._lock:
            self._attached -= 1
            for logger, level in self._levels.items():
                logger.removeHandler(handler)
                if not self._attached:
                    logger.setLevel(level)


_LOGGERS = _Loggers()
