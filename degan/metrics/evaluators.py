"""Chooses the evaluator for an experiment, and measures a learner's utility."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from degan.data.base import Source
from degan.data.data_set import Reader
from degan.data.shard import Shard
from degan.errors import WeightsError
from degan.metrics.evaluate import Evaluator
from degan.metrics.metric import Metric
from degan.metrics.utility_evaluator import Conditional
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import SteppedLearner

if TYPE_CHECKING:
    from degan.metrics.task_evaluator import TaskEvaluator


def create_evaluator(
    read: Reader,
    settings: Experiment,
    inception: str | Path | None = None,
    device: str | torch.device = "cpu",
    train: Source | None = None,
    valid: Source | None = None,
    generators: Sequence[Any] = (),
) -> Evaluator | TaskEvaluator:
    """Create the evaluator for the experiment's kind of model. See `Evaluator` and `TaskEvaluator` for the arguments.

    Raises:
        WeightsError: the weights file is missing or has a different architecture, or a file is given for a classifier.
    """
    if settings.classifier is None:
        return Evaluator(read, settings, inception, device=device, train=train, valid=valid)
    if inception is not None:
        raise WeightsError("Inception evaluates a generator's samples, but this experiment trains a classifier")
    from degan.metrics.task_evaluator import TaskEvaluator

    return TaskEvaluator(read, settings, train, generators)


def conditional_generator(learner: SteppedLearner) -> Conditional | None:
    """Return the learner's generator if it is conditional; else None."""
    by_class = learner.by_class()
    return None if by_class is None else Conditional.of(*by_class)


def measure_utility(learner: SteppedLearner, evaluator: Evaluator | TaskEvaluator, shard: Shard | None) -> list[Metric]:
    """Like `Evaluator.evaluate_utility`, for any learner."""
    if isinstance(evaluator, Evaluator) and (generator := conditional_generator(learner)) is not None:
        return evaluator.evaluate_utility(generator, shard)
    return []
