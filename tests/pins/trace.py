"""Records, in order, what a worker does that others can see: calls on its bus, events, and the files that it writes.

Only the worker's own thread counts. The heartbeat and the sender run beside it, in no fixed order.
"""

import builtins
import contextvars
import json
import os
import re
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import pytest

from peers.wire.header import decode_header
from tests.support.memory_bus import MemoryBus

# The traced methods of the bus, and what the golden files call them.
BUS_STEPS = {
    "acquire_lease": "claim",
    "release_lease": "release",
    "close": "close",
    "put_finish_mark": "mark_finished",
    "put_mark": "leave_mark",
    "put_notice": "leave_notice",
}

_WORKER: contextvars.ContextVar[int | None] = contextvars.ContextVar("worker", default=None)
EVENTS = "events.jsonl"
# Any thread may be the first to write these.
SHARED_FILES = ("sent.jsonl", "log.txt", EVENTS)


class Trace:
    """The steps of each worker that has called `begin`.

    Attributes:
        on_step: called with each step, in the worker's thread.
    """

    def __init__(self, root: Path, patch: pytest.MonkeyPatch):
        self.steps: dict[int, list[str]] = defaultdict(list)
        self.on_step: Callable[[str], None] = lambda step: None
        self._root = root
        self._events: dict[int, Path] = {}
        self._events_seen: dict[int, int] = defaultdict(int)

        def before(owner, name, observe):
            original = getattr(owner, name)

            def observed(*args, **options):
                if _WORKER.get() is not None:
                    # Entries may be a generator.
                    args = [list(one) if hasattr(one, "__next__") else one for one in args]
                    observe(*args, **options)
                return original(*args, **options)

            patch.setattr(owner, name, observed)

        for owner in (builtins, Path):
            before(owner, "open", lambda path, mode="r", *_, **__: set(mode) & set("wax+") and self._opened(path))
        before(os, "open", lambda path, flags, *_, **__: flags & os.O_CREAT and self._opened(path))
        before(os, "replace", lambda source, target: self._wrote(target))

        for name, step in BUS_STEPS.items():
            before(MemoryBus, name, lambda *_, step=step, **__: self.note(f"bus {step}"))
        before(MemoryBus, "__init__", lambda *_: self.note("bus open"))
        before(MemoryBus, "put_state", lambda bus, fields: self._once(f"state {min(fields).partition(':')[0]}"))
        before(MemoryBus, "publish", lambda bus, entries: self._sent(entries))
        before(MemoryBus, "send", lambda bus, peer, entries: self._sent(entries))
        before(MemoryBus, "post", lambda bus, round, entries, kept, board="": self._once(f"post {board}".strip()))
        before(MemoryBus, "put_report", lambda bus, report, *_: self._reported(json.loads(report)))

    def begin(self, worker: int) -> None:
        """Record the calling thread as this worker."""
        _WORKER.set(worker)

    def note(self, step: str) -> None:
        worker = _WORKER.get()
        self.read_events(worker)
        self._append(worker, step)

    def read_events(self, worker: int) -> None:
        path = self._events.get(worker)
        lines = path.read_text().splitlines() if path and path.exists() else []
        for event in map(json.loads, lines[self._events_seen[worker] :]):
            # Progress is reported by the clock.
            if "done" not in event:
                self._append(worker, f"event {event['event']} {event.get('activity') or ''}".strip())
        self._events_seen[worker] = len(lines)

    def _append(self, worker: int, step: str) -> None:
        if self.steps[worker][-1:] != [step]:
            self.steps[worker].append(step)
            self.on_step(step)

    def _once(self, step: str) -> None:
        if step not in self.steps[_WORKER.get()]:
            self.note(step)

    def _sent(self, entries) -> None:
        for header, _ in entries:
            self._once(f"send {decode_header(header).k}")

    def _reported(self, report: dict) -> None:
        self.note("report " + " ".join(sorted(name for name, value in report.items() if value)))

    def _name(self, path) -> str:
        """A file's path without what differs between runs; empty for a hidden file, or one outside of the root."""
        if isinstance(path, int) or not (path := Path(os.fsdecode(path)).absolute()).is_relative_to(self._root):
            return ""
        parts = path.relative_to(self._root).parts[1:]
        is_hidden = any(part.startswith(".") for part in parts)
        return "" if is_hidden or path.name in SHARED_FILES else re.sub("[0-9a-f]{8,}", "*", "/".join(parts))

    def _opened(self, path) -> None:
        if str(path).endswith(EVENTS):
            self._events.setdefault(_WORKER.get(), Path(path))
        elif name := self._name(path):
            self._once(f"open {name}")

    def _wrote(self, path) -> None:
        if name := self._name(path):
            self.note(f"write {name}")
