"""The model that a worker would have trained without its peers, for the verdict.

It starts from the run's initial weights, and trains on the worker's shard for as long as a worker that takes part in
every step. With validation data it is taken at its best, so that overfitting does not pass for a gain of the study.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import msgspec
import torch

from degan.data.shard import Shard
from degan.metrics.metric import score
from degan.metrics.task_evaluator import TaskEvaluator
from degan.runtime.rehearsal import batches_a_step
from degan.runtime.training import Training
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import InRounds
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.local import Local
from degan.training import initial_weights
from degan.training.random_generators import OwnGenerator, seeded
from degan.training.schedule import share
from degan.training.task_learner import TaskLearner
from degan.utils.seeds import libraries_seeded, spawn_seed

# It is validated whenever the run is, and at least so often.
LEAST_VALIDATIONS = 10


class Alone(NamedTuple):
    """A learner after so many batches, with the weights that it had after `best_batches`, if that is not None."""

    learner: TaskLearner
    batches: int
    best_batches: int | None


def train(
    settings: Experiment,
    worker: int,
    shard: Shard,
    step: int,
    took_part: int,
    evaluator: TaskEvaluator,
    device: torch.device,
    progress: Callable[[float], None],
) -> Alone:
    """Train as the local mode does, with the run's schedule of learning rates spread over the batches.

    Args:
        shard: the worker's, at the position that its training has reached; it stays there.
        step: the run's last one.
        took_part: in how many steps the worker has trained; 0 where that is not recorded.
        progress: called with the share of the batches that is done.

    Raises:
        DivergedError, UsageError: the training fails.
    """

    def new_learner() -> TaskLearner:
        learner = TaskLearner(settings, evaluator.sample_shape, evaluator.classes, device)
        if settings.init_from:
            initial_weights.load(learner, settings, worker, shard.source.class_names)
        return learner

    batches = _batches(settings, shard.drawn // settings.data.batch_size, step, took_part, new_learner)
    learner, shard = new_learner(), shard.rewound()
    # Workers that are threads of one process take turns after each batch.
    generator = OwnGenerator(spawn_seed(settings.seed, "global", worker), learner.device)
    learner.wrap(generator.hold)
    generator.hold(shard)
    learner.adapt_to(shard)

    best = _Best(learner, evaluator)
    if settings.init_from:
        best.offer(0)
    due = _validated(batches, step, settings.run.evaluate_every)
    training = Training(msgspec.structs.replace(settings, mode=Local()), learner, lambda line: None)
    for batch in range(1, batches + 1):
        progress((batch - 1) / batches)
        of_run = min(math.ceil(batch * step / batches), settings.run.steps)
        learner.scale_rates(share(settings.optimiser, of_run, settings.run.steps))
        training.begin(shard.next_batch)
        training.train()
        training.end()
        if batch in due:
            best.offer(batch)
    best.bring_back()
    return Alone(learner, batches, best.batches)


def _batches(settings: Experiment, drawn: int, step: int, took_part: int, build: Callable[[], TaskLearner]) -> int:
    """How many batches a worker draws that trains in every step; this one has drawn so many."""
    if took_part and isinstance(settings.mode, Federated) and settings.mode.local_time_s:
        return max(drawn, round(drawn * step / took_part))
    if took_part >= step and not isinstance(settings.mode, InRounds):
        return drawn
    with seeded(settings.seed), libraries_seeded(settings.seed):
        return max(drawn, round(step * batches_a_step(settings, build())))


def _validated(batches: int, steps: int, every: int) -> set[int]:
    """The batches after which the model is validated."""
    every = min(every or steps, steps)
    due = {round(batches * step / steps) for step in range(every, steps, every)} | {batches}
    if len(due) < LEAST_VALIDATIONS:
        due |= {math.ceil(batches * number / LEAST_VALIDATIONS) for number in range(1, LEAST_VALIDATIONS)}
    return due


class _Best:
    """The weights of a learner at its best validation figure; the later of two equal ones."""

    def __init__(self, learner: TaskLearner, evaluator: TaskEvaluator):
        self._learner, self._evaluator = learner, evaluator
        self._cost = math.inf
        self.batches: int | None = None
        self.bring_back: Callable[[], None] = lambda: None

    def offer(self, batches: int) -> None:
        metric = self._learner.measure(self._evaluator.validate)
        cost = None if metric is None else score([metric])
        if cost is not None and math.isfinite(cost) and cost <= self._cost:
            self._cost, self.batches, self.bring_back = cost, batches, self._learner.put_aside()
