"""Teams of workers in threads that learn logistic regression, and the same learning in plain numpy.

Each worker of a team has batches of its own, in which the classes are uneven. So the workers' gradients differ a lot.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

import degan.settings
from degan.assemble import program_of
from degan.core.runtime.graph.runner import GraphRunner
from degan.core.runtime.rounds.runner import RoundsRunner
from degan.data.base import Batch
from degan.settings.graph import graph_of
from degan.settings.schema.experiment import Experiment
from degan.training.gan.gan_pair import GanPair
from degan.training.optim.schedule import share
from degan.training.tasks.task_learner import TaskLearner
from tests.support.averages import memory_bus
from tests.support.classifiers import BATCH, CLASSES, KINDS, SHAPE, new_classifier
from tests.support.fleets import close, in_threads, meet_at_sync_points
from tests.support.memory_bus import MemoryHub
from tests.support.runners import new_runner

WORKERS, STEPS, LR = 4, 6, 0.2
# The samples of each worker, by which the answers of a round may be weighted.
SAMPLES = np.array([10, 30, 60, 20])
PIXELS = int(np.prod(SHAPE))

# The gradient of a worker's local step, from that of its batch and the weights before the step.
Correct = Callable[[np.ndarray, np.ndarray], np.ndarray]


def settings_of(
    name: str, kind: str = "logistic", steps: int = STEPS, optimiser: dict[str, Any] | None = None, **mode: Any
) -> Experiment:
    """The settings of a team with an algorithm of the library; the kind `gan` has a generator and a discriminator."""
    networks = {"model": {"name": "mlp", "image_size": 8}} if kind == "gan" else {"classifier": KINDS[kind]}
    return degan.settings.build(
        {
            **networks,
            "name": "library",
            "seed": 3,
            "peers": WORKERS,
            "data": {"name": "digits", "batch_size": BATCH},
            "optimiser": {"algorithm": "sgd", "lr": LR, **(optimiser or {})},
            "mode": {"name": name, **mode},
            "bus": {"lease_s": 20, "finish_timeout_s": 20},
            "run": {"steps": steps, "evaluate_every": 0, "snapshot_every": 0},
        }
    )


def stream(worker: int) -> Callable[[], Batch]:
    """A worker's endless batches; most samples are of two classes, other ones for each worker."""
    generator = torch.Generator().manual_seed(50 + worker)
    often = torch.ones(CLASSES)
    often[[worker % CLASSES, (worker + 1) % CLASSES]] = 8.0
    patterns = torch.rand(CLASSES, *SHAPE, generator=torch.Generator().manual_seed(5)) - 0.5

    def next_batch() -> Batch:
        labels = torch.multinomial(often, BATCH, replacement=True, generator=generator)
        return Batch(patterns[labels] + torch.rand(BATCH, *SHAPE, generator=generator) - 0.5, labels)

    return next_batch


class Team:
    """Workers in threads of one process.

    Args:
        settings: the experiment.
        sync_every: steps from one sync point to the next; the last step is one, too.

    Attributes:
        learners: one for each worker.
        drawn: by step and worker, the number of batches; a worker without a part in a round draws none.
        weights: of each worker at the end, float32 (workers, size).
        states: by step, the vectors of each worker for a checkpoint; empty between sync points.
    """

    def __init__(self, settings: Experiment, sync_every: int = STEPS):
        self.settings, self.sync_every, self.hub = settings, sync_every, MemoryHub()
        self.learners = [self._learner(worker) for worker in range(settings.workers)]
        self.runners = [self._runner(worker) for worker in range(settings.workers)]
        self.drawn = np.zeros((settings.run.steps + 1, settings.workers), int)
        self.weights = np.zeros((settings.workers, self.learners[0].size), np.float32)
        self.states: list[list[dict[str, np.ndarray]]] = [[{} for _ in self.learners] for _ in self.drawn]

    def _learner(self, worker: int) -> TaskLearner | GanPair:
        if self.settings.classifier is not None:
            return new_classifier(self.settings)
        return GanPair(self.settings, SHAPE, worker, torch.device("cpu"))

    def _runner(self, worker: int) -> GraphRunner | RoundsRunner:
        settings, learner = self.settings, self.learners[worker]
        if hasattr(settings.mode, "graph"):
            graph = graph_of(settings)
            bus = memory_bus(self.hub, graph, worker)
            return new_runner(settings, learner, bus, graph=graph)
        bus = self.hub.bus(worker, program_of(settings).followed_peers(worker), f"a{worker}")
        peer_info = {"samples": int(SAMPLES[worker]), "histogram": [int(SAMPLES[worker])]}
        return new_runner(settings, learner, bus, peer_info)

    def _live(self, worker: int) -> None:
        runner, learner, next_batch = self.runners[worker], self.learners[worker], stream(worker)
        optimiser, steps = self.settings.optimiser, self.settings.run.steps

        def counted() -> Batch:
            self.drawn[step, worker] += 1
            return next_batch()

        step = runner.begin([], {}, None)
        while step < steps:
            step += 1
            is_sync_point = step == steps or step % self.sync_every == 0
            learner.scale_rates(share(optimiser, step, steps))
            runner.step(step, counted, is_sync_point)
            if is_sync_point:
                assert runner.synchronise(step)
                self.states[step][worker] = {name: vector.copy() for name, vector in runner.state()[0].items()}
        runner.finish()
        self.weights[worker] = learner.parameters((0, learner.size))

    def run(self) -> Team:
        """Train from start to end."""
        meet_at_sync_points(self.runners)
        try:
            in_threads([lambda worker=worker: self._live(worker) for worker in range(self.settings.workers)])
        finally:
            close(self.runners)
        return self


class ByHand:
    """The data and the local steps of a team, in float64 and without torch's gradients.

    Attributes:
        first: the weights at the beginning, the same for all workers, float64 (size,).
    """

    def __init__(self, settings: Experiment):
        learner = new_classifier(settings)
        self.first = learner.parameters((0, learner.size)).astype(np.float64)
        self._batches = [stream(worker) for worker in range(settings.workers)]

    def gradient(self, worker: int, weights: np.ndarray) -> np.ndarray:
        """The gradient of the mean cross entropy on the worker's next batch."""
        batch = self._batches[worker]()
        samples = batch.samples.numpy().reshape(BATCH, PIXELS).astype(np.float64)
        matrix, bias = weights[: CLASSES * PIXELS].reshape(CLASSES, PIXELS), weights[CLASSES * PIXELS :]
        chances = np.exp(samples @ matrix.T + bias)
        chances /= chances.sum(axis=1, keepdims=True)
        chances[np.arange(BATCH), batch.labels.numpy()] -= 1
        return np.concatenate([(chances.T @ samples).reshape(-1), chances.sum(axis=0)]) / BATCH

    def train(
        self,
        worker: int,
        weights: np.ndarray,
        steps: int = 1,
        lr: float = LR,
        correct: Correct = lambda gradient, weights: gradient,
    ) -> np.ndarray:
        """The weights after plain descent."""
        for _ in range(steps):
            weights = weights - lr * correct(self.gradient(worker, weights), weights)
        return weights


def assert_follows(found: np.ndarray, expected: np.ndarray, first: np.ndarray) -> None:
    """The weights are as expected, up to the rounding of float32; training has moved them much further."""
    assert np.abs(expected - first).max() > 0.05
    np.testing.assert_allclose(found, np.broadcast_to(expected, found.shape), atol=2e-6)
