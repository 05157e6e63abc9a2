"""Scores the models that the workers hold after a step, by the same measures for every algorithm.

| measure | model | test data |
| --- | --- | --- |
| mean, worst | each measured worker's model | all |
| averaged | the plain mean of all live workers' models, local tensors included | all |
| own | each measured worker's model; the mean of their scores | matched to the worker's data (`own_test_samples`) |

With a validation set, each measure also has the cost of the ranking metric on it, by which the settings are tuned.

Measuring costs no simulated time and no bytes, and changes no worker.
"""

import functools
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Callable

import numpy as np
import torch

from degan.data.base import Source
from degan.features.arena.cells import AVERAGED, MEAN, OWN, VALIDATION, WORST, Values
from degan.features.arena.provenance import tensors_digest
from degan.features.arena.world.workers import SimulatedWorker, World
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import measure_utility
from degan.metrics.metric import Metric, score, validation_metric
from degan.metrics.rows import Cases
from degan.metrics.task_evaluator import TaskEvaluator
from degan.storage.runs.metrics import is_lower_better
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.optim.names import AVERAGE
from degan.utils.grouping import grouped
from degan.utils.seeds import spawn_seed

Scores = dict[str, float]
# The test cases and the validation cases of a task.
HeldOutCases = tuple[Cases, Cases | None]


def compute_metrics(learner: GradientLearner, evaluator: Evaluator | TaskEvaluator) -> list[Metric]:
    return measure_utility(learner, evaluator, None) or learner.measure(evaluator.evaluate)


def own_test_samples(train: Source, indices: np.ndarray, test: Source, pool: np.ndarray) -> np.ndarray:
    """The test samples that match a worker's data: of the same subjects, or else with the same class distribution.

    Args:
        indices: the worker's samples of `train`.
        pool: the samples of `test` to choose from.

    Returns:
        As many indices as the pool allows, ascending. Empty if the pool has none of the worker's classes.
    """
    if train.people is not None and test.people is not None:
        is_same_subject = np.isin(test.people[pool], train.people[indices])
        same_subjects: np.ndarray = pool[is_same_subject]
        if same_subjects.size:
            return same_subjects
    pool_by_class = [pool[test.labels[pool] == label] for label in range(len(train.classes))]
    available = np.array([len(samples) for samples in pool_by_class])
    counts = np.bincount(train.labels[indices], minlength=len(pool_by_class)) * (available > 0)
    scale = min((available[counts > 0] / counts[counts > 0]).tolist(), default=0.0)
    return np.sort(np.concatenate([some[: round(scale * n)] for some, n in zip(pool_by_class, counts, strict=True)]))


class Scorer:
    """Measures the workers of one world.

    Args:
        measured: how many workers' own models are measured; those without outages come first.
        build: makes another learner, for the averaged model.
    """

    def __init__(
        self, world: World, evaluator: Evaluator | TaskEvaluator, measured: int, build: Callable[[], GradientLearner]
    ):
        self._world, self._evaluator, self._build = world, evaluator, build
        order = np.random.default_rng(spawn_seed(world.settings.seed, "measured")).permutation(len(world.workers))
        self._measured = set(
            sorted(order.tolist(), key=lambda number: world.workers[number].timeline.has_outage)[:measured]
        )
        self._own_cases = {number: self._matching_cases(world.workers[number]) for number in self._measured}
        # By step: the scores of the measured workers on all test data and on their own, and the sum of all models.
        self._common_scores: dict[int, list[Scores]] = defaultdict(list)
        self._own: dict[int, list[Scores]] = defaultdict(list)
        self._sums: dict[int, tuple[int, list[torch.Tensor]]] = {}
        # Equal models, as after a round, are measured once.
        self._score_cache: dict[tuple[int, str], Scores] = {}

    def _matching_cases(self, worker: SimulatedWorker) -> HeldOutCases | None:
        """The held-out cases that match a worker's data; None without such test cases."""
        if not isinstance(self._evaluator, TaskEvaluator):
            return None
        indices = self._world.parts[worker.number]

        def own(cases: Cases) -> Cases:
            return Cases(cases.source, own_test_samples(worker.shard.source, indices, cases.source, cases.numbers))

        test = own(self._evaluator.test)
        valid = self._evaluator.valid
        return (test, None if valid is None else own(valid)) if len(test) else None

    def look(self, worker: SimulatedWorker, step: int) -> None:
        """Measure a worker, whose networks are in the world's learner."""
        learner = self._world.learner
        tensors = _trained_tensors(learner)
        count, sums = self._sums.get(step, (0, [torch.zeros(one.shape, dtype=torch.float64) for one in tensors]))
        for total, tensor in zip(sums, tensors, strict=True):
            total += tensor.cpu()
        self._sums[step] = count + 1, sums
        if worker.number in self._measured:
            self._common_scores[step].append(self._score_on_all_data(learner, step))
            if (held_out := self._own_cases[worker.number]) is not None:
                self._own[step].append(_compute_scores(learner, self._evaluator, held_out))

    def by_step(self) -> dict[int, dict[str, Values]]:
        """After the run: the scores by step, measure and metric."""
        learner = self._build()
        scores = {}
        for step, common in self._common_scores.items():
            count, sums = self._sums[step]
            for tensor, total in zip(_trained_tensors(learner), sums, strict=True):
                # A flag, such as whether a class has been seen, is set if any worker has set it.
                tensor.copy_(total / count if tensor.is_floating_point() else (total / count).ceil())
            scores[step] = {
                MEAN: _combine_scores(common, lambda name, values: statistics.fmean(values)),
                WORST: _combine_scores(
                    common, lambda name, values: max(values) if is_lower_better(name) else min(values)
                ),
                AVERAGED: _combine_scores([self._score_on_all_data(learner, step)], lambda name, values: values[0]),
            }
            if own := self._own[step]:
                scores[step][OWN] = _combine_scores(own, lambda name, values: statistics.fmean(values))
        return scores

    def _score_on_all_data(self, learner: GradientLearner, step: int) -> Scores:
        if (key := (step, tensors_digest(_trained_tensors(learner)))) not in self._score_cache:
            self._score_cache[key] = _compute_scores(learner, self._evaluator)
        return self._score_cache[key]


def _compute_scores(
    learner: GradientLearner, evaluator: Evaluator | TaskEvaluator, held_out: HeldOutCases | None = None
) -> Scores:
    """The scalar metrics, on these cases or on all."""
    with learner.preserving_rng():
        if isinstance(evaluator, TaskEvaluator):
            test, valid = held_out or (evaluator.test, evaluator.valid)
            metrics = learner.measure(functools.partial(evaluator.evaluate, cases=test))
            validated = learner.measure(functools.partial(evaluator.validate, cases=valid)) if valid else None
        else:
            metrics = compute_metrics(learner, evaluator)
            validated = validation_metric(metrics)
    scores = {one.name: float(one.value) for one in metrics if not isinstance(one.value, list)}
    cost = None if validated is None else score([validated])
    return scores if cost is None else scores | {VALIDATION: cost}


def _trained_tensors(learner: GradientLearner) -> list[torch.Tensor]:
    """All tensors of the networks that training changes; not copied."""
    tensors = []
    for name, module in learner.modules.items():
        trained = (one for one in module.parameters() if one.requires_grad or name == AVERAGE)
        tensors += [one.detach() for one in itertools.chain(trained, module.buffers()) if not one.is_complex()]
    return tensors


def _combine_scores(workers: list[Scores], combine: Callable[[str, list[float]], float]) -> Values:
    """Combine the workers' scores into one value per metric; None if any worker's value is not finite."""
    by_name = grouped(item for scores in workers for item in scores.items())
    return {name: combine(name, each) if all(map(math.isfinite, each)) else None for name, each in by_name.items()}
