"""Mirrors what the workers publish at their nodes into a run folder, which pages and tables read like any other."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import degan.settings
from degan.errors import without_passwords
from degan.reports.labels import Labels
from degan.settings import Experiment
from degan.storage.runs.events import POLLED_ENDS
from degan.storage.runs.folder import METRICS, SETTINGS, STATS
from degan.utils.atomic import write_atomically
from degan.utils.logs import EVENTS, LOG, add_timestamps


class Mirror:
    """Writes the snapshots of `launch.status.remote` into a folder, which may already hold earlier snapshots.

    Args:
        records_ends: record the workers that drop out as a launcher would. A study keeps its sites' states elsewhere.
    """

    def __init__(self, folder: Path, settings: Experiment, records_ends: bool = False) -> None:
        self._records_ends = records_ends
        self.folder = folder
        self._labels = Labels.of(settings)
        # The last recorded state by worker, and the last recorded step by (worker, metric); "" means the statistics.
        self._states: dict[int, str] = {}
        self._last_steps: dict[tuple[int, str], int] = {}
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / SETTINGS, without_passwords(degan.settings.dump(settings)))
        (folder / METRICS).touch()

    def note(self, look: Mapping[str, Any]) -> None:
        """Record what is new in a snapshot."""
        for status in look["workers"]:
            worker = status["worker"]
            state = status["state"]
            why = status["why"]
            if self._states.get(worker) != state:
                self._states[worker] = state
                _append(
                    self.folder / LOG,
                    add_timestamps(f"{self._labels.short(worker)}: {state}{f' ({why})' if why else ''}"),
                )
                if self._records_ends:
                    self._record_state(worker, state, why)
            if self._is_new(worker, "", status["stats"]):
                _append(self.folder / f"w{worker}" / STATS, json.dumps(status["stats"]) + "\n")
            for name, line in status["metrics"].items():
                self._record_metric(worker, name, line)

    def _record_state(self, worker: int, state: str, why: str) -> None:
        event: dict[str, Any] = {"event": "returned", "worker": worker}
        if state in POLLED_ENDS:
            name = self._labels.name(worker)
            sentence = f"{name} does not answer: {why}" if why else f"{name} is gone: it was stopped, or has died"
            event |= {"event": state, "why": sentence}
        _append(self.folder / EVENTS, json.dumps(event) + "\n")

    def _record_metric(self, worker: int, name: str, line: dict[str, Any]) -> None:
        if self._is_new(worker, name, line):
            _append(self.folder / METRICS, json.dumps(line) + "\n")

    def _is_new(self, worker: int, name: str, line: dict[str, Any]) -> bool:
        step = line.get("step")
        if not isinstance(step, int) or self._last_steps.get((worker, name)) == step:
            return False
        self._last_steps[worker, name] = step
        return True


def _append(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    with open(path, "a", encoding="utf-8") as file:
        file.write(text)
