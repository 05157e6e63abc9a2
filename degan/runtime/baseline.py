"""The verdict: what a worker has with its peers, against what it would have without them.

| run | alone | together |
| --- | --- | --- |
| any task | the same network, from the same weights, on as many batches of the worker's shard | the run's model |
| conditional GAN | the classifier of `degan.metrics.utility` on the shard | the same on the shard and on samples |

Both are tested on the worker's held-out data. Nothing here talks to a peer, or changes the worker's learner or shard.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
import torch

from degan.data.base import Source
from degan.data.shard import Shard
from degan.errors import DivergedError
from degan.metrics import measures, paired
from degan.metrics.accuracy import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.research.one_shot import student
from degan.runtime.training import Training
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import MatrixFactorisation, OwnTask
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.one_shot import OneShot
from degan.storage.runs import metrics
from degan.storage.runs.verdict import LARGEST, Comparison, OfClass, Verdict
from degan.training import initial_weights
from degan.training.random_generators import OwnGenerator
from degan.training.schedule import share
from degan.training.task_learner import TaskLearner
from degan.utils.seeds import spawn_seed

# The seed of the small classifier moves its accuracy by points, so one training of each side proves little.
SEEDS = 3

# A small test part is cut into so many batches, of two samples or more, to have observations for an interval.
LEAST_BATCHES = 8


def why_not(settings: Experiment, classes: int, sample_shape: tuple[int, ...] | None = None) -> str:
    """Why a run of these settings has no verdict, and what to do; "" where it has one."""
    if settings.model is not None and not settings.conditional:
        return "the samples of an unconditional GAN have no labels to train a classifier on; set conditional: true"
    if isinstance(settings.classifier, MatrixFactorisation):
        return "it compares accuracies, and a recommender has none; compare its RMSE with a run of mode.name: local"
    if classes < 2 and sample_shape != () and not isinstance(settings.classifier, OwnTask):
        return "the dataset has one class, so no classifier can be tested; sort it into two or more classes"
    if settings.workers == 1:
        return "the run has one worker, so nothing was trained together; raise peers"
    if isinstance(settings.mode, Local):
        return "the workers of the local mode train alone; choose another mode.name"
    return ""


@dataclass(frozen=True)
class Judge:
    """Computes the verdict of one worker, for settings of which `why_not` says nothing.

    Attributes:
        home: the worker's folder.
        step: of the model.
        shard: the worker's, at the position that its training has reached.
        progress: called often with the share of the work that is done; may raise to end the work.
    """

    settings: Experiment
    worker: int
    home: Path
    step: int
    shard: Shard
    progress: Callable[[float], None] = lambda done: None

    def of_generator(self, generator: Conditional, evaluator: UtilityEvaluator) -> Verdict:
        """Raises DataError: the data cannot be read."""
        alone, together = [], []
        for seed in range(SEEDS):
            self.progress(seed / SEEDS)
            is_right = evaluator.together(self.shard, generator, seed)
            if is_right is None:
                return self._none("the generator's samples are not finite; lower the learning rates")
            together.append(is_right)
            self.progress((seed + 0.5) / SEEDS)
            alone.append(evaluator.alone(self.shard, seed))
        test = evaluator.test
        return self._compared(np.stack(alone), np.stack(together), test, np.arange(len(test)))

    def of_task(self, network: torch.nn.Module, evaluator: TaskEvaluator, device: torch.device) -> Verdict:
        """Raises UsageError: the data or a one-shot run's student cannot be read.

        Args:
            network: the worker's, in evaluation mode.
            device: of the training alone.
        """
        batches = self.shard.drawn // self.settings.data.batch_size
        if not batches:
            return self._none("it has trained on no batch, so there is no training alone to compare with")
        learner = TaskLearner(self.settings, evaluator.sample_shape, evaluator.classes, device)
        if self.settings.init_from:
            initial_weights.load(learner, self.settings, self.worker, self.shard.source.class_names)

        if isinstance(self.settings.mode, OneShot):
            # The worker's own classifier is a teacher, which has trained alone.
            best = student.load_best(self.settings, self.home, evaluator.sample_shape, evaluator.classes)
            if best is None:
                return self._none("it has trained no student; see mode.students")
            network = best
        name = next(filter(metrics.is_custom, evaluator.by_batch(network, evaluator.batches()[:1])), None)
        if name and len(evaluator.chosen) < 4:
            return self._none("an interval needs at least four test samples; add some")

        try:
            self._train_alone(learner, batches)
        except DivergedError:
            return self._none("the training alone has diverged; lower optimiser.lr")
        if name:
            verdict = learner.measure(lambda own: self._by_metric(name, own, network, evaluator))
        else:
            with torch.no_grad():
                alone, together = (evaluator.answers(one).is_right[None] for one in (learner.logits, network))
            verdict = self._compared(alone, together, evaluator.test, evaluator.chosen)
        return verdict if verdict.why_not else msgspec.structs.replace(verdict, batches=batches)

    def _by_metric(
        self, name: str, alone: torch.nn.Module, together: torch.nn.Module, evaluator: TaskEvaluator
    ) -> Verdict:
        """The verdict by a metric of the user's. Its values are an evaluation's, also where the batches are cut."""
        kind, usual = metrics.kind_of(name), evaluator.batches()
        small = evaluator.batches(min(LEAST_BATCHES, len(evaluator.chosen) // 2))
        values = np.array([evaluator.by_batch(network, usual)[name] for network in (alone, together)])
        observed = values
        if len(small) > len(usual):
            observed = np.array([evaluator.by_batch(network, small)[name] for network in (alone, together)])
        if not all((np.abs(some) < math.sqrt(LARGEST)).all() for some in (values, observed)):
            return self._none(f"{kind.word} is not finite on some test batches; look at your function")

        first, second = np.average(values, axis=1, weights=[len(batch) for batch in usual]).tolist()
        margin = paired.margin_of_mean(observed[1] - observed[0], np.array([len(batch) for batch in small]))
        low, high = second - first - margin, second - first + margin
        overall = Comparison(len(evaluator.chosen), first, second, low, high, kind.word, kind.better)
        return Verdict(step=self.step, overall=overall)

    def _train_alone(self, learner: TaskLearner, batches: int) -> None:
        """Train as the local mode does, with the run's schedule of learning rates spread over the batches."""
        settings, shard = msgspec.structs.replace(self.settings, mode=Local()), self.shard.rewound()
        # Workers that are threads of one process take turns after each batch.
        generator = OwnGenerator(spawn_seed(settings.seed, "global", self.worker), learner.device)
        learner.wrap(generator.hold)
        generator.hold(shard)
        learner.adapt_to(shard)

        training = Training(settings, learner, lambda line: None)
        for batch in range(1, batches + 1):
            self.progress((batch - 1) / batches)
            step = min(math.ceil(batch * self.step / batches), settings.run.steps)
            learner.scale_rates(share(settings.optimiser, step, settings.run.steps))
            training.begin(shard.next_batch)
            training.train()
            training.end()

    def _compared(self, alone: np.ndarray, together: np.ndarray, test: Source, chosen: np.ndarray) -> Verdict:
        """The verdict of the answers, bool `(seeds, n)`, to the chosen test samples."""
        labels, classes = test.labels[chosen], len(test.classes)
        people = chosen if test.groups is None else test.groups[chosen]
        trained, tested = (np.bincount(some, minlength=classes).tolist() for some in (self.shard.labels, labels))
        accuracies = [
            [None if math.isnan(value) else value for value in measures.mean_by_class(side.mean(0), labels, classes)]
            for side in (alone, together)
        ]

        is_own, own = self.shard.holds(classes)[labels], None
        if is_own.any() and not is_own.all():
            own = paired.compare(alone[:, is_own], together[:, is_own], people[is_own])
        return Verdict(
            step=self.step,
            overall=paired.compare(alone, together, people),
            own=own,
            classes=[OfClass(*row) for row in zip(test.classes, trained, tested, *accuracies, strict=True)],
            seeds=len(alone),
        )

    def _none(self, reason: str) -> Verdict:
        return Verdict(step=self.step, why_not=reason)
