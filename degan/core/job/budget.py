"""Counts what a worker spends of `run.minutes` and `run.epochs`, and agrees on the run's length with its peers.

`degan.training.optim.run_length` has the arithmetic. Without these settings the length is `run.steps`, and nothing is
sent, unless an extension has begun the two stages of a generator again.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec

from degan.core.job.workload import Workload
from degan.core.runtime.mode import Mode
from degan.core.runtime.peer_runner import PeerRunner
from degan.core.runtime.poll import Poll, PollPost
from degan.settings import Experiment, extending
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.run import Run
from degan.storage.artifacts.checkpoints import Checkpoint
from degan.storage.runs import choice
from degan.storage.runs.records import PLANNED_STEPS
from degan.training.optim.run_length import RunLength, Segment, Spent
from degan.utils.structs import convert_or_none

CHECKPOINT_KEY = "budget"


class BudgetPoll(Poll[RunLength, Spent]):
    board_name = "budget"
    subject = "progress report"
    post_type = PollPost[RunLength, Spent]

    def _settles(self, choice: RunLength, step: int) -> bool:
        # After a partition, each side of a graph has its own estimate. The side that is due first adopts the other's.
        return choice.step >= step or (choice.last >= step if choice.due is None else choice.due > step)

    def _succeed(self, before: RunLength, chosen: RunLength) -> RunLength:
        return before.followed_by(chosen, self._settings.optimiser.warm_up)

    def _merge_choices(self, own: RunLength, other: RunLength) -> RunLength:
        return other if (other.step, other.restarted_at) > (own.step, own.restarted_at) else own


class SavedBudget(msgspec.Struct, frozen=True):
    """`report` is the worker's contribution to an estimate that was still open."""

    step: int
    length: RunLength
    spent: Spent
    report: Spent | None = None


def has_finished(settings: Experiment, step: int, values: Mapping[str, Any]) -> bool:
    """Whether the checkpoint of this step, which has these values, is the end of the run under the present limits."""
    saved = convert_or_none(values.get(CHECKPOINT_KEY), SavedBudget)
    last = settings.run.steps if saved is None else saved.length.resumed(settings, saved.step).last
    return step >= last or bool(settings.run.early_stopping and choice.from_checkpoint(values).ended)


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
        self._is_needed = bool(self._settings.run.budget) or extending.restarts_stages(self._settings)
        bus = mode.bus if self._is_needed else None
        self._poll = None if bus is None else BudgetPoll(bus, mode.company, self._settings, log, is_stopped)
        self._saved: SavedBudget | None = None
        # When the run would have begun without any pause, and `Workload.drawn` at the newest estimate.
        self._began_s = now()
        self._counted = 0
        # The clock after the newest step. A run that is extended does not pay for its last evaluation.
        self._seconds = 0.0
        # This worker's report for the estimate that is open.
        self._report: Spent | None = None
        # The time waited for peers so far; None once those that have resumed with this worker have the model.
        self._start_wait_s: float | None = None

    def load(self, checkpoint: Checkpoint, trained_s: float) -> None:
        self._saved = convert_or_none(checkpoint.values.get(CHECKPOINT_KEY), SavedBudget)
        if self._saved is None:
            # The run has had no budget so far. Its steps count, or the schedule would begin again.
            steps = checkpoint.agreed.get("run.steps", self._settings.run.steps)
            spent = Spent(self._workload.worker, trained_s, 0, 0)
            self._saved = SavedBudget(checkpoint.step, RunLength.at_start(Run(steps=steps)), spent)

    @property
    def was_finished(self) -> bool:
        """Whether the loaded checkpoint has ended the run, under the limits of that time."""
        return self._saved is not None and self._saved.step >= self._saved.length.last

    def values(self, step: int) -> dict[str, Any]:
        """The entries for `Checkpoint.values`."""
        length = self._mode.length
        values = extending.plan_of(self._settings)
        if not self._settings.run.budget and not length.restarted_at:
            return values
        saved = SavedBudget(step, length, self._spent(), self._report)
        return values | {CHECKPOINT_KEY: msgspec.to_builtins(saved), PLANNED_STEPS: length.last}

    def begin(self, step: int) -> None:
        """Start the clock after `step`. A joiner takes the length from its peers. Raises BusError."""
        if not self._is_needed:
            return
        self._began_s = self._now()
        self._counted = self._workload.drawn
        if (saved := self._saved) is not None and saved.step == step:
            self._restore(saved)
        if self._poll is not None and not self._settings.run.budget:
            self._share_restart(self._poll, step)
        elif self._poll is not None:
            self._poll.begin(self._mode.length.step, self._mode.length)

        # A joiner has no report: the peers may not wait for it yet, so one could reach only some of them.
        while (due := self._mode.length.due) is not None and due <= step and not self._is_stopped():
            self._adopt(self._decide(due, step))

    @contextlib.contextmanager
    def starting(self, step: int) -> Iterator[None]:
        """Wrap the admission of joiners after `step`. Neither it nor the later wait for their downloads counts."""
        paused_at_s = self._now()
        yield
        self._began_s += self._now() - paused_at_s
        if step and self._poll is not None:
            self._start_wait_s = self._waited_s()

    def _discount_start(self) -> None:
        if self._start_wait_s is None:
            return
        wait_s = self._waited_s()
        self._began_s += wait_s - self._start_wait_s
        self._start_wait_s = wait_s if self._mode.company().returning else None

    def _waited_s(self) -> float:
        return self._mode.meeting.pattern.roster.wait_s if isinstance(self._mode, PeerRunner) else 0.0

    def _restore(self, saved: SavedBudget) -> None:
        length = self._mode.length = saved.length.resumed(self._settings, saved.step)
        self._seconds = saved.spent.seconds
        self._began_s -= self._seconds
        if length.step:
            self._counted -= saved.spent.drawn
        else:
            self._counted = 0
        if length.due is not None and length.due <= saved.step:
            self._report = saved.report if length.step else self._spent()

    def _share_restart(self, poll: BudgetPoll, step: int) -> None:
        """With counted steps, the peers must only tell a joiner when the two stages have begun again."""
        if step:
            self._mode.length = poll.newest(self._mode.length)
        if self._mode.length.restarted_at:
            poll.begin(0, self._mode.length)

    def is_sync_point(self, step: int) -> bool:
        """Whether the workers must meet after this step, for an estimate. Those that exchange in each step need not."""
        length = self._mode.length
        return step == length.due and not (length.lag and isinstance(self._settings.mode, PartialExchange))

    def update(self, step: int) -> None:
        """After a step and its synchronisation, report or use an estimate if that is due. Raises BusError."""
        self._discount_start()
        self._seconds = max(self._seconds, self._now() - self._began_s)
        length = self._mode.length
        if length.due is not None and step >= length.due:
            self._advance_estimate(length, length.due, step)
        elif step == length.step:
            # This worker replays its steps with a later estimate.
            self._counted = self._workload.drawn

    def _advance_estimate(self, length: RunLength, due: int, step: int) -> None:
        if self._report is None:
            self._report = self._spent()
        if self._poll is None or not length.lag:
            self._adopt(self._decide(due, step))
            return
        if not self._poll.is_open:
            self._poll.submit(due, length, self._report, partial(self._estimate, step))
        if step >= due + length.lag:
            self._adopt(self._poll.result())

    def learn(self, last_step: int) -> None:
        """Adopt the last step of workers that have finished without this one."""
        segments = (Segment(0, 0.0, last_step),)
        self._mode.length = msgspec.structs.replace(self._mode.length, segments=segments, due=None)

    def end(self, step: int, warn: Callable[[str], None]) -> None:
        """Log which limit has ended the run."""
        run, length = self._settings.run, self._mode.length
        if self._poll is not None:
            self._poll.end()
        self.check_extended(step, warn)
        if not run.budget or step < length.last:
            return
        if length.limit == "run.steps":
            warn(f"warning: run.steps ({run.steps:,}) has ended the run before {run.budget}; set run.steps: null")
        else:
            self._log(f"{length.limit} has ended the run at {self._settings.unit} {step:,}")

    def check_extended(self, step: int, warn: Callable[[str], None]) -> None:
        """At the end, warn of a length that has changed since the loaded checkpoint, but has had no effect."""
        saved = self._saved
        if saved is None or saved.step != step or saved.length.limits == self._settings.run.limits:
            return
        length = saved.length.resumed(self._settings, step)
        if step >= length.last:
            warn(f"warning: the limits have changed, but nothing is left to train; raise {length.limit}")

    def close(self) -> None:
        if self._poll is not None:
            self._poll.close()

    def _spent(self) -> Spent:
        workload = self._workload
        drawn = workload.drawn - self._counted
        return Spent(workload.worker, self._seconds, drawn, workload.samples, may_lag=self._poll is not None)

    def _estimate(self, step: int, length: RunLength, reports: list[Spent]) -> RunLength:
        """The reports are those of the step that was due, except in the first estimate of a run that is under way."""
        if reports and length.step and length.due is not None:
            step = length.due
        return length.after(step, reports, self._settings.optimiser.warm_up)

    def _decide(self, due: int, step: int) -> RunLength:
        if self._poll is None:
            return self._estimate(step, self._mode.length, [self._report] if self._report else [])
        return self._poll.decide(due, self._mode.length, self._report, partial(self._estimate, step))

    def _adopt(self, length: RunLength) -> None:
        if length == self._mode.length:
            # The user has stopped this worker before the estimate was made.
            return
        if self._report is not None:
            self._counted += self._report.drawn
        self._mode.length, self._report = length, None
        self._began_s = min(self._began_s, self._now() - length.seconds)
