"""The length of a run in steps, and its position in the learning rate schedule. There is no I/O here.

With `run.minutes` or `run.epochs` the last step is not known in advance. At about fifteen steps the workers pool what
they have spent, and estimate it again. Between two estimates the run is one of counted steps. So all workers have the
same learning rates in each step, which replicas that exchange gradients need to stay equal.

The workers report after the step `due`, train on while the reports travel, and use the result `lag` steps later.

Invariants: an estimate never changes the rates up to `due + lag`, and no worker passes that step without it. If the
estimate stays the same, as for epochs of counted steps, the rates are bitwise those of that `run.steps`.
"""

import math
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from degan.settings import extending
from degan.settings.schema.base import Natural
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Optimiser
from degan.settings.schema.run import Run
from degan.training.optim import schedule

Amount = Annotated[float, msgspec.Meta(ge=0, le=1e18)]

# The first steps have an untypical speed, so an estimate holds for at most this multiple of the steps so far.
MAX_GROWTH = 3
# It also holds for at most this share of the run, and for half of the rest.
MAX_SHARE = 0.15
# The estimate is final once this share of a limit is spent.
FINAL_SHARE = 0.97
# A poll takes about ten round trips: 1 s on a home link, or 50 steps of a GPU.
MAX_LAG = 64


class Spent(msgspec.Struct, frozen=True, array_like=True):
    """A worker's clock since the run began, the samples that it has drawn since the last estimate, and all it has.

    Attributes:
        may_lag: whether it can train on while a poll is open. Otherwise no peer uses a `RunLength.lag`.
    """

    worker: Natural
    seconds: Amount
    drawn: Natural
    samples: Natural
    may_lag: bool = False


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
        lag: how many steps after `due` that estimate holds.
        extended_at: the step after which the limits have last changed.
        restarted_at: the step after which the two stages of the generator have last begun.
    """

    limits: tuple[int, float | None, float | None]
    segments: Annotated[tuple[Segment, ...], msgspec.Meta(min_length=1)]
    step: Natural = 0
    seconds: Amount = 0.0
    epochs: Amount = 0.0
    due: Natural | None = None
    lag: Natural = 0
    extended_at: Natural = 0
    restarted_at: Natural = 0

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
        progress = self.progress(optimiser, step)
        share = schedule.decay(optimiser, progress)
        if 0 < self.restarted_at < step:
            # The first stage has rested, as the second has before its turn.
            share = min(share, schedule.RESTART_FACTOR + progress / schedule.SECOND_STAGE / schedule.RESTART_SHARE)
        return share

    def progress(self, optimiser: Optimiser, step: int) -> float:
        """The share of the run, without its warm-up, that precedes a step; an extension may reset it."""
        return self._progress(min(max(step, 1), self.last) - 1, optimiser.warm_up)

    def _progress(self, done: int, warm_up: int) -> float:
        after, progress, last = next(one for one in reversed(self.segments) if one.after <= done)
        after = max(after, warm_up)
        return progress if done <= after else progress + (1 - progress) * ((done - after) / (last - after))

    def after(self, step: int, spent: Sequence[Spent], warm_up: int) -> RunLength:
        """The estimate from the reports of `step`; it holds `lag` steps later. Without any, the next step makes it."""
        if not spent:
            return replace(self, step=step, due=step + 1 if step + 1 < self.last else None, lag=0)

        epochs = sum(one.drawn for one in spent) / max(1, sum(one.samples for one in spent))
        seconds = max(self.seconds, *(one.seconds for one in spent))
        now = replace(self, step=step, seconds=seconds, epochs=self.epochs + epochs)
        left = now._steps_left(since=self)
        if self.lag:
            left = max(left, self.lag + 1)
        now = replace(now, segments=now._segments_until(step + left, warm_up, is_first=not self.step))

        # The recent steps may have had no evaluation, and the next ones may have one.
        soonest = min(left, now._steps_left())
        # An extension may have other machines, so its estimates begin as those of a new run.
        done = step - self.extended_at
        interval = max(self.lag + 1, min(MAX_GROWTH * done, int(MAX_SHARE * (done + left)), soonest // 2))
        is_spent = max(now._shares()) >= FINAL_SHARE and left <= 2 * soonest
        if self.extended_at and done < FINAL_SHARE * (done + left):
            is_spent = False
        if is_spent or interval >= left:
            return replace(now, due=None, lag=0)
        lag = min(MAX_LAG, interval // 2, (left - interval) // 4) if all(one.may_lag for one in spent) else 0
        return replace(now, due=step + interval, lag=lag)

    def _segments_until(self, last: int, warm_up: int, is_first: bool) -> tuple[Segment, ...]:
        """The segments for a new estimate of the last step."""
        if is_first:
            return self._even_segments(last)
        if last == self.last:
            return self.segments

        begin = self.step + self.lag
        if self.restarted_at:
            progress = self._progress(begin, warm_up)
        else:
            # The position follows from what is spent, so that the error of an estimate does not outlast it.
            done = min(last, max(*self._shares(), self.step / self.limits[0]) * last + self.lag)
            progress = max(0.0, done - warm_up) / max(1, last - warm_up)
        return (*self.segments, Segment(begin, progress, last))

    def _even_segments(self, last: int) -> tuple[Segment, ...]:
        if 0 < self.restarted_at < last:
            return Segment(0, 0.0, self.restarted_at), Segment(self.restarted_at, 0.0, last)
        return (Segment(0, 0.0, last),)

    def followed_by(self, other: RunLength, warm_up: int) -> RunLength:
        """`other`, with this one's rates for as long as they hold. They differ if a partition has parted the workers.

        A joiner uses the newest estimate at once, and must get the rates of the members, which are still in the lag.
        """
        if self.due is None or not self.lag:
            return other
        end = self.due + self.lag
        if other.last > end and tuple(one for one in other.segments if one.after < end) == self.segments:
            return other

        progress = other._progress(min(end, other.last - 1), warm_up)
        return replace(other, segments=(*self.segments, Segment(end, progress, max(other.last, end + 1))))

    def resumed(self, settings: Experiment, step: int) -> RunLength:
        """The length at a resume after `step`. Other limits stretch the whole decay, or run two stages again."""
        fresh = RunLength.at_start(settings.run)
        if self.limits == fresh.limits:
            return self

        if settings.run.budget and self.step:
            changed = replace(self, limits=fresh.limits)
            last = changed._last_after(self, step)
            if last == self.last:
                return changed
            changed = replace(changed, due=step + 1 if step + 1 < last else None, lag=0)
        else:
            changed, last = fresh, fresh.last

        restarted_at = step if self._must_restart(settings, step) else self.restarted_at
        changed = replace(changed, extended_at=step, restarted_at=restarted_at)
        return replace(changed, segments=changed._even_segments(last))

    def _last_after(self, before: RunLength, step: int) -> int:
        """The last step under new limits, for a run that has come as far as `step` under those `before`."""
        minutes, earlier_minutes = self.limits[1], before.limits[1]
        if minutes == earlier_minutes and self._steps_left() == before._steps_left():
            # Another limit still ends the run.
            return before.last
        has_time = self._shares()[0] < 1 and (step < before.last or self._shares()[0] < before._shares()[0])
        # The mean speed may be too low to see a short extension; with two steps left, the next one estimates again.
        least = step + 2 - self.step if has_time else 0
        return max(step, self.step + self._steps_left(least_by_time=least))

    def _must_restart(self, settings: Experiment, step: int) -> bool:
        """Whether new limits begin both stages again. A first stage that is not over only gets longer."""
        if not extending.restarts_stages(settings):
            return False
        pairs = zip(settings.run.limits, self.limits, strict=True)
        is_raised = all((new or math.inf) >= (old or math.inf) for new, old in pairs)
        is_in_first_stage = step < self.last and self.progress(settings.optimiser, step + 1) < schedule.SECOND_STAGE
        return not (is_raised and is_in_first_stage)

    @property
    def limit(self) -> str:
        """The setting that ends the run."""
        of_time, of_epochs = self._shares()
        if self.last >= self.limits[0]:
            return "run.steps"
        return "run.minutes" if of_time > of_epochs else "run.epochs"

    def _shares(self) -> tuple[float, float]:
        """How much of the minutes and of the epochs is spent."""
        _, minutes, epochs = self.limits
        return self.seconds / 60 / (minutes or math.inf), self.epochs / (epochs or math.inf)

    def _steps_left(self, since: RunLength | None = None, least_by_time: int = 0) -> int:
        """The steps to the first limit, at the mean speed since an earlier estimate, or since the start."""
        steps = self.step - (since.step if since else 0)
        before = since._shares() if since else (0.0, 0.0)
        by_time, by_epochs = (
            (1 - share) * steps / (share - earlier) if share > earlier else math.inf
            for share, earlier in zip(self._shares(), before, strict=True)
        )
        # One slow step must not end the run early; with two left, the next step estimates again.
        by_time = max(by_time, 2) if self._shares()[0] < FINAL_SHARE else by_time
        by_time = max(by_time, least_by_time)
        # A rounding error must not add a step.
        return max(0, math.ceil(round(min(by_time, by_epochs, self.limits[0] - self.step), 6)))
