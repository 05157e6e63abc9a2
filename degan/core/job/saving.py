"""A worker's saves. A stop saves first, and alone:

    request -> the ordinary stop, if it is quick
            -> else an interim checkpoint, without Redis or peers -> the ordinary stop, whose checkpoint replaces it

An ordinary checkpoint lies between two steps, and may need Redis for what is in flight. An interim one is written at a
safe point: between two batches, in a wait, or while a script takes its pass. It has the number of the last finished
step, and nothing that is in flight. So a resume from it is not bitwise the run that never stopped.

During its pass a script may do anything with its tensors, such as swap in an EMA, so they are never read then. The
checkpoint is the first of these that exists: a copy from the top of a recent pass; the shared weights, with which the
worker resumes as a joiner would; none, so that the previous one stands.

Invariants: an interim checkpoint holds a state that the training had, and changes nothing in the training that
continues.
"""

import contextlib
import copy
import dataclasses
import math
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol, runtime_checkable

import numpy as np

from degan.core.job.hooks import Site
from degan.core.job.stop import Stop
from degan.core.job.workload import ModeState
from degan.core.runtime.mode import HasSharedModel, Mode
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs.folder import INTERIM_KEY, RUINED_KEY
from degan.utils.logs import Activity
from peers import activity, timesheet

# How long the ordinary stop may take before the worker saves alone.
QUICK_STOP_S = 2.0
# Later steps are saved too, after so many seconds, and so many times the duration of a save.
REPEAT_S, REPEAT_FACTOR = 10.0, 10
# The top of a pass is copied if it is this small: in the first passes, and then after so many times a copy's duration.
MAX_COPY_BYTES, FIRST_COPIES, COPY_FACTOR = 2**28, 16, 100


@runtime_checkable
class HasPasses(Protocol):
    """A workload whose tensors belong to the user's loop during a pass."""

    def call_before_pass(self, callback: Callable[[], None]) -> None:
        """Set the function that this thread calls just before each pass."""

    def has_state_of(self, step: int) -> bool:
        """Whether no later pass has touched the tensors."""

    def joiner_checkpoint(
        self, step: int, mode_state: ModeState, model: np.ndarray, previous: Checkpoint | None, **values: Any
    ) -> Checkpoint:
        """A checkpoint with a result of `shared_model`, and with the worker's own state from `previous`."""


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
        self.step = self._saved_step = self._copies = 0
        self._passes = site.workload if isinstance(site.workload, HasPasses) else None
        self._copy: Checkpoint | None = None
        self._copy_due_s = -math.inf

    def save(self, step: int, waits: bool = True, is_result: bool = False) -> None:
        """Save an ordinary checkpoint; see `Checkpoints.save`. Also raises as `Mode.state`."""
        is_ruined = self._health.is_ruined
        values = self._values(step) | ({RUINED_KEY: True} if is_ruined else {})
        with activity.doing(timesheet.SAVING):
            state = self._mode.state()
        with self._saving():
            checkpoint = self._workload.checkpoint(step, state, **values)
            may_prune = self._stop.isolation.may_prune and not is_ruined
            self._checkpoints.save(checkpoint, may_prune, waits, is_result and not is_ruined)
        self._saved_step, self._copy = step, None

    def try_to_save(self, step: int, is_best: bool = False) -> None:
        """Save while the run continues."""
        if self._health.needs_reset:
            return
        with self._checkpoints.reporting():
            self.save(step, waits=False, is_result=is_best)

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
        self.step = self._saved_step = step
        if self._passes is not None:
            self._passes.call_before_pass(self._before_pass)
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
            self._copy = None

    def _before_pass(self) -> None:
        self._at_safe_point()
        began_s = time.monotonic()
        if self.step <= self._saved_step or began_s < self._copy_due_s or not self._may_save_interim():
            return
        if self._copy_state():
            self._copies += 1
            if self._copies >= FIRST_COPIES:
                self._copy_due_s = began_s + COPY_FACTOR * (time.monotonic() - began_s)
        else:
            self._copy_due_s = math.inf

    def _copy_state(self) -> bool:
        """Keep an interim checkpoint in memory; returns False if it is too large."""
        # The weights, two moments of an optimiser, and the mode's shared weights.
        if 16 * self._workload.learner.size > MAX_COPY_BYTES:
            return False
        with self._saving(), self._mode.interim(self.step) as interim:
            if interim is not None and self._has_state_of(interim[0]):
                self._copy = None
                checkpoint = self._workload.checkpoint(*interim, **self._interim_values(interim[0]))
                if checkpoint.size_bytes > MAX_COPY_BYTES:
                    return False
                self._copy = _copy_of(checkpoint)
        return True

    def _at_safe_point(self) -> None:
        if self._is_saving or not self._stop.is_requested:
            return
        began_s = time.monotonic()
        self._note_request()
        if began_s >= self._due_s and not self._workload.learner.is_midway:
            self.save_interim()
            self._due_s = began_s + max(REPEAT_S, REPEAT_FACTOR * (time.monotonic() - began_s))

    def _note_request(self) -> None:
        if self._due_s == math.inf:
            self._due_s = time.monotonic() + QUICK_STOP_S

    def _may_save_interim(self) -> bool:
        settings = self._workload.settings
        # The noise is calibrated to whole steps.
        return not (self._health.is_ruined or settings.has_epsilon or settings.mode.traits.has_noise)

    def _has_state_of(self, step: int) -> bool:
        return not self._workload.learner.is_midway if self._passes is None else self._passes.has_state_of(step)

    def _interim_values(self, step: int) -> dict[str, Any]:
        return self._values(step) | {INTERIM_KEY: True}

    def save_interim(self) -> None:
        """Save alone, unless the last finished step is saved. A failure is only reported."""
        if not self._may_save_interim():
            return
        with self._checkpoints.reporting(), self._saving():
            newest = max(self._checkpoints.steps(), default=0)
            if self.step > newest:
                self._write_interim(newest)

    def _write_interim(self, newest: int) -> None:
        unit = self._workload.settings.unit
        with self._mode.interim(self.step) as interim:
            if interim is None:
                return
            step, state = interim
            # A checkpoint of the last step marks the run as finished.
            if step <= newest or (step >= self._mode.length.last and not self.is_final):
                return

            checkpoint, note = self._copy, ""
            if self._has_state_of(step):
                checkpoint = self._workload.checkpoint(step, state, **self._interim_values(step))
            elif checkpoint is None and self._copy_due_s == math.inf:
                checkpoint, note = self._joiner_checkpoint(step, state, newest), ", with the shared weights alone"

            if checkpoint is None or checkpoint.step <= newest:
                stands = f"the previous checkpoint, of {unit} {newest}, stands" if newest else "nothing is saved"
                self._log(f"no interim checkpoint, because {unit} {step + 1} is unfinished; {stands}")
                return
            self._checkpoints.save(checkpoint, self._stop.isolation.may_prune)
            self._log(f"saved an interim checkpoint of {unit} {checkpoint.step}{note}")

    def _joiner_checkpoint(self, step: int, state: ModeState, newest: int) -> Checkpoint | None:
        model = self._mode.shared_model() if isinstance(self._mode, HasSharedModel) else None
        if model is None or self._passes is None:
            return None
        previous = self._checkpoints.load(newest) if newest else None
        return self._passes.joiner_checkpoint(step, state, model, previous, **self._interim_values(step))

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


def _copy_of(checkpoint: Checkpoint) -> Checkpoint:
    """A copy on the CPU, without the frozen parameters: a pass may merge an adapter into them for a while."""
    model, optimiser = (
        {name: one.detach().to("cpu", copy=True) for name, one in tensors.items()}
        for tensors in (checkpoint.model, checkpoint.optimiser)
    )
    values = copy.deepcopy(checkpoint.values)
    return dataclasses.replace(checkpoint, model=model, optimiser=optimiser, values=values, frozen={})
