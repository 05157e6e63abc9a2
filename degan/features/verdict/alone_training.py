"""Trains the lone model (what a worker would reach without its peers), and fine-tunes the joint model.

The lone model starts from the run's initial weights, and trains on the worker's shard for as many batches as a worker
that takes part in every step. If there is validation data, its best weights are used, so that overfitting is not
mistaken for a benefit of training together.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import torch

from degan.core.runtime.training import Training
from degan.data.shard import Shard
from degan.metrics.metric import Metric, score
from degan.metrics.task_evaluator import Model, TaskEvaluator
from degan.models import spectral
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.optional import optional_settings
from degan.training import build
from degan.training.device.random_generators import WorkerRandomState, seeded
from degan.training.init import initial_weights
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.optim.names import CLASSIFIER
from degan.training.optim.schedule import share
from degan.utils.seeds import libraries_seeded, spawn_seed

# The lone model is validated whenever the run is, and at least this many times.
MIN_VALIDATIONS = 10
# Fine-tuning uses these fractions of the batches and of the learning rate.
FINE_TUNE_BATCH_FRACTION, FINE_TUNE_LR_FACTOR = 0.2, 0.25

Validate = Callable[[Model], Metric | None]
# How many batches a worker of the run trains on in a step.
BatchesAStep = Callable[[Experiment, GradientLearner], float]


class Alone(NamedTuple):
    """A network trained for `batches` batches; it has the weights after `best_batches`, unless that is None."""

    network: torch.nn.Module
    batches: int
    best_batches: int | None

    @property
    def trained_batches(self) -> int:
        """The number of batches that the weights have seen."""
        return self.batches if self.best_batches is None else self.best_batches


@dataclass(frozen=True)
class Trainer:
    """Trains one worker's models without peers. A training that fails raises DivergedError or UsageError.

    Attributes:
        step: the run's last step.
        progress: called with the completed fraction of a training's batches.
    """

    settings: Experiment
    worker: int
    step: int
    evaluator: TaskEvaluator
    device: torch.device
    progress: Callable[[float], None]

    def train(self, shard: Shard, took_part: int, batches_a_step: BatchesAStep) -> Alone:
        """Train as the local mode does, with the run's schedule of learning rates spread over the batches.

        Args:
            shard: the worker's shard, at the position that its training has reached; the position does not change.
            took_part: the number of steps in which the worker has trained; 0 if that is not recorded.
        """
        settings, step = self.settings, self.step
        drawn = shard.drawn // settings.data.batch_size
        batches = _count_batches(
            settings, drawn, step, took_part, lambda: batches_a_step(settings, self._initial_learner(shard))
        )
        rate = _schedule(settings, step, batches)

        learner = self._initial_learner(shard)
        validate_at = _validation_points(batches, step, settings.run.evaluate_every)
        validate_at |= {0} if settings.init_from else set()
        best_batches = self._fit(learner, shard, rate, validate_at, self.evaluator.validate)
        return Alone(learner.modules[CLASSIFIER], batches, best_batches)

    def retrain(self, shard: Shard, alone: Alone) -> torch.nn.Module:
        """Repeat on another shard the training that gave the weights of `alone`."""
        learner = self._initial_learner(shard)
        rate = _schedule(self.settings, self.step, alone.batches)
        self._fit(learner, shard, rate, {alone.trained_batches}, lambda model: None)
        return learner.modules[CLASSIFIER]

    def fine_tune(self, shard: Shard, learner: GradientLearner, batches: int, validate: Validate) -> int:
        """Train at a lower learning rate, keep the best weights on validation data, and return their batch."""
        validate_at = _validation_points(batches, 1, 0)
        return self._fit(learner, shard, lambda batch: FINE_TUNE_LR_FACTOR, validate_at, validate) or batches

    def learner_with(self, tensors: Mapping[str, torch.Tensor]) -> GradientLearner:
        """Create a learner from a network's state dict."""
        learner = self._new_learner()
        learner.modules[CLASSIFIER].load_state_dict(tensors)
        # The tensors may be a blend of two models.
        spectral.refit_loaded(learner.modules[CLASSIFIER])
        return learner

    def _new_learner(self) -> GradientLearner:
        evaluator = self.evaluator
        return build.untrained(self.settings, evaluator.sample_shape, evaluator.classes, self.worker, self.device)

    def _initial_learner(self, shard: Shard) -> GradientLearner:
        learner = self._new_learner()
        if self.settings.init_from:
            initial_weights.load(learner, self.settings, self.worker, shard.source.class_names)
        return learner

    def _fit(
        self,
        learner: GradientLearner,
        shard: Shard,
        lr_factor: Callable[[int], float],
        validate_at: set[int],
        validate: Validate,
    ) -> int | None:
        """Train up to the last `validate_at` batch, restore the best weights, and return their batch (`_Best.batches`).

        Args:
            lr_factor: maps a batch's number to its factor on the learning rate.
            validate_at: the batches after which the model is validated; 0 is before the first.
        """
        shard, batches = shard.rewound(), max(validate_at)
        # Workers that are threads of one process share the global random generators, one batch at a time.
        generator = WorkerRandomState(spawn_seed(self.settings.seed, "global", self.worker), learner.device)
        learner.wrap(generator.hold)
        generator.hold(shard)
        learner.adapt_to(shard)

        best = _Best(learner, validate)
        if 0 in validate_at:
            best.offer(0)
        alone = Local(updates=optional_settings(self.settings.mode).local_updates)
        training = Training(msgspec.structs.replace(self.settings, mode=alone), learner, lambda line: None)
        stride = self.settings.batches_a_step
        for done in range(0, batches, stride):
            batch = min(done + stride, batches)
            self.progress(done / batches)
            learner.scale_rates(lr_factor(batch))
            training.begin(shard.next_batch)
            training.train()
            training.end()
            if not validate_at.isdisjoint(range(done + 1, batch + 1)):
                best.offer(batch)
        best.restore_best()
        return best.batches


def _schedule(settings: Experiment, step: int, batches: int) -> Callable[[int], float]:
    """The run's factors on the learning rate up to `step`, spread over `batches` batches."""
    steps = step if settings.run.budget else settings.run.steps

    def rate(batch: int) -> float:
        return share(settings.optimiser, min(math.ceil(batch * step / batches), steps), steps)

    return rate


def _count_batches(
    settings: Experiment, drawn: int, step: int, steps_trained: int, batches_a_step: Callable[[], float]
) -> int:
    """The number of batches that a worker draws if it trains in every step; `drawn` is this worker's actual count."""
    if steps_trained and optional_settings(settings.mode).local_time_s:
        return max(drawn, round(drawn * step / steps_trained))
    if steps_trained >= step and not settings.mode.traits.has_rounds:
        return drawn
    with seeded(settings.seed), libraries_seeded(settings.seed):
        return max(drawn, round(step * batches_a_step()))


def _validation_points(batches: int, steps: int, every: int) -> set[int]:
    """The batches after which the model is validated."""
    every = min(every or steps, steps)
    validate_at = {round(batches * step / steps) for step in range(every, steps, every)} | {batches}
    if len(validate_at) < MIN_VALIDATIONS:
        validate_at |= {math.ceil(batches * number / MIN_VALIDATIONS) for number in range(1, MIN_VALIDATIONS)}
    return validate_at


class _Best:
    """Keeps the weights with the best validation metric; on a tie, the later ones."""

    def __init__(self, learner: GradientLearner, validate: Validate):
        self._learner = learner
        self._validate = validate
        self._cost = math.inf
        self.batches: int | None = None
        self.restore_best: Callable[[], None] = lambda: None

    def offer(self, batches: int) -> None:
        metric = self._learner.measure(self._validate)
        cost = None if metric is None else score([metric])
        if cost is not None and math.isfinite(cost) and cost <= self._cost:
            self._cost = cost
            self.batches = batches
            self.restore_best = self._learner.stash_state()
