"""The loop of `degan.rounds`, driven by the events of a Trainer of any library."""

import math
from collections.abc import Iterable, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import torch

from degan import user_code
from degan.errors import UsageError
from degan.features.script import rounds
from degan.features.script.lone_ranks import LoneRounds
from degan.features.script.loop import Rounds
from degan.features.script.tensors import Tensors
from degan.training.device.transfers import assign


class Declared(NamedTuple):
    """The arguments that a callback passes on to `degan.rounds`."""

    ema: Any = None
    trained: Any = None
    labels: Any = None
    carry: Any = None
    seconds: float | None = None
    work: int = 1
    rounds: int | None = None
    weight_copies: Any = None


class Passes:
    """Opens and ends the passes of a Trainer.

    Args:
        name: the callback's name, for errors.
        samples, steps, keep, declared: the callback's arguments; `declared` is also an attribute.

    Attributes:
        steps: a pass may end after each so many steps, which is 1 by the clock; None if it is an epoch.
    """

    def __init__(self, name: str, samples: int | None, steps: int | None, keep: Sequence[Any], declared: Declared):
        if steps is not None and (type(steps) is not int or steps < 1):
            raise UsageError(f"{name}: steps={steps!r}; expected a number of optimiser steps, 1 or more")
        if declared.seconds is not None and steps is not None:
            raise UsageError(f"{name}: seconds and steps both give the length of a round; leave one out")
        if declared.seconds is None and declared.rounds is not None:
            raise UsageError(f"{name}: without seconds the Trainer's length gives the rounds; leave rounds out")
        self._name = name
        self._samples = samples
        self.steps = steps if declared.seconds is None else 1
        self._keep = list(keep)
        self.declared = declared
        self._loop: Rounds | None = None
        self._final: Tensors | None = None
        self._ended_at_step = -1
        self._last_step = math.inf

    def refuse(self, why: str) -> UsageError:
        return UsageError(f"{self._name}: {why}")

    def join(self, model: Any, loader: Any, kept: Sequence[Any], epochs: float | None, steps: float | None) -> None:
        """Make the loop. `epochs` and `steps` are the Trainer's limits, or None."""
        planned = epochs if self.steps is None else None if steps is None else steps / self.steps
        planned = None if planned is None or self.declared.seconds is not None else math.ceil(planned)
        self._last_step = steps or math.inf
        self._final = None
        samples = self._count_samples(loader)
        declared = self.declared if planned is None else self.declared._replace(rounds=planned)
        self._loop = rounds.rounds(model, samples, keep=[*kept, *self._keep], **declared._asdict())
        if self.steps == 1 and declared.seconds is None:
            self._loop.use_single_steps()

        if planned is not None and planned < self._loop.rounds:
            unit = "epochs" if self.steps is None else f"times {self.steps} steps"
            raise self.refuse(
                f"the run has {self._loop.rounds} rounds, but the Trainer stops after {planned} {unit}; let it train "
                "longer, or lower run.steps"
            )

    def start(self, paces: Iterable[tuple[Any, Fraction]], is_assumed: bool = False) -> None:
        """Meet the peers, and open the first pass. `paces` has schedulers with their steps in a pass."""
        for scheduler, pace in paces:
            self.loop.schedules.expect(scheduler, pace, is_assumed)
        self.begin()

    def _count_samples(self, loader: Any) -> int:
        try:
            return len(loader.dataset) if self._samples is None else self._samples
        except AttributeError, TypeError:
            raise self.refuse("the training data has no length; add samples=, its number of samples") from None

    @property
    def loop(self) -> Rounds:
        assert self._loop is not None, "the Trainer has started"
        return self._loop

    @property
    def is_over(self) -> bool:
        return self.loop.is_finished

    @property
    def is_plain(self) -> bool:
        """Whether the script was started by plain `python`."""
        return isinstance(self.loop, LoneRounds)

    @property
    def has_peers(self) -> bool:
        """Whether the index of a pass is the run's, so that a gap means rounds that this site has missed."""
        return isinstance(self.loop, rounds.WorkerRounds)

    @property
    def skips_missed(self) -> bool:
        """Whether the Trainer's counters skip the steps of missed rounds. By the clock they count this site's steps."""
        return self.has_peers and self.loop.clock is None

    @property
    def is_order_secret(self) -> bool:
        """Whether a resume must not reproduce the batch order, as with a secure sum or an accountant."""
        return isinstance(self.loop, rounds.WorkerRounds) and self.loop.has_secret_seed

    def begin(self) -> None:
        """Before the Trainer trains: open a pass, unless one is open."""
        if not self.loop.is_open and not self.is_over:
            self.loop.begin()
        if self.is_over and self._final is None:
            # A Trainer may take a step before it honours the request to stop.
            self.hold_final()

    def count(self, step: int, steps_per_epoch: int | None) -> bool:
        """After a batch: returns whether a pass ends within the epoch. `step` stays while gradients accumulate."""
        if not self.loop.is_open or step <= self._ended_at_step:
            return False
        if self.loop.clock is not None:
            self._ended_at_step = step
            return self.loop.count_step()

        self.loop.fraction = min(1.0, (step - self._ended_at_step) / (self.steps or steps_per_epoch or math.inf))
        if self.steps is None:
            return False
        return step // self.steps > self._ended_at_step // self.steps or step >= self._last_step

    def end(self, step: int) -> None:
        self._ended_at_step = step
        self.loop.end()

    def resume_at(self, step: int) -> None:
        """Set the number of steps that the Trainer has taken, or skipped, before the open pass."""
        self._ended_at_step = step

    def hold_final(self) -> None:
        self._final = copy_of(self.loop.evidence.tensors())

    def release_final(self) -> None:
        self._final = None

    @torch.no_grad()
    def load(self, weights: Tensors) -> None:
        tensors = self.loop.evidence.tensors()
        for name, one in weights.items():
            assign(tensors[name], one)

    def restore_final(self) -> list[str]:
        """Undo all changes since `hold_final`; returns the names of the tensors that had changed."""
        final = self._final or {}
        changed = {
            name: final[name]
            for name, one in self.loop.evidence.tensors().items()
            if name in final and one.shape == final[name].shape and not torch.equal(one.cpu(), final[name])
        }
        self.load(changed)
        return list(changed)

    def finish(self, is_stopped_early: bool) -> None:
        """Called when the Trainer ends. After an early stop the site leaves; otherwise it gets the final weights."""
        self.restore_final()
        self.release_final()
        self.loop.end()
        if self.loop.clock is not None and not is_stopped_early and not self.is_over:
            user_code.warn(
                "the Trainer has reached its limit before the last round; raise its number of steps or epochs"
            )
            is_stopped_early = True
        while not is_stopped_early and not self.is_over and self.loop.begin() is not None:
            user_code.warn(
                "the Trainer has ended before the run, as after a repeated round; this site sends unchanged weights"
            )
            self.loop.end()
        self.loop.finish()

    def leave(self) -> None:
        if self._loop is not None:
            self._loop.leave()


def copy_of(tensors: Tensors) -> Tensors:
    return {name: one.detach().to("cpu", copy=True) for name, one in tensors.items()}
