"""Workers without a leader: each takes its steps at its own pace, may die between two steps, and may return."""

import functools
from collections.abc import Sequence
from typing import Any

from degan.algorithms import AllExchange, GraphExchange
from degan.features.arena.world.workers import SimulatedWorker, World


class LeaderlessWorker:
    """A worker that trains alone, and the base of those that exchange."""

    def __init__(self, world: World, worker: SimulatedWorker, exchange: AllExchange | GraphExchange | None = None):
        self.world, self.worker = world, worker
        self.training = world.training_of(worker)
        self.driver = world.program.driver(worker.number, self.training, exchange)

    def begin(self, step: int, helper: Any) -> None:
        """Start after `step`. A worker that rejoins gets its state from `helper`, which has just done that step."""
        if helper is None:
            self.driver.start({})

    def can_help(self, other: int) -> bool:
        """Whether the rejoining worker `other` may get its state from this worker."""
        return True

    def step(self, step: int) -> None:
        self.driver.step(step, self.worker.next_batch)
        self.training.end()

    def finish(self) -> None:
        """Called after the last step."""


def run(world: World, peers: Sequence[LeaderlessWorker]) -> None:
    """Let all workers take all steps."""
    steps = world.settings.run.steps
    # The last completed step of each dead worker.
    dead: dict[int, int] = {}

    def live(peer: LeaderlessWorker, last_step: int) -> None:
        worker = peer.worker
        for step in range(last_step + 1, steps + 1):
            if not world.is_up(worker, step):
                world.kill(worker)
                dead[worker.number] = step - 1
                return
            help_back(peer, step)
            world.begin_step(worker, step)
            world.fit_steps(worker, peer.training)
            peer.step(step)
            losses = peer.training.losses
            if step == steps:
                peer.finish()
            if worker.time_s > world.clock.now_s:
                world.clock.sleep_until(worker.time_s)
            world.end_step(worker, step, losses | peer.training.losses)
            if world.is_sync_point(step):
                world.mark(worker, step)

    def help_back(helper: LeaderlessWorker, step: int) -> None:
        for number, last in list(dead.items()):
            returning = peers[number]
            if last < step and helper.can_help(number) and world.is_up(returning.worker, step):
                del dead[number]
                returning.worker.lease_expiry_s = None
                returning.begin(step - 1, helper)
                world.clock.start(functools.partial(live, returning, step - 1))

    for peer in peers:
        world.enter(peer.worker)
        peer.begin(0, None)
        world.clock.start(functools.partial(live, peer, 0))
    world.clock.run()
