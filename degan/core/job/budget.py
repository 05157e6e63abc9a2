"""Counts what a worker spends of `run.minutes` and `run.epochs`, and agrees on the run's length with its peers.

`degan.training.run_length` has the arithmetic. Without these settings the length is `run.steps`, and nothing is sent.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from degan.core.job.workload import Workload
from degan.core.runtime.mode import Mode
from degan.core.runtime.poll import Poll, PollPost
from degan.storage.runs.records import PLANNED_STEPS
from degan.training.run_length import RunLength, Segment, Spent
from degan.utils.structs import convert_or_none

CHECKPOINT_KEY = "budget"


class BudgetPoll(Poll[RunLength, Spent]):
    board_name = "budget"
    subject = "progress report"
    post_type = PollPost[RunLength, Spent]

    def _settles(self, choice: RunLength, step: int) -> bool:
        # After a partition, each side of a graph has its own estimate. The side that is due first adopts the other's.
        return choice.step >= step or (choice.last >= step if choice.due is None else choice.due > step)


class SavedBudget(msgspec.Struct, frozen=True):
    step: int
    length: RunLength
    spent: Spent


class Budget:
    """One worker's side; it alone changes `Mode.length`. Not thread-safe."""

    def __init__(
        self,
        workload: Workload,
        mode: Mode,
        log: Callable[[str], None],
        is_stopped: Callable[[], bool],
        now: Callable[[], float] = time.monotonic,
    ):
        self._workload = workload
        self._settings = workload.settings
        self._mode = mode
        self._log = log
        self._is_stopped = is_stopped
        self._now = now
        bus = mode.bus if self._settings.run.budget else None
        self._poll = None if bus is None else BudgetPoll(bus, mode.company, self._settings, log, is_stopped)
        self._saved: SavedBudget | None = None
        # The step and the training time of the loaded checkpoint.
        self._loaded_step = 0
        self._trained_s = 0.0
        # When the run would have begun without any pause, and `Workload.drawn` at the newest estimate.
        self._began_s = now()
        self._counted = 0
        # The clock after the newest step. A run that is extended does not pay for its last evaluation.
        self._seconds = 0.0

    def last_step_of(self, values: Mapping[str, Any]) -> int:
        """The run's last step by a checkpoint's values, under the present limits."""
        saved = convert_or_none(values.get(CHECKPOINT_KEY), SavedBudget)
        return self._settings.run.steps if saved is None else saved.length.resumed(self._settings, saved.step).last

    def load(self, values: Mapping[str, Any], step: int, trained_s: float) -> None:
        self._loaded_step = step
        self._trained_s = trained_s
        self._saved = convert_or_none(values.get(CHECKPOINT_KEY), SavedBudget)

    def values(self, step: int) -> dict[str, Any]:
        """The entries for `Checkpoint.values`."""
        if not self._settings.run.budget:
            return {}
        saved = SavedBudget(step, self._mode.length, self._spent())
        return {CHECKPOINT_KEY: msgspec.to_builtins(saved), PLANNED_STEPS: saved.length.last}

    def begin(self, step: int) -> None:
        """Start the clock after `step`. A joiner takes the length from its peers. Raises BusError."""
        self._began_s = self._now()
        self._counted = self._workload.drawn
        report = None
        if (saved := self._saved) is not None and saved.step == step:
            self._mode.length = saved.length.resumed(self._settings, step)
            self._seconds = saved.spent.seconds
            self._began_s -= self._seconds
            self._counted -= saved.spent.drawn
        elif self._settings.run.budget and step and step == self._loaded_step:
            # The run had no budget so far. Its steps count, or the schedule would begin again.
            self._seconds = self._trained_s
            self._began_s -= self._seconds
            report = msgspec.structs.replace(self._spent(), drawn=self._workload.drawn)

        if self._poll is not None:
            self._poll.begin(self._mode.length.step, self._mode.length)
        # The peers may not wait for a joiner yet, so a report from it could reach only some of them.
        while (due := self._mode.length.due) is not None and due <= step and not self._is_stopped():
            self._agree(due, step, report)

    def update(self, step: int) -> None:
        """After a step and its synchronisation, estimate the length again if that is due. Raises BusError."""
        self._seconds = self._now() - self._began_s
        if step == self._mode.length.due:
            self._agree(step, step, self._spent())
        if step == self._mode.length.step:
            self._counted = self._workload.drawn

    def learn(self, last_step: int) -> None:
        """Adopt the last step of workers that have finished without this one."""
        segments = (Segment(0, 0.0, last_step),)
        self._mode.length = msgspec.structs.replace(self._mode.length, segments=segments, due=None)

    def end(self, step: int, warn: Callable[[str], None]) -> None:
        """Log which limit has ended the run."""
        run, length = self._settings.run, self._mode.length
        if self._poll is not None:
            self._poll.end()
        if not run.budget or step < length.last:
            return
        if length.limit == "run.steps":
            warn(f"warning: run.steps ({run.steps:,}) has ended the run before {run.budget}; set run.steps: null")
        else:
            self._log(f"{length.limit} has ended the run at {self._settings.unit} {step:,}")

    def _spent(self) -> Spent:
        workload = self._workload
        return Spent(workload.worker, self._seconds, workload.drawn - self._counted, workload.samples)

    def _agree(self, due: int, step: int, spent: Spent | None) -> None:
        def estimate(length: RunLength, reports: list[Spent]) -> RunLength:
            return length.after(step, reports, self._settings.optimiser.warm_up)

        if self._poll is None:
            self._mode.length = estimate(self._mode.length, [spent] if spent else [])
        else:
            self._mode.length = self._poll.decide(due, self._mode.length, spent, estimate)
        self._began_s = min(self._began_s, self._now() - self._mode.length.seconds)
