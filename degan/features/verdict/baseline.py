"""The verdict: compares a worker's result when it trains with its peers and when it trains alone.

| run | alone | together |
| --- | --- | --- |
| any task | the model of `degan.features.verdict.alone_training` | the run's final model |
| conditional GAN | the classifier of `degan.metrics.utility` on the shard | the same on the shard and on samples |

Both are tested on the worker's held-out data, and on every site's if all sites are on this machine. For a task, the
lone model (trained without peers) is saved, and with `run.personal` also the personal model
(`degan.features.verdict.personal`). Nothing here talks to a peer, or changes the worker's learner or shard.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
import torch
from torch import nn

from degan import user_code
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.errors import DivergedError, UsageError
from degan.features.verdict import alone_training, own_models, personal
from degan.features.verdict.alone_training import Alone
from degan.features.verdict.candidates import Candidates
from degan.features.verdict.records import ALONE, AtSite, OfClass, Personal, Verdict
from degan.metrics import comparison, measures
from degan.metrics.comparison import compare_accuracies
from degan.metrics.rows import Cases, Rows
from degan.metrics.task_evaluator import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.models.evaluating import evaluating
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnTask
from degan.storage.artifacts.rebuilding import load_student
from degan.storage.runs import attendance
from degan.storage.runs.records import as_finite
from degan.storage.runs.values import Comparison
from degan.training import summed
from degan.training.names import CLASSIFIER

# The small classifier's accuracy varies by percentage points between seeds, so each side is trained several times.
NUM_SEEDS = 3
NO_TEST_DATA = "it has no test data; add some, or evaluate the model at a site that has"


def why_not(settings: Experiment, classes: int, sample_shape: tuple[int, ...] | None = None) -> str:
    """Explain why a run with these settings has no verdict, and what to do; "" if it has a verdict."""
    if settings.model is not None and not settings.conditional:
        return "the samples of an unconditional GAN have no labels to train a classifier on; set conditional: true"
    if classes < 2 and sample_shape != () and not isinstance(settings.classifier, OwnTask):
        return "the dataset has one class, so no classifier can be tested; sort it into two or more classes"
    if settings.workers == 1:
        return "the run has one worker, so nothing was trained together; raise peers"
    if settings.mode.traits.trains_alone:
        return "the workers of the local mode train alone; choose another mode.name"
    return ""


@dataclass(frozen=True)
class VerdictEvaluator:
    """Computes one worker's verdict, for settings for which `why_not` returns "".

    Attributes:
        settings: the experiment, with this worker's data settings.
        home: the worker's folder.
        step: the training step of the evaluated model.
        shard: the worker's shard, at the position that its training has reached.
        progress: called often with the completed fraction; may raise to cancel.
    """

    settings: Experiment
    worker: int
    home: Path
    step: int
    shard: Shard
    progress: Callable[[float], None] = lambda done: None

    def of_generator(self, generator: Conditional, evaluator: UtilityEvaluator) -> Verdict:
        """Compute the verdict for a conditional GAN. Raises DataError: the data cannot be read."""
        if not len(evaluator.test):
            return self._no_verdict(NO_TEST_DATA)
        alone = []
        together = []
        for seed in range(NUM_SEEDS):
            self.progress(seed / NUM_SEEDS)
            network = evaluator.together(self.shard, generator, seed)
            if network is None:
                return self._no_verdict("the generator's samples are not finite; lower the learning rates")
            together.append(network)
            self.progress((seed + 0.5) / NUM_SEEDS)
            alone.append(evaluator.alone(self.shard, seed))

        def answers(tester: UtilityEvaluator) -> list[np.ndarray]:
            return [np.stack([tester.is_right(network, tester.test) for network in side]) for side in (alone, together)]

        def at_site(settings: Experiment) -> tuple[int, list[float]]:
            tester = UtilityEvaluator(dataset, settings)
            return len(tester.test), [float(side.mean()) for side in answers(tester)] if len(tester.test) else []

        alone_correct, together_correct = answers(evaluator)
        verdict = self._compare_accuracy(
            alone_correct, together_correct, Cases(evaluator.test, np.arange(len(evaluator.test)))
        )
        return msgspec.structs.replace(verdict, sites=list(self._test_at_sites(at_site)))

    def of_task(self, network: torch.nn.Module, evaluator: TaskEvaluator, device: torch.device) -> Verdict:
        """Compute the verdict for a task. Raises UsageError: the data or a one-shot run's student cannot be read.

        Args:
            network: the worker's network, in evaluation mode.
            device: the device on which the lone model is trained.
        """
        if self.settings.mode.traits.distils:
            # The worker's own classifier is a teacher, which has trained alone.
            student = load_student(self.settings, self.home, evaluator.sample_shape, evaluator.classes)
            if student is None:
                return self._no_verdict("it has trained no student; see mode.students")
            network = student

        # Do this first, so that the evaluation below finds the features in the cache.
        discriminant = self._lone_discriminant(network) if self.settings.is_discriminant else None
        together = evaluator.rows(network, evaluator.test, for_interval=True) if len(evaluator.test) else None
        reason = NO_TEST_DATA if together is None else comparison.why_incomparable(together, "together")
        run = self.settings.run
        if reason and not (self.settings.data.site_roots or run.personal or run.cross_test):
            return self._no_verdict(reason)

        try:
            alone = discriminant or self._train_alone(evaluator, device)
        except DivergedError:
            return self._no_verdict("the training alone has diverged; lower optimiser.lr")

        with evaluating(alone.network) as lone:
            self._save("alone", lone)
            if together is None or reason:
                verdict = self._no_verdict(reason)
            else:
                alone_rows = evaluator.rows(lone, evaluator.test, for_interval=True)
                with evaluator.isolated(lone, network):
                    verdict = self._compare(alone_rows, together)
            verdict = self._add_site_results(verdict, lone, network, evaluator)
            if self.settings.run.personal:
                chosen = self._choose_personal(alone, network, evaluator, device)
                verdict = msgspec.structs.replace(verdict, personal=chosen)
        return msgspec.structs.replace(verdict, batches=alone.batches, best_batches=alone.best_batches)

    def _train_alone(self, evaluator: TaskEvaluator, device: torch.device) -> Alone:
        took_part = attendance.size(attendance.read(self.home, self.settings.run.log_every).took_part)
        return alone_training.train(
            self.settings, self.worker, self.shard, self.step, took_part, evaluator, device, self.progress
        )

    def _lone_discriminant(self, joint: nn.Module) -> Alone:
        (network,) = summed.build_discriminants(self.settings, joint, self.shard, self.home, [0.0]).values()
        return Alone(network, 0, None)

    def _add_site_results(
        self, verdict: Verdict, lone: nn.Module, joint: nn.Module, evaluator: TaskEvaluator
    ) -> Verdict:
        """Add to the verdict both models' results on each site whose data is on this machine."""
        others: list[tuple[Rows, Rows]] = []

        def at_site(settings: Experiment) -> tuple[int, list[float]]:
            tester = TaskEvaluator(dataset, settings)
            if not len(tester.test):
                return 0, []
            is_pooled = self.settings.run.personal and settings.data.folder != self.settings.data.folder
            pair = tester.rows(lone, tester.test, is_pooled), tester.rows(joint, tester.test, is_pooled)
            others.extend([pair] if is_pooled else [])
            return len(tester.test), [comparison.primary_statistic(rows)[1].value for rows in pair]

        sites = list(self._test_at_sites(at_site))
        with evaluator.isolated(lone, joint):
            elsewhere = comparison.compare_pooled(others, self._tick)
        return msgspec.structs.replace(verdict, sites=sites, elsewhere=_comparison_or_none(elsewhere))

    def _choose_personal(
        self, alone: Alone, joint: nn.Module, evaluator: TaskEvaluator, device: torch.device
    ) -> Personal:
        """Choose, save and test the personal model."""
        valid = personal.own_cases(self.settings, self.shard, evaluator.valid) if evaluator.valid else None
        candidates = Candidates(
            self.settings, self.worker, self.home, self.step, self.shard, evaluator, device, self.progress
        )
        record, models = candidates.choose(alone, joint, valid)
        self._save("personal", models[record.chosen], **{own_models.CHOSEN_KEY: record.chosen})

        # The test set is read only after the choice has been made.
        test = personal.own_cases(self.settings, self.shard, evaluator.test)
        if not len(test):
            return record
        tested = {name: evaluator.rows(models[name], test, True) for name in {ALONE, personal.JOINT, record.chosen}}
        with evaluator.isolated(*models.values()):
            gains = {name: comparison.compare(tested[ALONE], one, self._tick) for name, one in tested.items()}
        return msgspec.structs.replace(
            record,
            gain=_comparison_or_none(gains[record.chosen]),
            joint=as_finite(comparison.primary_statistic(tested[personal.JOINT])[1].value),
            of_joint=_comparison_or_none(gains[personal.JOINT]),
        )

    def _save(self, name: own_models.LocalModelName, network: nn.Module, **values: str) -> None:
        tensors = {f"{CLASSIFIER}.{key}": tensor for key, tensor in network.state_dict().items()}
        try:
            own_models.save(self.home, name, self.step, tensors, **values)
        except UsageError as error:
            own_models.remove(self.home, name)
            user_code.warn(f"the model {name} is not saved: {error}")

    def _tick(self) -> None:
        self.progress(1.0)

    def _test_at_sites(self, measure: Callable[[Experiment], tuple[int, list[float]]]) -> Iterator[AtSite]:
        """Test both models at each site; `measure` returns the number of cases, and both results if there are any."""
        for worker in range(len(self.settings.data.site_roots)):
            self.progress(1.0)
            try:
                cases, values = measure(self.settings.at_site(worker))
            except (UsageError, ValueError) as error:
                user_code.warn(f"no model is tested on the data of worker {worker}: {str(error).splitlines()[0]}")
                continue
            alone, together = map(as_finite, values) if values else (None, None)
            yield AtSite(worker, cases, alone, together)

    def _compare(self, alone: Rows, together: Rows) -> Verdict:
        """Compute the verdict from the ranking metric."""
        if comparison.primary_statistic(alone)[0] == comparison.ACCURACY and alone.answers and together.answers:
            return self._compare_accuracy(alone.answers.is_right[None], together.answers.is_right[None], alone.cases)
        result = comparison.compare(alone, together, self._tick)
        return self._no_verdict(result) if isinstance(result, str) else Verdict(step=self.step, overall=result)

    def _compare_accuracy(self, alone: np.ndarray, together: np.ndarray, cases: Cases) -> Verdict:
        """Compute the verdict from whether each case was classified correctly, bool `(seeds, n)`."""
        labels = cases.labels
        names = cases.source.classes
        trained, tested = (np.bincount(subset, minlength=len(names)).tolist() for subset in (self.shard.labels, labels))
        accuracies = [
            [None if math.isnan(value) else value for value in measures.mean_by_class(side.mean(0), labels, len(names))]
            for side in (alone, together)
        ]

        is_own = self.shard.holds(len(names))[labels]
        own = None
        if is_own.any() and not is_own.all():
            own = compare_accuracies(alone[:, is_own], together[:, is_own], cases.patients[is_own])
        unseen = None
        if self.settings.run.personal and not is_own.all():
            unseen = compare_accuracies(alone[:, ~is_own], together[:, ~is_own], cases.patients[~is_own])
        return Verdict(
            step=self.step,
            overall=compare_accuracies(alone, together, cases.patients),
            own=own,
            unseen=unseen,
            classes=[OfClass(*row) for row in zip(names, trained, tested, *accuracies, strict=True)],
            seeds=len(alone),
        )

    def _no_verdict(self, reason: str) -> Verdict:
        return Verdict(step=self.step, why_not=reason)


def _comparison_or_none(result: Comparison | str) -> Comparison | None:
    return None if isinstance(result, str) else result
