"""Fleets of gossiping workers in threads, each with a small classifier."""

import itertools
from collections.abc import Callable
from typing import Any

import numpy as np

import degan.settings
from degan.core.runtime.graph.runner import GraphRunner
from degan.settings.graph import graph_of
from degan.training.tasks.task_learner import TaskLearner
from tests.support.averages import memory_bus, redis_bus
from tests.support.classifiers import experiment, new_classifier, stream
from tests.support.fleets import close, in_threads
from tests.support.memory_bus import MemoryHub
from tests.support.runners import new_runner

RUNS = itertools.count()
# With it the local steps change nothing, so that only the averages are seen.
STILL = {"algorithm": "sgd", "lr": 1e-30}


def settings_of(workers: int, kind: str = "mlp", optimiser: dict[str, Any] | None = None, **mode: Any):
    return experiment(kind, workers, {"name": "gossip", **mode}, optimiser)


class Fleet:
    """Workers in threads of one process, each with weights of its own at first.

    Args:
        before: called with the worker and the step before each step.
        redis_url: the Redis of all workers; by default they are on a bus in memory.

    Attributes:
        first: the weights before the first step, float32 (workers, size).
        trace: by step, the weights after it.
    """

    def __init__(
        self,
        settings: degan.settings.Experiment,
        before: Callable[[int, int], None] = lambda worker, step: None,
        redis_url: str | None = None,
    ):
        self.settings, self.graph, self.before = settings, graph_of(settings), before
        self.redis_url, self.run_name = redis_url, f"gossip-{next(RUNS)}"
        self.hub, self.lines = MemoryHub(), [[] for _ in range(settings.workers)]
        self.learners: list[TaskLearner] = [new_classifier(settings) for _ in range(settings.workers)]
        self.first = np.stack([self._spread(worker) for worker in range(settings.workers)])
        self.modes = [self.mode(worker) for worker in range(settings.workers)]
        self.trace: dict[int, dict[int, np.ndarray]] = {}

    def _spread(self, worker: int) -> np.ndarray:
        learner = self.learners[worker]
        values = np.random.default_rng(worker).normal(size=learner.size).astype(np.float32)
        learner.load_parameters((0, learner.size), values)
        return values

    def mode(self, worker: int, incarnation: str = "a") -> GraphRunner:
        if self.redis_url is None:
            bus = memory_bus(self.hub, self.graph, worker, incarnation)
        else:
            bus = redis_bus(self.run_name, [self.redis_url] * self.settings.workers, self.graph, worker, incarnation)
        return new_runner(self.settings, self.learners[worker], bus, log=self.lines[worker].append, graph=self.graph)

    def weights(self, worker: int) -> np.ndarray:
        return self.learners[worker].parameters((0, self.learners[worker].size)).copy()

    def live(self, worker: int, steps: int) -> None:
        """Train one worker up to a step, without an end."""
        mode, next_batch = self.modes[worker], stream(worker)
        for step in range(mode.begin([], {}, None) + 1, steps + 1):
            self.before(worker, step)
            mode.step(step, next_batch, False)
            self.trace.setdefault(step, {})[worker] = self.weights(worker)

    def run(self, steps: int) -> np.ndarray:
        """All workers from start to end; their weights, float32 (workers, size)."""

        def whole(worker: int) -> None:
            self.live(worker, steps)
            self.modes[worker].finish()

        try:
            in_threads([lambda w=w: whole(w) for w in range(self.settings.workers)])
            return np.stack([self.weights(worker) for worker in range(self.settings.workers)])
        finally:
            close(self.modes)
