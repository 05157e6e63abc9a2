"""Cells of a grid in threads of one process, each with a small GAN for points in the plane."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

import degan.settings
from degan.assemble import deployment_of, program_of
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context
from degan.features.cellular.runner import CellsRunner, grid_of
from degan.training.gan.gan_pair import GanPair
from tests.support.averages import memory_bus
from tests.support.fleets import close, in_threads
from tests.support.learner_views import unlabelled
from tests.support.memory_bus import MemoryHub

BATCH, SAMPLES = 8, 64


def experiment(cells: int, more: dict[str, Any] | None = None, **mode: Any) -> degan.settings.Experiment:
    return degan.settings.build(
        {
            "name": "cells",
            "peers": cells,
            "data": {"name": "gaussian-ring", "batch_size": BATCH},
            "model": {"name": "mlp", "latent": 4, "hidden": 12},
            "mode": {"name": "cellular", "batches": 3, "fitness_samples": 16, "slack": 0, "codec": "raw", **mode},
            "bus": {"lease_s": 20, "finish_timeout_s": 20},
            "run": {"steps": 100, "evaluate_every": 0, "snapshot_every": 0},
            **(more or {}),
        }
    )


def new_pair(settings: degan.settings.Experiment, worker: int) -> GanPair:
    return GanPair(settings, (2,), worker, torch.device("cpu"))


class Stream:
    """A cell's endless batches; `position` can be set, so that a resumed cell goes on where it was."""

    def __init__(self, worker: int):
        self.worker, self.position = worker, 0

    def __call__(self):
        self.position += 1
        generator = torch.Generator().manual_seed(1000 * self.worker + self.position)
        return unlabelled(torch.rand(BATCH, 2, generator=generator) * 2 - 1)


class Grid:
    """All cells of a grid.

    Args:
        bus: makes the bus of a worker; by default on memory.
        before: called with the worker and the step before each step.
    """

    def __init__(
        self,
        settings: degan.settings.Experiment,
        bus: Callable[[int], Any] | None = None,
        before: Callable[[int, int], None] = lambda worker, step: None,
        evaluator: Any = None,
    ):
        self.settings, self.graph, self.before, self.evaluator = settings, grid_of(settings), before, evaluator
        hub = MemoryHub()
        self.bus = bus or (lambda worker: memory_bus(hub, self.graph, worker))
        cells = range(settings.workers)
        self.lines: list[list[str]] = [[] for _ in cells]
        self.pairs, self.streams = [new_pair(settings, worker) for worker in cells], [Stream(w) for w in cells]
        self.modes = [self.mode(worker) for worker in cells]

    def mode(self, worker: int) -> CellsRunner:
        peer_info = {"samples": SAMPLES}
        context = Context(
            self.settings,
            worker,
            self.pairs[worker],
            {},
            peer_info,
            self.lines[worker].append,
            outgoing_of(self.settings),
        )
        context = context._replace(evaluator=self.evaluator, deployment=deployment_of(self.settings))
        return CellsRunner(program_of(self.settings), context, self.bus(worker))

    def live(self, worker: int, steps: int, checkpoint: tuple[int, Callable] | None = None) -> None:
        """Breed in one cell up to a generation, without an end."""
        mode, known = self.modes[worker], [] if checkpoint is None else [checkpoint[0]]
        for step in range(mode.begin(known, {}, checkpoint and checkpoint[1]) + 1, steps + 1):
            self.before(worker, step)
            mode.step(step, self.streams[worker], False)

    def run(self, steps: int) -> np.ndarray:
        """All cells from start to end; their GANs' weights, float32 (cells, values)."""

        def whole(worker: int) -> None:
            self.live(worker, steps)
            self.modes[worker].finish()

        try:
            in_threads([lambda w=w: whole(w) for w in range(self.settings.workers)])
            return self.weights()
        finally:
            close(self.modes)

    def weights(self) -> np.ndarray:
        return np.stack([pair.parameters((0, pair.size)).copy() for pair in self.pairs])
