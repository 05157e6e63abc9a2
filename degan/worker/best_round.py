"""A worker's part in the choice of the best round: its figure, the common choice, and the model of that round.

Workers that end with one model choose together (`degan.runtime.validation_board`). Any other worker, and one whose
figures must not leave because the run has noise, chooses by its own figures.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch

from degan import user_code
from degan.errors import UsageError
from degan.metrics.metric import Metric
from degan.runtime import final_model
from degan.runtime.mode import Mode
from degan.runtime.validation_board import ValidationBoard
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs import choice as choices
from degan.storage.runs import outgoing
from degan.storage.runs.choice import Choice, Figure, Record
from degan.storage.runs.metrics import kind_of
from degan.storage.runs.provenance import BEST, Model
from degan.storage.runs.verdict import LARGEST
from degan.training import build
from degan.training.learner import Learner
from degan.worker.setup import Setup
from peers.bus.door import Bus


class BestRound:
    """Only the main thread calls it.

    Args:
        home: the worker's folder.
        is_stopped: whether the user has asked this worker to leave.

    Attributes:
        choice: the newest one.
    """

    def __init__(
        self,
        setup: Setup,
        mode: Mode,
        checkpoints: Checkpoints,
        home: Path,
        log: Callable[[str], None],
        is_stopped: Callable[[], bool],
    ):
        self._setup, self._settings, self._mode = setup, setup.settings, mode
        self._checkpoints, self._home, self._log = checkpoints, home, log
        is_common = mode.bus is not None and outgoing.is_sent(self._settings, "validation")
        self._board = ValidationBoard(mode.bus, self._settings, log, is_stopped) if is_common and mode.bus else None
        self._curve: dict[int, float] = {}
        self.choice = Choice()

    def begin(self, step: int) -> None:
        """Training begins after `step`; `choice` is that of the checkpoint that was loaded. Raises BusError."""
        record = choices.read(self._home)
        self._curve = {at: value for at, value in record.curve.items() if at <= step} if record else {}
        if record is not None:
            self._write()
        if self._board is not None:
            self._board.begin(step, self.choice, has_figures=bool(self._setup.found.valid))

    def judge(self, step: int, metric: Metric | None) -> None:
        """Choose after the evaluation of a step; `metric` is this worker's figure, if it has one. Raises BusError."""
        figure, before = None, self.choice
        if metric is not None and isinstance(metric.value, float):
            kind = kind_of(metric.name)
            before = msgspec.structs.replace(before, metric=kind.word, better=kind.better)
            if abs(metric.value) < math.sqrt(LARGEST):
                figure = Figure(self._setup.worker, metric.value, sum(self._setup.found.valid))
                self._curve[step] = metric.value
            else:
                user_code.warn(
                    f"{kind.word} is not finite on this worker's validation data, which then chooses nothing"
                )

        if before.step >= step:
            # A resumed run shows its last step again, and a slow worker has taken the choice of a later round.
            return
        if self._board is not None:
            self.choice = self._board.judge(step, before, figure)
        elif metric is not None:
            self.choice = before.after(step, [figure] if figure else [], self._settings.run.patience)
        if before.is_outdated(self.choice.figures):
            self._log(f"warning: the validation data has changed, so the best step is chosen anew from step {step:,}")
        if self.choice.step:
            self._write()

    def has_ended(self, step: int) -> bool:
        """Whether `run.patience` ends the run after this step."""
        return self.choice.ended is not None and step >= self.choice.ended

    def end(self) -> None:
        """After the last step: say which round is the best."""
        choice = self.choice
        if self._board is not None:
            self._board.end()
        if choice.ended:
            self._log(
                f"ended early at step {choice.ended:,}: {choice.stale} evaluations without progress (run.patience)"
            )
        if choice.best is not None:
            whose = f", the mean of {len(choice.figures)} workers" if len(choice.figures) > 1 else ""
            self._log(f"the best step is {choice.best:,}: validation {choice.metric} {choice.value:.4g}{whose}")
        elif self._settings.run.patience:
            self._log("warning: run.patience has had no effect, because no worker has had a validation figure")

    @property
    def values(self) -> dict[str, Any]:
        """For a checkpoint."""
        return {choices.IN_CHECKPOINT: msgspec.to_builtins(self.choice)} if self.choice.step else {}

    def _write(self) -> None:
        with contextlib.suppress(OSError):
            choices.write(self._home, Record(self.choice, self._curve))

    # --- the model of the best round, for the organiser and for workers that were away ----------

    def models(self, last_step: int) -> dict[str, Model]:
        """For the mark of a finished worker: the digest of the best model, if it has that and may name it."""
        learner, best = self._best_learner(last_step), self.choice.best
        return {} if learner is None or best is None else final_model.models_of(self._settings, learner, {}, best, BEST)

    def give(self, bus: Bus, last_step: int, is_needed: bool) -> dict[str, Model]:
        """Leave the best model at our node, unless it is the final one; returns as `models`. Raises BusError.

        Args:
            is_needed: whether it is left also where another worker with the same model leaves its copy.
        """
        learner, best = self._best_learner(last_step), self.choice.best
        if learner is None or best is None:
            return {}
        holders = {one.worker for one in self.choice.figures} & (self._board.present() if self._board else frozenset())
        is_giver = not self._mode.is_shared or len(bus.servers) > 1 or self._setup.worker == min(holders, default=-1)
        if best != last_step and (is_needed or is_giver or not holders):
            classes = len(self._setup.classes)
            final_model.give(bus, self._settings, learner, self._setup.facts, {}, classes=classes, board=BEST)
        return final_model.models_of(self._settings, learner, {}, best, BEST)

    def _best_learner(self, last_step: int) -> Learner | None:
        best = self.choice.best
        if best is None or not outgoing.is_sent(self._settings, BEST):
            return None
        return self._setup.learner if best == last_step else self._learner_at(best)

    def learn(self, bus: Bus, last_step: int) -> None:
        """Take the best round that the finished workers name, as a worker does that was away at the end."""
        votes = final_model.vote(bus, self._settings, BEST)
        if (best := votes.step) is not None and best != self.choice.best:
            self.choice = Choice(step=last_step, best=best)
        if last_step < self._settings.run.steps:
            self.choice = msgspec.structs.replace(self.choice, step=last_step, ended=last_step)
        if self.choice.step:
            self._write()

    def take(self, bus: Bus, last_step: int) -> None:
        """Save the best model of the others, if this worker lacks it. Its final checkpoint must be there."""
        best = self.choice.best
        if best is None or best in self._checkpoints.steps() or not outgoing.is_sent(self._settings, BEST):
            return
        # Local tensors stay as this worker has trained them.
        learner = self._learner_at(last_step)
        if learner is not None and final_model.take(bus, self._settings, learner, self._setup.facts, board=BEST):
            setup = dataclasses.replace(self._setup, learner=learner)
            self._checkpoints.save(setup.checkpoint(best, ({}, {}), is_taken=True))

    def _learner_at(self, step: int) -> Learner | None:
        """Another learner, with the checkpoint of a step; None where this worker does not have that."""
        if step not in self._checkpoints.steps():
            return None
        settings, setup = msgspec.structs.replace(self._settings, init_from=None), self._setup
        try:
            learner = build.build(
                settings, setup.learner.sample_shape, len(setup.classes), setup.worker, torch.device("cpu")
            )
            checkpoint = self._checkpoints.load(step)
            model = checkpoint.completed(next(iter(learner.modules.values())))
            for name, module in learner.modules.items():
                learner_state.load_tensors(module, learner_state.below(f"{name}.", model))
        except (UsageError, ValueError) as error:
            self._log(f"the checkpoint of step {step} cannot be handed over: {error}")
            return None
        return learner
