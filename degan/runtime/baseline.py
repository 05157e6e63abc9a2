"""The verdict: what a worker has with its peers, against what it would have without them.

| run | alone | together |
| --- | --- | --- |
| any task | the model of `degan.runtime.alone_training` | the run's final model |
| conditional GAN | the classifier of `degan.metrics.utility` on the shard | the same on the shard and on samples |

Both are tested on the worker's held-out data, and on that of every site where all sites are on this machine. Nothing
here talks to a peer, or changes the worker's learner or shard.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
import torch

from degan import user_code
from degan.data.shard import Shard
from degan.errors import DivergedError, UsageError
from degan.metrics import measures, paired
from degan.metrics.rows import BatchMean, Cases, PerCase, Rows, WholeSet
from degan.metrics.task_evaluator import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.models.evaluating import evaluating
from degan.runtime import alone_training
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import MatrixFactorisation, OwnTask
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.one_shot import OneShot
from degan.storage.artifacts.rebuilding import student_of
from degan.storage.runs import attendance, metrics
from degan.storage.runs.records import number
from degan.storage.runs.verdict import LARGEST, AtSite, Comparison, OfClass, Verdict
from degan.training.names import CLASSIFIER

# The seed of the small classifier moves its accuracy by points, so one training of each side proves little.
SEEDS = 3
NO_TEST = "it has no test data; add some, or evaluate the model at a site that has"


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
        settings: with the worker's data.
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
        if not len(evaluator.test):
            return self._none(NO_TEST)
        alone, together = [], []
        for seed in range(SEEDS):
            self.progress(seed / SEEDS)
            network = evaluator.together(self.shard, generator, seed)
            if network is None:
                return self._none("the generator's samples are not finite; lower the learning rates")
            together.append(network)
            self.progress((seed + 0.5) / SEEDS)
            alone.append(evaluator.alone(self.shard, seed))

        def answers(at: UtilityEvaluator) -> list[np.ndarray]:
            return [np.stack([at.is_right(network, at.test) for network in side]) for side in (alone, together)]

        def at_site(settings: Experiment) -> tuple[int, list[float]]:
            at = UtilityEvaluator(settings)
            return len(at.test), [float(side.mean()) for side in answers(at)] if len(at.test) else []

        of_alone, of_together = answers(evaluator)
        verdict = self._by_accuracy(of_alone, of_together, Cases(evaluator.test, np.arange(len(evaluator.test))))
        return msgspec.structs.replace(verdict, sites=list(self._at_sites(at_site)))

    def of_task(self, network: torch.nn.Module, evaluator: TaskEvaluator, device: torch.device) -> Verdict:
        """Raises UsageError: the data or a one-shot run's student cannot be read.

        Args:
            network: the worker's, in evaluation mode.
            device: of the training alone.
        """
        if isinstance(self.settings.mode, OneShot):
            # The worker's own classifier is a teacher, which has trained alone.
            best = student_of(self.settings, self.home, evaluator.sample_shape, evaluator.classes)
            if best is None:
                return self._none("it has trained no student; see mode.students")
            network = best

        together = evaluator.rows(network, evaluator.test, for_interval=True) if len(evaluator.test) else None
        reason = NO_TEST if together is None else _unfit(together, "together")
        if reason and not self.settings.data.site_roots:
            return self._none(reason)

        took_part = attendance.size(attendance.read(self.home, self.settings.run.log_every).took_part)
        try:
            alone = alone_training.train(
                self.settings, self.worker, self.shard, self.step, took_part, evaluator, device, self.progress
            )
        except DivergedError:
            return self._none("the training alone has diverged; lower optimiser.lr")

        with evaluating(alone.learner.modules[CLASSIFIER]) as lone:

            def at_site(settings: Experiment) -> tuple[int, list[float]]:
                at = TaskEvaluator(settings)
                rows = [at.rows(model, at.test) for model in (lone, network) if len(at.test)]
                return len(at.test), [next(iter(one.statistics.values())).value for one in rows]

            if together is None or reason:
                verdict = self._none(reason)
            else:
                of_alone = evaluator.rows(lone, evaluator.test, for_interval=True)
                with evaluator.isolated(lone, network):
                    verdict = self._compared(of_alone, together)
            sites = list(self._at_sites(at_site))
        return msgspec.structs.replace(verdict, batches=alone.batches, best_batches=alone.best_batches, sites=sites)

    def _at_sites(self, measure: Callable[[Experiment], tuple[int, list[float]]]) -> Iterator[AtSite]:
        """Both models on each site's test data; `measure` gives the number of cases, and their values if any."""
        for worker in range(len(self.settings.data.site_roots)):
            self.progress(1.0)
            try:
                cases, values = measure(self.settings.at_site(worker))
            except (UsageError, ValueError) as error:
                user_code.warn(f"no model is tested on the data of worker {worker}: {str(error).splitlines()[0]}")
                continue
            alone, together = map(number, values) if values else (None, None)
            yield AtSite(worker, cases, alone, together)

    def _compared(self, alone: Rows, together: Rows) -> Verdict:
        """The verdict by the metric that ranks."""
        if reason := _unfit(alone, "alone"):
            return self._none(reason)
        (name, first), (_, second) = (next(iter(rows.statistics.items())) for rows in (alone, together))
        if not metrics.is_custom(name):
            assert alone.answers is not None and together.answers is not None, "the other metrics are of classifiers"
            return self._by_accuracy(alone.answers.is_right[None], together.answers.is_right[None], alone.cases)

        kind, patients = metrics.kind_of(name), alone.cases.patients
        assert not isinstance(first, BatchMean) and not isinstance(second, BatchMean), "`_unfit` has checked both"
        if isinstance(first, PerCase) and isinstance(second, PerCase):
            # A case that is left out on one side only would make the two means those of different cases.
            is_kept = ~np.isnan(first.values + second.values)
            if not is_kept.any():
                return self._none(f"no test case has a value of {kind.word} with both models; look at your function")
            first, second, patients = PerCase(first.values[is_kept]), PerCase(second.values[is_kept]), patients[is_kept]
            interval = paired.of_means(first.values[None], second.values[None], patients)
        else:
            interval = paired.of_wholes(_whole(first), _whole(second), patients, lambda: self.progress(1.0))
        # A difference of shares lies between -1 and 1.
        are_shares = all(isinstance(one, PerCase) and np.isin(one.values, (0, 1)).all() for one in (first, second))
        bound = 1.0 if are_shares else LARGEST
        overall = Comparison(
            samples=len(patients),
            alone=first.value,
            together=second.value,
            low=max(-bound, interval.low),
            high=min(bound, interval.high),
            metric=kind.word,
            better=kind.better,
            patients=len(np.unique(patients)),
            left_out=len(alone.cases) - len(patients),
            doubt=interval.doubt,
        )
        return Verdict(step=self.step, overall=overall)

    def _by_accuracy(self, alone: np.ndarray, together: np.ndarray, cases: Cases) -> Verdict:
        """The verdict of the answers to the cases, bool `(seeds, n)`."""
        labels, names = cases.labels, cases.source.classes
        trained, tested = (np.bincount(some, minlength=len(names)).tolist() for some in (self.shard.labels, labels))
        accuracies = [
            [None if math.isnan(value) else value for value in measures.mean_by_class(side.mean(0), labels, len(names))]
            for side in (alone, together)
        ]

        is_own, own = self.shard.holds(len(names))[labels], None
        if is_own.any() and not is_own.all():
            own = of_accuracies(alone[:, is_own], together[:, is_own], cases.patients[is_own])
        return Verdict(
            step=self.step,
            overall=of_accuracies(alone, together, cases.patients),
            own=own,
            classes=[OfClass(*row) for row in zip(names, trained, tested, *accuracies, strict=True)],
            seeds=len(alone),
        )

    def _none(self, reason: str) -> Verdict:
        return Verdict(step=self.step, why_not=reason)


def of_accuracies(alone: np.ndarray, together: np.ndarray, patients: np.ndarray) -> Comparison:
    """Compare two classifiers by the cases that each gets right, bool `(seeds, n)`."""
    interval = paired.of_means(alone, together, patients)
    return Comparison(
        samples=len(patients),
        alone=float(alone.mean()),
        together=float(together.mean()),
        low=max(-1.0, interval.low),
        high=min(1.0, interval.high),
        patients=len(np.unique(patients)),
        doubt=interval.doubt,
    )


def _unfit(rows: Rows, side: str) -> str:
    """Why the metric that ranks allows no verdict; "" where it does."""
    name, statistic = next(iter(rows.statistics.items()))
    word = metrics.kind_of(name).word
    if isinstance(statistic, BatchMean):
        return f"{word} is a mean of batches, because {statistic.why}"
    if not abs(statistic.value) < math.sqrt(LARGEST):
        return f"{word} {side} is {statistic.value:g} on the test data, which may have too few events for it"
    return ""


def _whole(statistic: PerCase | WholeSet) -> WholeSet:
    if isinstance(statistic, WholeSet):
        return statistic
    return WholeSet(statistic.value, lambda places: PerCase(statistic.values[places]).value)
