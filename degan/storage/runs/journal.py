"""Writes a worker's log records to stats.jsonl and metrics.jsonl."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from degan.storage.runs.folder import METRICS, STATS
from degan.storage.runs.lines import last_bytes, read_lines
from degan.utils.atomic import write_atomically
from degan.utils.logs import append_json, for_json


class Journal:
    """Appends to the run folder. Each record is a single write, so several workers may share a file."""

    def __init__(self, run: Path, worker: int, log: Callable[[str], None]):
        self.folder = run / f"w{worker}"
        self._worker = worker
        self._log = log
        self._has_warned = False
        self._stats = self.folder / STATS
        self._metrics = run / METRICS
        self._newest: dict[str, Any] = {"stats": {}, "metrics": {}}

    def forget_after(self, step: int) -> None:
        """Drop this worker's statistics after `step`, because the worker trains these steps again.

        All workers write metrics.jsonl, so nothing is removed there; for readers, a record ends those of later steps.
        """
        lines = read_lines(self._stats) if self._stats.exists() else []
        kept = [line for line in lines if line.get("step", 0) <= step]
        # A kill leaves half a line, to which the next record would be appended.
        if len(kept) < len(lines) or last_bytes(self._stats, 1)[1][-1:] not in (b"", b"\n"):
            write_atomically(self._stats, "".join(json.dumps(line) + "\n" for line in kept))

    @property
    def newest(self) -> bytes:
        """The newest statistics record, and the newest record of each metric by name, as JSON."""
        return json.dumps(self._newest).encode()

    def stats(self, line: dict[str, Any]) -> None:
        self._newest["stats"] = line = for_json(line)
        self._write(self._stats, line)

    def metric(
        self, step: int, images: int, name: str, value: float | list[float], seconds: float, **more: Any
    ) -> None:
        line = {"step": step, "worker": self._worker, "images": images, "metric": name, "value": value}
        self._newest["metrics"][name] = line = for_json({**line, "seconds": seconds, **more})
        self._write(self._metrics, line)

    def _write(self, path: Path, line: dict[str, Any]) -> None:
        """Append a record to a file. A failed write (a full disk) is logged once, and training continues."""
        try:
            append_json(path, line)
        except OSError as error:
            if not self._has_warned:
                self._log(f"cannot write to {path}: {error.strerror}; continuing without these records")
            self._has_warned = True
