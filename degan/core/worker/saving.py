"""A worker's saves. A stop saves first, and alone:

    request -> the ordinary stop, if it is quick
            -> else an interim checkpoint, without Redis or peers -> the ordinary stop, whose checkpoint replaces it

An ordinary checkpoint lies between two steps, and may need Redis for what is in flight. An interim one is written at a
safe point: between two batches, in a wait, or while a script takes its pass. It has the number of the last finished
step, and nothing that is in flight. So a resume from it is not bitwise the run that never stopped.

Invariant: an interim checkpoint changes nothing in the training that continues.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

from degan.core.runtime.mode import Mode
from degan.core.worker.hooks import Site
from degan.core.worker.stop import Stop
from degan.errors import UsageError
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.folder import INTERIM_KEY, RUINED_KEY
from degan.utils.logs import Activity
from peers import activity, timesheet

# How long the ordinary stop may take before the worker saves alone.
QUICK_STOP_S = 2.0
# Later steps are saved too, after so many seconds, and so many times the duration of a save.
REPEAT_S, REPEAT_FACTOR = 10.0, 10


class Saver:
    """Saves one incarnation, on its training thread.

    Args:
        values: returns the loop's entries for the checkpoint of a step.

    Attributes:
        step: the last finished step.
        is_final: whether the learner has the run's final model.
    """

    def __init__(
        self, site: Site, mode: Mode, checkpoints: Checkpoints, stop: Stop, values: Callable[[int], dict[str, Any]]
    ):
        self._workload = site.workload
        self._health = site.history.health
        self._log = site.console.log
        self._mode = mode
        self._checkpoints = checkpoints
        self._stop = stop
        self._values = values
        self._activity = activity.current()
        self._due_s = math.inf
        self._is_saving = self.is_final = False
        self.step = 0

    def save(self, step: int, waits: bool = True) -> None:
        """Save an ordinary checkpoint; see `Checkpoints.save`. Also raises as `Mode.state`."""
        is_ruined = self._health.is_ruined
        values = self._values(step) | ({RUINED_KEY: True} if is_ruined else {})
        with activity.doing(timesheet.SAVING):
            state = self._mode.state()
        with self._saving():
            checkpoint = self._workload.checkpoint(step, state, **values)
            self._checkpoints.save(checkpoint, self._stop.isolation.may_prune and not is_ruined, waits)

    def try_to_save(self, step: int) -> None:
        """Save while the run continues."""
        if self._health.needs_reset:
            return
        try:
            self.save(step, waits=False)
        except UsageError as error:
            self._log(f"{error}; continuing without it")

    @contextlib.contextmanager
    def _saving(self) -> Iterator[None]:
        self._is_saving = True
        try:
            with activity.doing(timesheet.SAVING):
                yield
        finally:
            self._is_saving = False

    @contextlib.contextmanager
    def watching(self, step: int) -> Iterator[None]:
        """Wrap the training after `step`. A worker that is asked to stop then saves, whatever ends or delays it."""
        self.step = step
        self._activity.on_safe_point = self._at_safe_point
        try:
            yield
        except Exception:
            # A shutdown also ends Redis, and the processes that load the data.
            if self._stop.is_requested:
                self.save_interim()
            raise
        finally:
            self._activity.on_safe_point = lambda: None

    def _at_safe_point(self) -> None:
        if self._is_saving or not self._stop.is_requested:
            return
        began_s = time.monotonic()
        self._note_request()
        if began_s >= self._due_s:
            self.save_interim()
            self._due_s = began_s + max(REPEAT_S, REPEAT_FACTOR * (time.monotonic() - began_s))

    def _note_request(self) -> None:
        if self._due_s == math.inf:
            self._due_s = time.monotonic() + QUICK_STOP_S

    def save_interim(self) -> None:
        """Save alone, unless the last finished step is saved. A failure is only logged."""
        settings = self._workload.settings
        # The noise is calibrated to whole steps.
        if self._health.is_ruined or settings.has_epsilon or settings.mode.traits.has_noise:
            return
        try:
            with self._saving():
                newest = max(self._checkpoints.steps(), default=0)
                if self.step > newest:
                    self._write_interim(newest)
        except UsageError as error:
            self._log(f"{error}; continuing without it")

    def _write_interim(self, newest: int) -> None:
        with self._workload.paused(), self._mode.interim(self.step) as interim:
            if interim is None:
                return
            step, state = interim
            # A checkpoint of the last step marks the run as finished.
            if step > newest and (step < self._mode.length.last or self.is_final):
                checkpoint = self._workload.checkpoint(step, state, **self._values(step), **{INTERIM_KEY: True})
                self._checkpoints.save(checkpoint, self._stop.isolation.may_prune)
                self._log(f"saved an interim checkpoint of {self._workload.settings.unit} {step}")

    def status(self) -> tuple[Activity, str] | None:
        """What a stop waits for, for any thread; None without a request, or if the worker makes no progress."""
        if not self._stop.is_requested or self._activity.idle_s >= self._activity.limit_s:
            return None
        self._note_request()
        if self._is_saving or self._checkpoints.is_committing:
            return "saving", "writes a checkpoint"
        if self.step >= self._mode.length.last:
            return "stopping", "finishes the run"
        is_waiting = self._activity.timesheet.is_waiting and self._activity.busy_s < activity.FRESH_S
        doing = "waits for its peers in" if is_waiting else "is in"
        unit = self._workload.settings.unit
        saved = (
            f"has saved {unit} {self._checkpoints.committed}"
            if self._checkpoints.committed
            else "has saved nothing since its start"
        )
        return "stopping", f"{doing} {unit} {self.step + 1}, and {saved}"
