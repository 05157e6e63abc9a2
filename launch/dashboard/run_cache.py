"""The dashboard's cache of runs. A run is read again when its files change, once for all visitors."""

import contextlib
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from markupsafe import Markup

from degan.errors import UsageError
from degan.reports.pages.compare_data import labels
from degan.reports.pages.overview import render_row
from degan.reports.pages.run_page import render_sections, subtitle
from degan.reports.text import count, many
from degan.storage.runs import run_id, state
from degan.storage.runs.folder import METRICS, STATS, Run, RunReader, change_stamp, read_latest

# The interval at which a run's files are polled.
LOOK_S = 1.0
# The interval for directories and ended runs grows by LOOK_S for every RUNS_PER_POLL runs.
RUNS_PER_POLL = 200
# A page that takes more CPU time to render is redrawn less often, except for its status: workers may need the CPU.
RENDER_BUDGET_S = 0.25
# After this time the list is served with the rows read so far; the others follow.
READ_BUDGET_S = 2.0
# The number of cached pages; each may have megabytes of images.
MAX_CACHED_PAGES = 16
NO_RUN = "No run yet. A run appears here when its workers have written their first lines."


class Part(NamedTuple):
    """A part of a page; its version is the time of its last change in microseconds."""

    version: int
    html: Markup


class Parts:
    """The parts of one page, by ID. Versions increase strictly with each change."""

    def __init__(self) -> None:
        self._parts: dict[str, Part] = {}
        self._version = 0
        self._lock = threading.Lock()

    def put(self, changes: Mapping[str, Markup]) -> None:
        with self._lock:
            self._version = max(self._version + 1, time.time_ns() // 1000)
            for name, html in changes.items():
                if name not in self._parts or self._parts[name].html != html:
                    self._parts[name] = Part(self._version, html)

    def now(self) -> dict[str, Part]:
        """A consistent snapshot of all parts."""
        with self._lock:
            return dict(self._parts)


class CachedPage:
    """The page of one run; each log record is read only once.

    Attributes:
        start: changes if another run replaces this one in its folder.
    """

    def __init__(self, folder: Path) -> None:
        self.subtitle = self.start = ""
        self._reader = RunReader(folder)
        self._parts = Parts()
        self._run: Run | None = None
        self._stamp: object = None
        self._states: object = None
        self._is_drawn = False
        self._polled_s = self._draw_at_s = -math.inf
        self._lock = threading.Lock()

    def parts(self) -> dict[str, Part]:
        """The sections. Raises UsageError or OSError if the folder is gone or is not a run."""
        with self._lock:
            if time.monotonic() - self._polled_s >= LOOK_S:
                self._refresh()
                self._polled_s = time.monotonic()
        return self._parts.now()

    def _refresh(self) -> None:
        folder = self._reader.folder
        if (start := run_id.of(folder)) != self.start:
            # New files may have the inodes of the deleted ones, and the reader would continue in their middle.
            self.start = start
            self._reader = RunReader(folder)
            self._run = self._states = None
        current_stamp = change_stamp(folder)
        if self._run is None or current_stamp != self._stamp:
            self._run = self._reader.read()
            self._stamp = current_stamp
            self._is_drawn = False
            self.subtitle = subtitle(self._run)

        # A worker that is killed changes no file. All sections show a new state at once, whatever that costs.
        states = state.worker_states(self._run)
        is_news = states != self._states
        self._states = states
        if not is_news and (self._is_drawn or time.monotonic() < self._draw_at_s):
            self._parts.put(render_sections(self._run, ["state"]))
            return
        began_s = time.thread_time()
        self._parts.put(render_sections(self._run))
        self._is_drawn = True
        self._draw_at_s = time.monotonic() + LOOK_S * (time.thread_time() - began_s) / RENDER_BUDGET_S


@dataclass
class ListEntry:
    """The cache entry of one run in the list. Unread rows are due first, starting with the newest run."""

    folder: Path
    label: str
    due_s: float
    stamp: object = None
    is_running: bool = False


class RunCache:
    """All runs by their names, which are unique.

    Args:
        roots: run folders, and folders with run folders. New runs appear automatically, also in a new root.
        queues: returns the queues of the followed studies.

    Raises:
        UsageError: a root is a file.
    """

    def __init__(self, roots: Sequence[Path], queues: Callable[[], Markup] = Markup) -> None:
        for root in roots:
            if root.exists() and not root.is_dir():
                raise UsageError(f"{root} is not a folder; name run folders, or a folder with run folders such as runs")
        self._roots = list(roots)
        self._queues = queues
        self._rows: dict[str, ListEntry] = {}
        self._listed_s = -math.inf
        self._pages: OrderedDict[Path, CachedPage] = OrderedDict()
        self._list = Parts()
        self._list.put({"count": Markup("Reading")})
        # `_lock` guards the rows and the pages; `_read_lock` is held by the one thread that reads rows.
        self._lock = threading.Lock()
        self._read_lock = threading.Lock()

    def folder(self, name: str) -> Path:
        """The folder of a run. Raises KeyError: there is no such run."""
        return (self._rows.get(name) or self._list_runs(LOOK_S)[name]).folder

    def label(self, name: str) -> str:
        """As much of the path of a run as tells it from the others. Raises like `folder`."""
        return (self._rows.get(name) or self._list_runs(LOOK_S)[name]).label

    def page(self, name: str) -> CachedPage:
        """The page of a run. Raises KeyError: there is no such run."""
        folder = self.folder(name)
        with self._lock:
            page = self._pages.setdefault(folder, CachedPage(folder))
            self._pages.move_to_end(folder)
            while len(self._pages) > MAX_CACHED_PAGES:
                self._pages.popitem(last=False)
        return page

    def overview(self) -> dict[str, Part]:
        """The list as read so far: one part for each row (empty if the run is gone), `count` and any `queue`."""
        self.read_rows(READ_BUDGET_S)
        if queues := self._queues():
            self._list.put({"queue": queues})
        return self._list.now()

    def read_rows(self, limit_s: float = threading.TIMEOUT_MAX) -> None:
        """Read the rows that are due, or wait for the thread that is reading them, for about `limit_s` at most."""
        began_s = time.monotonic()
        if not self._read_lock.acquire(timeout=limit_s):
            return
        try:
            rows = self._list_runs(self._interval_s)
            unread = sum(row.stamp is None for row in rows.values())
            for name, row in sorted(rows.items(), key=lambda item: item[1].due_s):
                if row.due_s > began_s:
                    break
                unread -= row.stamp is None
                self._read_row(name, row)
                prefix = f"{count(len(rows) - unread)} of " if unread else ""
                self._list.put({"count": Markup(prefix + many(len(rows), "run"))})
                if time.monotonic() - began_s > limit_s:
                    break
            if not rows:
                self._list.put({"count": Markup(NO_RUN)})
        finally:
            self._read_lock.release()

    @property
    def _interval_s(self) -> float:
        return LOOK_S * (1 + len(self._rows) // RUNS_PER_POLL)

    def _read_row(self, name: str, row: ListEntry) -> None:
        before, row.stamp = row.stamp, change_stamp(row.folder)
        if row.is_running or row.stamp != before:
            html = Markup()
            row.is_running = False
            # A run that is deleted meanwhile is left out.
            with contextlib.suppress(UsageError, OSError):
                run = read_latest(row.folder)
                run_state = state.run_state(run)
                html = render_row(name, run, run_state)
                row.is_running = run_state.name == "running"
            self._list.put({f"run-{name}": html})
        row.due_s = time.monotonic() + (LOOK_S if row.is_running else self._interval_s)

    def _list_runs(self, max_age_s: float) -> dict[str, ListEntry]:
        """The rows by name, from a directory listing that is at most `max_age_s` old."""
        with self._lock:
            if time.monotonic() - self._listed_s < max_age_s:
                return self._rows
            folders = list({folder.resolve(): folder for root in self._roots for folder in _runs_in(root)}.values())
            rows = {}
            for label, folder in zip(labels(folders), folders, strict=True):
                # The name is part of a URL, and a folder's name need not be UTF-8.
                name = os.fsencode(label).decode(errors="replace").replace("/", "~")
                known = self._rows.get(name)
                is_known = known is not None and known.folder == folder
                rows[name] = self._rows[name] if is_known else ListEntry(folder, label, -_modified_s(folder))
            self._list.put({f"run-{name}": Markup() for name in self._rows.keys() - rows.keys()})
            self._rows = rows
            self._listed_s = time.monotonic()
            return rows


def _modified_s(folder: Path) -> float:
    try:
        return folder.stat().st_mtime
    except OSError:
        return 0.0


def _runs_in(root: Path) -> list[Path]:
    """The run folders in a folder, or the folder itself if it is a run. Includes sweeps' runs, one level deeper."""
    if _is_run(root):
        return [root]
    runs: list[Path] = []
    for folder in _folders_in(root):
        if not folder.is_symlink():
            runs += [folder] if _is_run(folder) else filter(_is_run, _folders_in(folder))
    return runs


def _folders_in(folder: Path) -> list[Path]:
    """The subfolders; none if the folder is gone or unreadable."""
    try:
        return [path for path in sorted(folder.iterdir()) if path.is_dir()]
    except OSError:
        return []


def _is_run(folder: Path) -> bool:
    # A sweep's folder has a settings file too, but no log records.
    return os.path.isfile(folder / METRICS) or any(folder.glob(f"w[0-9]*/{STATS}"))
