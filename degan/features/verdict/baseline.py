"""The subjects of a verdict (`degan.features.verdict.driver`) for a worker whose data degan reads.

| run | alone | together |
| --- | --- | --- |
| any task | the model of `degan.features.verdict.alone_training` | the run's final model |
| conditional GAN | the classifier of `degan.metrics.utility` on the shard | the same on the shard and on samples |

Both are tested on the worker's held-out data, and on every site's if all sites are on this machine.
Nothing here talks to a peer, or changes the worker's learner or shard.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import numpy as np
import torch
from torch import nn

from degan import user_code
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.errors import DivergedError, UsageError
from degan.features.verdict import own_models, personal
from degan.features.verdict.alone_training import Alone, BatchesAStep, Trainer
from degan.features.verdict.candidates import Candidates
from degan.features.verdict.driver import NoVerdictError
from degan.features.verdict.records import ALONE, AtSite, OfClass, Personal, Verdict
from degan.metrics import comparison, measures
from degan.metrics.comparison import compare_accuracies
from degan.metrics.rows import Cases, Rows
from degan.metrics.task_evaluator import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.settings.schema.experiment import Experiment
from degan.storage.artifacts.rebuilding import load_student
from degan.storage.runs import attendance
from degan.storage.runs.records import as_finite
from degan.training.optim.names import CLASSIFIER
from degan.training.tasks import summed

# The small classifier's accuracy varies by percentage points between seeds, so each side is trained several times.
NUM_SEEDS = 3
NO_TEST_DATA = "it has no test data; add some, or evaluate the model at a site that has"


@dataclass
class _OnShard:
    """What both subjects share.

    Attributes:
        settings: the experiment, with this worker's data settings.
        step: the training step of the evaluated model.
        shard: the worker's shard, at the position that its training has reached.
        progress: called often with the completed fraction; may raise to cancel.
    """

    settings: Experiment
    worker: int
    home: Path
    step: int
    shard: Shard
    progress: Callable[[float], None]

    @property
    def _comparisons(self) -> int:
        """The shards of one dataset ask one question several times; a site with its own data asks its own."""
        return self.settings.workers if self.settings.splits_one_dataset else 1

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
            overall=compare_accuracies(alone, together, cases.patients, self._comparisons),
            own=own,
            unseen=unseen,
            classes=[OfClass(*row) for row in zip(names, trained, tested, *accuracies, strict=True)],
            seeds=len(alone),
        )


@dataclass
class ConditionalGan(_OnShard):
    generator: Conditional
    evaluator: UtilityEvaluator

    def compare(self) -> Verdict:
        evaluator = self.evaluator
        if not len(evaluator.test):
            raise NoVerdictError(NO_TEST_DATA)
        alone = []
        together = []
        for seed in range(NUM_SEEDS):
            self.progress(seed / NUM_SEEDS)
            network = evaluator.together(self.shard, self.generator, seed)
            if network is None:
                raise NoVerdictError("the generator's samples are not finite; lower the learning rates")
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

    def choose_personal(self) -> None:
        return None


@dataclass
class Task(_OnShard):
    """A classifier or a custom model. `network` is the worker's, in evaluation mode; `device` is for training."""

    network: nn.Module
    evaluator: TaskEvaluator
    device: torch.device
    batches_a_step: BatchesAStep
    _alone: Alone = field(init=False)

    def compare(self) -> Verdict:
        network, evaluator = self.network, self.evaluator
        if self.settings.mode.traits.distils:
            # The worker's own classifier is a teacher, which has trained alone.
            student = load_student(self.settings, self.home, evaluator.sample_shape, evaluator.classes)
            if student is None:
                raise NoVerdictError("it has trained no student; see mode.students")
            network = self.network = student

        # Do this first, so that the evaluation below finds the features in the cache.
        discriminant = self._lone_discriminant(network) if self.settings.is_discriminant else None
        together = evaluator.rows(network, evaluator.test, for_interval=True) if len(evaluator.test) else None
        reason = NO_TEST_DATA if together is None else comparison.why_incomparable(together, "together")
        run = self.settings.run
        if reason and not (self.settings.data.site_roots or run.personal or run.cross_test):
            raise NoVerdictError(reason)

        alone = self._alone = discriminant or self._train_alone()
        lone = alone.network.eval()
        self._save("alone", lone)
        if together is None or reason:
            verdict = Verdict(step=self.step, why_not=reason)
        else:
            alone_rows = evaluator.rows(lone, evaluator.test, for_interval=True)
            with evaluator.isolated(lone, network):
                verdict = self._compare(alone_rows, together)
        verdict = self._add_site_results(verdict, lone, network)
        return msgspec.structs.replace(verdict, batches=alone.batches, best_batches=alone.best_batches)

    @property
    def _trainer(self) -> Trainer:
        return Trainer(self.settings, self.worker, self.step, self.evaluator, self.device, self.progress)

    def _train_alone(self) -> Alone:
        record = attendance.read(self.home, self.settings.run.log_every)
        took_part = max(0, attendance.size(record.took_part) - record.restored)
        try:
            return self._trainer.train(self.shard, took_part, self.batches_a_step)
        except DivergedError:
            raise NoVerdictError("the training alone has diverged; lower optimiser.lr") from None

    def _lone_discriminant(self, joint: nn.Module) -> Alone:
        (network,) = summed.build_discriminants(self.settings, joint, self.shard, self.home, [0.0]).values()
        return Alone(network, 0, None)

    def _add_site_results(self, verdict: Verdict, lone: nn.Module, joint: nn.Module) -> Verdict:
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
        with self.evaluator.isolated(lone, joint):
            elsewhere = comparison.compare_pooled(others, self._tick)
        return msgspec.structs.replace(
            verdict, sites=sites, elsewhere=None if isinstance(elsewhere, str) else elsewhere
        )

    def choose_personal(self) -> Personal:
        evaluator = self.evaluator
        valid = personal.own_cases(self.settings, self.shard, evaluator.valid) if evaluator.valid else None
        record, models = Candidates(self._trainer, self.home, self.shard).choose(self._alone, self.network, valid)
        self._save("personal", models[record.chosen], **{own_models.CHOSEN_KEY: record.chosen})

        # The test set is read only after the choice has been made.
        test = personal.own_cases(self.settings, self.shard, evaluator.test)
        if not len(test):
            return record
        tested = {name: evaluator.rows(models[name], test, True) for name in {ALONE, personal.JOINT, record.chosen}}
        with evaluator.isolated(*models.values()):
            return personal.with_test(record, tested[ALONE], tested[personal.JOINT], tested[record.chosen], self._tick)

    def _save(self, name: own_models.LocalModelName, network: nn.Module, **values: str) -> None:
        tensors = {f"{CLASSIFIER}.{key}": tensor for key, tensor in network.state_dict().items()}
        try:
            own_models.save(self.home, name, self.step, tensors, **values)
        except UsageError as error:
            own_models.remove(self.home, name)
            user_code.warn(f"the model {name} is not saved: {error}")

    def _tick(self) -> None:
        self.progress(1.0)

    def _compare(self, alone: Rows, together: Rows) -> Verdict:
        """Compute the verdict from the ranking metric."""
        if comparison.primary_statistic(alone)[0] == comparison.ACCURACY and alone.answers and together.answers:
            return self._compare_accuracy(alone.answers.is_right[None], together.answers.is_right[None], alone.cases)
        result = comparison.compare(alone, together, self._tick, self._comparisons)
        if isinstance(result, str):
            return Verdict(step=self.step, why_not=result)
        return Verdict(step=self.step, overall=result)
