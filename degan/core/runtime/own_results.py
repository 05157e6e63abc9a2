"""Hides the results of other histories. A Redis outlives a run, and the next run may have the same name and settings.

Every model that stays at a node is found through a finish mark, which names its history:

    this worker has a history       it sees the marks of that history
    it has none yet                 it sees all marks, except those of a history that its own number has finished

In the second case the worker is either late for a run, or begins another one. Its number finishes a run only once.
"""

from typing import Any

from degan.settings.schema.experiment import Experiment
from degan.storage.runs.provenance import FinishMark, read_marks
from peers.bus.interface import Bus
from peers.membership.sides import History


class OwnResults:
    """A `peers.bus.interface.Bus` that shows only the finish marks of a worker's history."""

    def __init__(self, bus: Bus, settings: Experiment, history: History):
        self._bus = bus
        self._settings = settings
        self._history = history

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    def get_finish_marks(self) -> dict[int, bytes]:
        raw = self._bus.get_finish_marks()
        marks = read_marks(self._settings, raw)
        return {slot: raw[slot] for slot, mark in marks.items() if self._is_own(mark, marks.get(self._bus.worker))}

    def _is_own(self, mark: FinishMark, earlier: FinishMark | None) -> bool:
        """`earlier` is the mark under this worker's number."""
        history = self._history
        is_named = bool(mark.provenance.history)
        if history.incarnations or (history.identity and is_named):
            return not mark.names.isdisjoint(history.names)
        return earlier is None or not earlier.fits or (is_named and mark.names.isdisjoint(earlier.names))
