"""Moves a script's schedules to the run's position, at a site that has missed rounds.

A schedule is a learning rate scheduler in `keep`, or the update count of an EMA. Its right position is the one that it
would have if this site had trained in every round: the missed iterations times its steps per iteration. That pace
differs between sites, and only the script knows it, so it is counted in each pass.

A site without any pass has no count, and that of an uneven schedule says little. It then goes to its helper's position
(`adopt`), or without a helper assumes one step per iteration. After a site's first pass, `is_misplaced` says whether
its own pace is another. The loop then repeats that pass, from the right position.

Passes by the clock have no pace, and neither has a scheduler that follows a metric. A site without any pass takes these
from its helper; otherwise they stay where they are.
"""

import contextlib
import copy
import math
import sys
import warnings
from collections.abc import Callable, Iterable, Sequence
from fractions import Fraction
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from degan.features.script.averages import UpdateCount
from degan.features.script.iterations import Iterations
from degan.features.script.peer_schedules import (
    PeerSchedule,
    PeerSchedules,
    describe_whole,
    groups_of,
    position_in,
    rates_of,
    take_whole,
)


class _Schedule:
    """An object whose steps can be counted and repeated.

    Attributes:
        steps, iterations: how many steps it has taken in how many iterations of this site.
        is_uneven: whether its pace has changed, or its count has not followed its steps.
        declared: its steps per iteration, if the caller knows them.
        is_assumed: whether a pass with more steps refutes `declared`.
        borrowed: for the missed iterations, the pace that leads to the helper's position.
    """

    def __init__(self, obj: Any):
        self.obj = obj
        self.steps = self.iterations = 0
        self.is_uneven = self.is_assumed = False
        self.declared: Fraction | None = None
        self.borrowed: Fraction | None = None

    @property
    def pace(self) -> Fraction | None:
        """Its steps per iteration; None before the first pass."""
        if self.declared is not None:
            return self.declared
        return Fraction(self.steps, self.iterations) if self.iterations else None

    def count(self, steps: int, iterations: int) -> None:
        if (pace := self.pace) is not None and self.declared is None:
            self.is_uneven |= abs(steps - pace * iterations) >= 1 or (not pace and steps > 0)
        self.steps += steps
        self.iterations += iterations

    @property
    def position(self) -> int:
        return int(self.obj.value)

    def advance(self, steps: int) -> None:
        self.obj.load_state_dict({"updates": self.position + steps})


class _Scheduler(_Schedule):
    """A scheduler of PyTorch, which includes those of Hugging Face."""

    @property
    def position(self) -> int:
        return int(position_of(self.obj) or 0)

    def advance(self, steps: int) -> None:
        step_quietly(self.obj, steps)


def step_quietly(scheduler: Any, steps: int) -> None:
    # Step by step, because most schedulers derive each rate from the one before.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for _ in range(steps):
            scheduler.step()


class _Snapshot:
    """The state of schedules, and the hyperparameters that they have set."""

    def __init__(self, schedules: Sequence[_Schedule]):
        self._schedules = schedules
        self.positions = [one.position for one in schedules]
        self.states = [copy.deepcopy(one.obj.state_dict()) for one in schedules]
        self._groups = [
            [copy.deepcopy({key: value for key, value in group.items() if key != "params"}) for group in _groups(one)]
            for one in schedules
        ]

    def restore(self) -> None:
        for schedule, state, groups in zip(self._schedules, self.states, self._groups, strict=True):
            schedule.obj.load_state_dict(copy.deepcopy(state))
            for group, saved in zip(_groups(schedule), groups, strict=False):
                group.update(copy.deepcopy(saved))


def position_of(scheduler: Any) -> float | None:
    """None for a subclass without this count."""
    # ChainedScheduler has no count of its own.
    if not hasattr(scheduler, "last_epoch") and getattr(scheduler, "_schedulers", None):
        return position_of(scheduler._schedulers[0])
    count = getattr(scheduler, "last_epoch", None)
    return count if isinstance(count, int | float) and hasattr(scheduler, "optimizer") else None


def _groups(schedule: _Schedule) -> list[dict[str, Any]]:
    return schedule.obj.optimizer.param_groups if isinstance(schedule, _Scheduler) else []


def unwrap_scheduler(obj: Any) -> Any:
    """The scheduler inside Accelerate's wrapper."""
    return obj.scheduler if _is_instance(obj, "accelerate.scheduler", "AcceleratedScheduler") else obj


def _is_instance(obj: Any, module: str, name: str) -> bool:
    return isinstance(obj, getattr(sys.modules.get(module), name, ()))


def _follows_metric(obj: Any) -> bool:
    return isinstance(obj, ReduceLROnPlateau) or isinstance(getattr(obj, "lr_scheduler", None), ReduceLROnPlateau)


class Schedules:
    """The schedules of one process of a script.

    Args:
        kept: the objects of `keep`, and the update counts of the EMAs.
        warn: shows a warning; each is shown once.

    Attributes:
        done: the number of iterations that the schedules have behind them.
        unplaced: the schedulers of passes by the clock.
    """

    def __init__(self, kept: Iterable[Any], iterations: Iterations, warn: Callable[[str], None] = lambda line: None):
        objects = list({id(obj): obj for obj in map(unwrap_scheduler, kept)}.values())
        nested = [one for obj in objects if isinstance(obj, LRScheduler) for one in getattr(obj, "_schedulers", ())]
        self._iterations = iterations
        self._show_warning = warn
        self._warnings: set[str] = set()
        self._optimisers = [obj for obj in objects if isinstance(obj, torch.optim.Optimizer)]
        self._counted: list[_Schedule] = []
        # The script passes the position to these, so they need no count.
        self._stateless: list[Any] = []
        self._unknown: list[Any] = []
        self.unplaced: list[Any] = []
        for obj in objects:
            if isinstance(obj, UpdateCount):
                self._counted.append(_Schedule(obj))
            elif isinstance(obj, torch.optim.Optimizer) or any(obj is one for one in nested):
                continue
            elif iterations.seconds is not None and hasattr(obj, "optimizer") and not _follows_metric(obj):
                self.unplaced.append(obj)
            elif _follows_metric(obj) or (isinstance(obj, LRScheduler) and position_of(obj) is None):
                self._unknown.append(obj)
            elif isinstance(obj, LRScheduler):
                self._counted.append(_Scheduler(obj))
            elif hasattr(obj, "step_update") and hasattr(obj, "t_in_epochs"):
                self._stateless.append(obj)
            elif hasattr(obj, "optimizer") and hasattr(obj, "step"):
                self._unknown.append(obj)

        self.done = 0
        self._pass = self._missed = range(0)
        # The state at the top of the pass, and before a move at an assumed pace.
        self._top: _Snapshot | None = None
        self._before_guess: _Snapshot | None = None
        self._uncounted = [*self.unplaced, *self._unknown, *self._stateless]
        self._first_rates = {id(obj): rates_of(groups_of(obj)) for obj in self._uncounted}
        # The helper's side of these, by their ids, until the end of the first pass.
        self._of_peer: dict[int, PeerSchedule] = {}

    @property
    def has_scheduler(self) -> bool:
        return bool(self._uncounted) or any(isinstance(one, _Scheduler) for one in self._counted)

    def describe(self, done: int, state_of: Callable[[Any], Any]) -> PeerSchedules:
        """For a joiner. `state_of` gives the `state_dict` of an object after `done` iterations, or None."""
        found = [PeerSchedule(type(one.obj).__name__, position_in(state_of(one.obj))) for one in self._counted]
        for obj in self._uncounted:
            if isinstance(obj, LRScheduler) and any(obj is one for one in self.unplaced):
                found.append(PeerSchedule(type(obj).__name__, position_in(state_of(obj))))
            else:
                found.append(describe_whole(obj, self._first_rates[id(obj)], state_of))
        return PeerSchedules(done, tuple(found))

    def adopt(self, peer: PeerSchedules) -> None:
        """Let the next `begin` follow a helper's schedules, where this site knows no better."""
        objects = [*(one.obj for one in self._counted), *self._uncounted]
        if peer.done <= self.done or [type(obj).__name__ for obj in objects] != [one.kind for one in peer.schedules]:
            return
        for schedule, theirs in zip(self._counted, peer.schedules, strict=False):
            is_known = schedule.declared is not None or (schedule.pace and not schedule.is_uneven)
            if not is_known and theirs.position is not None and theirs.position >= schedule.position:
                schedule.borrowed = Fraction(theirs.position - schedule.position, peer.done - self.done)
        if not self.done:
            self._of_peer = dict(zip(map(id, self._uncounted), peer.schedules[len(self._counted) :], strict=True))

    def expect(self, scheduler: Any, steps: int | Fraction, is_assumed: bool = False) -> None:
        """Declare how often a scheduler of `keep` steps in an iteration. Call it before the first pass."""
        for schedule in self._counted:
            if schedule.obj is unwrap_scheduler(scheduler):
                schedule.declared, schedule.is_assumed = Fraction(steps), is_assumed

    def counts(self) -> list[list[int]]:
        """The counted paces, for a checkpoint."""
        return [[one.steps, one.iterations, one.is_uneven] for one in self._counted]

    def resume(self, done: int, counts: Sequence[Sequence[int]]) -> None:
        """Call it after the objects have been loaded from a checkpoint."""
        self.done = done
        self._top = None
        for schedule, (steps, iterations, is_uneven) in zip(self._counted, counts, strict=False):
            schedule.steps, schedule.iterations, schedule.is_uneven = steps, iterations, bool(is_uneven)

    def is_guess(self, iterations: range) -> bool:
        """Whether the position for a pass of these iterations rests on an assumed pace."""
        return iterations.start > self.done and any(one.pace is None or one.is_assumed for one in self._counted)

    def begin(self, iterations: range) -> None:
        """Move the schedules to the top of a pass of these iterations."""
        if iterations == self._pass and self._top is not None:
            # The round is repeated after its leader's death.
            self._top.restore()
        elif iterations.start > self.done:
            self._before_guess = _Snapshot(self._counted) if self.is_guess(iterations) else None
            self._missed = range(self.done, iterations.start)
            self._catch_up()
        self._pass = iterations
        self.done = iterations.start
        self._top = _Snapshot(self._counted)

    def is_misplaced(self) -> bool:
        """After the training of a pass: whether a scheduler has begun it at a wrong position."""
        return self._before_guess is not None and any(self._refutes(*one) for one in self._steps_taken())

    def _refutes(self, schedule: _Schedule, steps: int) -> bool:
        """Whether so many steps in a site's first pass show that its pace is not the assumed one."""
        if schedule.pace is not None:
            return False
        if schedule.borrowed is None:
            return steps != len(self._pass) and (steps > 0 or isinstance(schedule, _Scheduler))
        difference = abs(steps - schedule.borrowed * len(self._pass))
        if self._iterations.steps is not None:
            # A pass may happen to have one more or one fewer end of an epoch.
            return difference > 1
        return steps > 0 and difference >= 1

    def rewind(self, undo: Callable[[], None] = lambda: None) -> None:
        """After `is_misplaced`: move the schedules to the right position at the top of that pass.

        Args:
            undo: restores other state of the script, such as its optimisers, as it was before `begin`.
        """
        assert self._before_guess is not None, "the pace was assumed"
        for schedule, steps in self._steps_taken():
            if self._refutes(schedule, steps):
                schedule.borrowed = None
            schedule.count(steps, len(self._pass))
        undo()
        self._before_guess.restore()
        self._before_guess = None
        self._catch_up()
        self._top = _Snapshot(self._counted)

    def end(self) -> None:
        """Count the steps of the pass that has ended."""
        taken = self._steps_taken()
        for schedule, steps in taken:
            if schedule.is_assumed and steps > math.ceil(schedule.declared or 0):
                schedule.declared, schedule.is_assumed = None, False
                schedule.steps = schedule.iterations = 0
        if self.is_misplaced():
            self._warn("the schedulers in keep were at a wrong position during this site's first pass")
            self.rewind()
            for schedule, steps in taken:
                schedule.advance(steps)
        else:
            for schedule, steps in taken:
                schedule.count(steps, len(self._pass))
        self._before_guess = None
        self.done = self._pass.stop
        self._of_peer = {}
        for schedule in self._counted:
            schedule.borrowed = None

    def _steps_taken(self) -> list[tuple[_Schedule, int]]:
        assert self._top is not None, "a pass has begun"
        taken = []
        for schedule, position, state in zip(self._counted, self._top.positions, self._top.states, strict=True):
            steps = schedule.position - position
            # A script that calls `step(epoch)` changes the state, and may leave the count where it was.
            is_set = steps <= 0 and repr(schedule.obj.state_dict()) != repr(state)
            taken.append((schedule, len(self._pass) if is_set else max(0, steps)))
        return taken

    def _catch_up(self) -> None:
        missed = self._missed
        paces = {one: Fraction(1) if one.pace is None else one.pace for one in self._counted}
        paces |= {one: one.borrowed for one in self._counted if one.borrowed is not None}
        for schedule in [one for one in paces if not isinstance(one, _Scheduler)]:
            pace = paces.pop(schedule)
            schedule.advance(int(pace * missed.stop) - int(pace * missed.start))

        # Schedulers of one optimiser build on each other's rates, so they take turns as in the script.
        ticks = math.ceil(max(paces.values(), default=0))
        turns = {one: (pace / ticks).as_integer_ratio() for one, pace in paces.items() if pace}
        expected = {
            one: one.position + int(pace * missed.stop) - int(pace * missed.start) for one, pace in paces.items()
        }
        for tick in range(missed.start * ticks, missed.stop * ticks):
            for schedule, (steps, per_ticks) in list(turns.items()):
                try:
                    schedule.advance(steps * (tick + 1) // per_ticks - steps * tick // per_ticks)
                except ValueError, TypeError:
                    # OneCycleLR refuses to go beyond its end, and a subclass may need an argument.
                    del turns[schedule]
        for schedule, position in expected.items():
            schedule.is_uneven |= schedule.position != position

        taken = {id(obj) for obj in self._uncounted if self._take_from_peer(obj)}
        for scheduler in [one for one in self.unplaced if isinstance(one, LambdaLR)]:
            # It may have read the progress before the missed rounds.
            groups = scheduler.optimizer.param_groups
            for group, base_lr, factor in zip(groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=False):
                group["lr"] = base_lr * factor(scheduler.last_epoch)

        number = self._iterations.number(missed.stop)
        for scheduler in self._stateless:
            if scheduler.t_in_epochs and self._iterations.steps is None:
                scheduler.step(number)
            elif not scheduler.t_in_epochs and self._iterations.steps is not None:
                scheduler.step_update(number)
            elif id(scheduler) not in taken:
                self._warn(f"your {type(scheduler).__name__} has an old rate until the script steps that scheduler")
        self._warn_of_unknown_positions(taken)

    def _take_from_peer(self, scheduler: Any) -> bool:
        """Returns whether the scheduler is now where the helper's is."""
        if (peer := self._of_peer.get(id(scheduler))) is None:
            return False
        if peer.position is None:
            return take_whole(scheduler, self._first_rates[id(scheduler)], peer)
        with contextlib.suppress(ValueError, TypeError):
            step_quietly(scheduler, peer.position - int(position_of(scheduler) or 0))
        return position_of(scheduler) == peer.position

    def _warn_of_unknown_positions(self, taken: set[int]) -> None:
        for obj in [one for one in self._unknown if id(one) not in taken]:
            self._warn(f"degan cannot advance the scheduler {type(obj).__name__}, so it continues where it was")
        for one in self._counted:
            is_counted = one.declared is None and one.borrowed is None
            if isinstance(one, _Scheduler) and is_counted and (one.is_uneven or one.pace == 0):
                self._warn(
                    f"the scheduler {type(one.obj).__name__} does not step evenly, so its position is an estimate"
                )
        is_scheduled = any("initial_lr" in group for one in self._optimisers for group in one.param_groups)
        if is_scheduled and not self.has_scheduler:
            self._warn("its optimiser has a scheduler that is not in keep; add it there, so that degan advances it")

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._show_warning(f"warning: this site has missed rounds, and {text}")
