"""The length of a run in steps, and its position in the learning rate schedule. There is no I/O here.

With `run.minutes` or `run.epochs` the last step is not known in advance. At about fifteen steps the workers pool what
they have spent, and estimate it again. Between two estimates the run is one of counted steps. So all workers have the
same learning rates in each step, which replicas that exchange gradients need to stay equal.

Invariants: an estimate never changes the rates of an earlier step, and no worker passes `due` without a new one. If the
estimate stays the same, as for epochs of counted steps, the rates are bitwise those of that `run.steps`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from degan.settings.schema.base import Natural
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Optimiser
from degan.settings.schema.run import Run
from degan.training import schedule

Amount = Annotated[float, msgspec.Meta(ge=0, le=1e18)]

# The first steps have an untypical speed, so an estimate holds for at most this multiple of the steps so far.
MAX_GROWTH = 3
# It also holds for at most this share of the run, and for half of the rest.
MAX_SHARE = 0.15
# The estimate is final once this share of a limit is spent.
FINAL_SHARE = 0.97


class Spent(msgspec.Struct, frozen=True, array_like=True):
    """A worker's clock since the run began, the samples that it has drawn since the last estimate, and all it has."""

    worker: Natural
    seconds: Amount
    drawn: Natural
    samples: Natural


class Segment(NamedTuple):
    """After the step `after`, the decay runs evenly from `progress` to its end after the step `last`."""

    after: int
    progress: float
    last: int


class RunLength(msgspec.Struct, frozen=True, kw_only=True):
    """What the workers have agreed on.

    Attributes:
        limits: `run.steps`, `run.minutes` and `run.epochs`.
        step, seconds, epochs: the step of the newest estimate, and what was spent by then.
        due: the step of the next estimate; None if `last` is final.
    """

    limits: tuple[int, float | None, float | None]
    segments: Annotated[tuple[Segment, ...], msgspec.Meta(min_length=1)]
    step: Natural = 0
    seconds: Amount = 0.0
    epochs: Amount = 0.0
    due: Natural | None = None

    @classmethod
    def at_start(cls, run: Run) -> RunLength:
        due = 1 if run.budget and run.steps > 1 else None
        return cls(limits=run.limits, segments=(Segment(0, 0.0, run.steps),), due=due)

    @property
    def last(self) -> int:
        return self.segments[-1].last

    def rate_share(self, optimiser: Optimiser, step: int) -> float:
        """The factor on the learning rates; a step outside the run counts as the nearest one within it."""
        step = min(max(step, 1), self.last)
        if step <= optimiser.warm_up:
            return step / optimiser.warm_up
        return schedule.decay(optimiser, self.progress(optimiser, step))

    def progress(self, optimiser: Optimiser, step: int) -> float:
        """The share of the run, without its warm-up, that precedes a step."""
        return self._progress(min(max(step, 1), self.last) - 1, optimiser.warm_up)

    def _progress(self, done: int, warm_up: int) -> float:
        after, progress, last = next(one for one in reversed(self.segments) if one.after <= done)
        after = max(after, warm_up)
        return progress if done <= after else progress + (1 - progress) * ((done - after) / (last - after))

    def after(self, step: int, spent: Sequence[Spent], warm_up: int) -> RunLength:
        """The estimate after `step`. If nobody has reported, the next step makes it."""
        if not spent:
            return replace(self, step=step, due=step + 1 if step + 1 < self.last else None)

        epochs = sum(one.drawn for one in spent) / max(1, sum(one.samples for one in spent))
        seconds = max(self.seconds, *(one.seconds for one in spent))
        now = replace(self, step=step, seconds=seconds, epochs=self.epochs + epochs)
        left = now._steps_left(since=self)
        if not self.step:
            segments: tuple[Segment, ...] = (Segment(0, 0.0, step + left),)
        elif step + left == self.last:
            segments = self.segments
        else:
            # The position follows from what is spent, so that the error of an estimate does not outlast it.
            done = min(1.0, max(*now._shares(), step / self.limits[0])) * (step + left)
            progress = max(0.0, done - warm_up) / max(1, step + left - warm_up)
            segments = (*self.segments, Segment(step, progress, step + left))

        # The recent steps may have had no evaluation, and the next ones may have one.
        soonest = min(left, now._steps_left())
        interval = max(1, min(MAX_GROWTH * step, int(MAX_SHARE * (step + left)), soonest // 2))
        is_final = interval >= left or (max(now._shares()) >= FINAL_SHARE and left <= 2 * soonest)
        return replace(now, segments=segments, due=None if is_final else step + interval)

    def resumed(self, settings: Experiment, step: int) -> RunLength:
        """The length at a resume after `step`. Other limits stretch the whole decay, as `run.steps` does."""
        fresh = RunLength.at_start(settings.run)
        if self.limits == fresh.limits:
            return self
        if not settings.run.budget or not self.step:
            return fresh
        changed = replace(self, limits=fresh.limits)
        last = max(step, self.step + changed._steps_left())
        return replace(changed, segments=(Segment(0, 0.0, last),), due=step + 1 if step + 1 < last else None)

    @property
    def limit(self) -> str:
        """The setting that ends the run."""
        of_time, of_epochs = self._shares()
        return "run.steps" if self.last == self.limits[0] else "run.minutes" if of_time > of_epochs else "run.epochs"

    def _shares(self) -> tuple[float, float]:
        """How much of the minutes and of the epochs is spent."""
        _, minutes, epochs = self.limits
        return self.seconds / 60 / (minutes or math.inf), self.epochs / (epochs or math.inf)

    def _steps_left(self, since: RunLength | None = None) -> int:
        """The steps to the first limit, at the mean speed since an earlier estimate, or since the start."""
        steps = self.step - (since.step if since else 0)
        before = since._shares() if since else (0.0, 0.0)
        by_time, by_epochs = (
            (1 - share) * steps / (share - earlier) if share > earlier else math.inf
            for share, earlier in zip(self._shares(), before, strict=True)
        )
        # One slow step must not end the run early; with two left, the next step estimates again.
        by_time = max(by_time, 2) if self._shares()[0] < FINAL_SHARE else by_time
        # A rounding error must not add a step.
        return max(0, math.ceil(round(min(by_time, by_epochs, self.limits[0] - self.step), 6)))
