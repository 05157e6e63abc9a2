"""Workers without a leader: each takes its steps at its own pace, may die between two steps, and may return."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from degan.algorithms import AllExchange, GraphExchange
from degan.research.arena.world.workers import SimulatedWorker, World
from degan.runtime.driver import Driver


class LeaderlessWorker:
    """A worker that trains alone, and the base of those that exchange."""

    def __init__(self, world: World, worker: SimulatedWorker, exchange: AllExchange | GraphExchange | None = None):
        self.world, self.worker = world, worker
        self.training = world.training_of(worker)
        self.driver = Driver(world.settings, worker.number, self.training, exchange)

    def begin(self, step: int, helper: Any) -> None:
        """Start after `step`. A worker that rejoins gets its state from `helper`, which has just done that step."""
        if helper is None:
            self.driver.start({})

    def can_help(self, other: int) -> bool:
        """Whether the rejoining worker `other` may get its state from this worker."""
        return True

    def step(self, step: int) -> None:
        """Run one step of the algorithm."""
        self.driver.step(step, self.worker.next_batch)
        self.training.end()

    def finish(self) -> None:
        """Called after the last step."""


def run(world: World, equals: Sequence[LeaderlessWorker]) -> None:
    """Let all workers take all steps."""
    steps = world.settings.run.steps
    # The last completed step of each dead worker.
    dead: dict[int, int] = {}

    def live(equal: LeaderlessWorker, done: int) -> None:
        worker = equal.worker
        for step in range(done + 1, steps + 1):
            if not world.is_up(worker, step):
                world.kill(worker)
                dead[worker.number] = step - 1
                return
            help_back(equal, step)
            world.begin_step(worker, step)
            equal.step(step)
            figures = equal.training.losses
            if step == steps:
                equal.finish()
            if worker.time_s > world.clock.now_s:
                world.clock.sleep_until(worker.time_s)
            world.end_step(worker, step, figures | equal.training.losses)
            if world.is_sync_point(step):
                world.mark(worker, step)

    def help_back(helper: LeaderlessWorker, step: int) -> None:
        for number, last in list(dead.items()):
            returning = equals[number]
            if last < step and helper.can_help(number) and world.is_up(returning.worker, step):
                del dead[number]
                returning.worker.missed_s = None
                returning.begin(step - 1, helper)
                world.clock.start(functools.partial(live, returning, step - 1))

    for equal in equals:
        world.enter(equal.worker)
        equal.begin(0, None)
        world.clock.start(functools.partial(live, equal, 0))
    world.clock.run()
