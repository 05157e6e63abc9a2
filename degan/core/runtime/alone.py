"""The runner of `Algorithm`: the workers train independently. Each stops by itself, and waits for nobody."""

from collections.abc import Callable
from typing import Any

from degan.core.runtime.context import Context
from degan.core.runtime.mode import Arrays, Load, Runner
from degan.core.runtime.program import Program
from degan.core.runtime.requirements import Requirements
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.training.learner.protocol import Learner
from peers.bus.interface import Bus
from peers.types import MembershipView


class AloneRunner(Runner):
    """See `degan.core.runtime.mode.Mode`."""

    bus: Bus | None = None

    def __init__(self, program: Program, worker: int, learner: Learner, log: Callable[[str], None] = lambda line: None):
        self._worker = worker
        self._training = Training(program.settings, learner, log)
        self.driver = program.driver(worker, self._training)
        self._stop_at: int | None = None

    @classmethod
    def open(cls, program: Program, context: Context) -> AloneRunner:
        return cls(program, context.worker, context.learner, context.log)

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        return Requirements()

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        step = checkpoints[-1] if checkpoints else 0
        self.driver.start(load(step)[0] if step else {})
        return step

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        self._training.may_lag = not is_sync_point
        losses = self.driver.step(step, next_batch)
        self._training.end()
        return losses

    def synchronise(self, step: int) -> bool:
        return True

    def finish(self) -> None:
        pass

    def leave(self, is_together: bool) -> None:
        pass

    def ask_to_stop(self, step: int) -> None:
        self._stop_at = step + 1

    def is_stopping(self, step: int) -> bool:
        return self._stop_at is not None and step >= self._stop_at

    def company(self) -> MembershipView:
        return MembershipView((), (), False)

    def is_first(self) -> bool:
        return self._worker == 0

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        return self.driver.state(), {}

    def stats(self) -> dict[str, Any]:
        return {
            "sent_bytes": 0,
            "received_bytes": 0,
            "staleness_mean": 0.0,
            "staleness_max": 0,
            "live_peers": 0,
            "dropped": dict(self._training.guard.counts),
            "wait_s": 0.0,
        }

    def close(self) -> None:
        pass
