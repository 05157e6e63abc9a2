"""Workers of partial exchange or a stream train a GAN in simulated time, for `benchmarks/variety.py`.

Each worker's clock advances by the CPU time of its own steps, divided by its speed. Weights are averaged by the
product's rule, with its parts, slack, codec and outer step. Waiting for the link is the doctor's estimate. The CPU time
of the exchange itself is not counted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from benchmarks.streaming_quality.simulation import Setting, Stream
from degan.cli.link_settings import steps_per_pass, training_share
from degan.core.runtime.final_average import most_central
from degan.data.base import Source
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.settings import Experiment
from degan.training import build, schedule
from degan.training.protocol import ALTERNATING_BY_TRIAL
from peers.doctor.link import Link

# The schedule of the learning rates has this many positions, and follows the clock.
POSITIONS = 10_000


class Machines(NamedTuple):
    speeds: Sequence[float]
    link: Link | None = None


MACHINES = {
    "one": Machines([1]),
    "near": Machines([1, 1, 1, 1]),
    "distant": Machines([1, 1, 1 / 2, 1 / 3], Link(0.1, 100e6 / 8)),
}


class Team:
    """One worker on each machine."""

    def __init__(self, settings: Experiment, train: Source, machines: Machines):
        self._settings, self._machines = settings, machines
        parts = split(settings.data.split, train.labels, len(machines.speeds), settings.seed)
        self._shards = [Shard(train, part, settings.seed, n, settings.data.batch_size) for n, part in enumerate(parts)]
        self.learners = [build.of_source(settings, train, n, torch.device("cpu")) for n in range(len(parts))]
        for learner, shard in zip(self.learners, self._shards, strict=True):
            learner.adapt_to(shard)
        self.steps = np.zeros(len(parts), int)
        self._clocks_s = np.zeros(len(parts))
        self._trained_s = self._elapsed_s = 0.0
        self._whole = (0, self.learners[0].size)

        mode = settings.mode
        outer = {name: getattr(mode, name) for name in ("outer_lr", "outer_momentum") if hasattr(mode, name)}
        rule = Setting(0, parts=mode.parts, slack=mode.slack, codec=mode.codec, **outer)
        self._stream = Stream([learner.parameters(self._whole) for learner in self.learners], rule)

    def train(self, seconds: float, until: float = 1.0) -> None:
        """Continue a run of this length up to the share `until` of it."""
        mode, link = self._settings.mode, self._machines.link
        while self._elapsed_s < until * seconds:
            position = 1 + int(POSITIONS * self._elapsed_s / seconds)
            for learner in self.learners:
                learner.scale_rates(schedule.share(self._settings.optimiser, position, POSITIONS))
            if mode.exchange == "gradients":
                self._average_gradients()
            else:
                self._average_weights()

            pass_s = mode.local_time_s or self._clocks_s.max() - self._trained_s
            self._trained_s += pass_s
            step_s = self._trained_s / self.steps.min()
            share = training_share(mode, [link], len(self.learners), self._whole[1], step_s) if link else 1.0
            self._elapsed_s += pass_s / share

        # As at the end of a real run, the first learner gets the mean statistics and the most central EMA.
        first = self.learners[0]
        first.load_statistics(np.mean([learner.statistics() for learner in self.learners], axis=0))
        emas = {worker: learner.ema.values.data.numpy() for worker, learner in enumerate(self.learners)}
        emas[0][:] = emas[most_central(emas)]

    def _timed(self, worker: int, work: Callable[..., object], *args: object) -> Any:
        began_s = time.process_time()
        result = work(*args)
        self._clocks_s[worker] += (time.process_time() - began_s) / self._machines.speeds[worker]
        return result

    def _step(self, worker: int) -> None:
        learner, batch = self.learners[worker], self._shards[worker].next_batch()
        for section in learner.sections(self._settings.mode.updates):
            learner.apply(section, learner.gradients(section, batch)[0])
        self.steps[worker] += 1

    def _average_weights(self) -> None:
        mode, before = self._settings.mode, self.steps.copy()
        for worker in range(len(self.learners)):
            for _ in range(1 if mode.local_time_s else steps_per_pass(mode)):
                self._timed(worker, self._step, worker)
            while mode.local_time_s and self._clocks_s[worker] < self._trained_s + mode.local_time_s:
                self._timed(worker, self._step, worker)

        work = self.steps - before
        if len(self.learners) > 1:
            self._stream.exchange(work)
        for learner, steps in zip(self.learners, work, strict=True):
            learner.average(self._whole, steps)

    def _average_gradients(self) -> None:
        mode = self._settings.mode
        assert mode.alternates_by_trial and (mode.parts, mode.slack) == (1, 0), "only the full exchange is simulated"
        (section,) = self.learners[0].sections(ALTERNATING_BY_TRIAL)
        gradients = [
            self._timed(worker, learner.gradients, section, shard.next_batch())[0]
            for worker, (learner, shard) in enumerate(zip(self.learners, self._shards, strict=True))
        ]
        mean = np.mean(gradients, axis=0)
        for worker, learner in enumerate(self.learners):
            self._timed(worker, learner.apply, section, mean)
            learner.average(section)
        self.steps += 1
