"""The verdict: compares a worker's result when it trains with its peers and when it trains alone.

| run | alone | together |
| --- | --- | --- |
| any task | the model of `degan.runtime.alone_training` | the run's final model |
| conditional GAN | the classifier of `degan.metrics.utility` on the shard | the same on the shard and on samples |

Both are tested on the worker's held-out data, and on every site's if all sites are on this machine. For a task, the
lone model (trained without peers) is saved, and with `run.personal` also the personal model (`degan.runtime.personal`).
Nothing here talks to a peer, or changes the worker's learner or shard.
"""

from __future__ import annotations

import contextlib
import functools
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
from degan.errors import DivergedError, UsageError
from degan.metrics import comparison, measures
from degan.metrics.comparison import of_accuracies
from degan.metrics.rows import Cases, Rows
from degan.metrics.task_evaluator import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.models.evaluating import evaluating
from degan.runtime import alone_training, personal
from degan.runtime.alone_training import Alone
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnTask
from degan.storage.artifacts import own_models
from degan.storage.artifacts.rebuilding import student_of
from degan.storage.runs import attendance
from degan.storage.runs.records import number
from degan.storage.runs.verdict import ALONE, AtSite, Comparison, OfClass, Personal, Verdict
from degan.training import summed
from degan.training.names import CLASSIFIER

# The small classifier's accuracy varies by percentage points between seeds, so each side is trained several times.
SEEDS = 3
NO_TEST = "it has no test data; add some, or evaluate the model at a site that has"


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
            return self._none(NO_TEST)
        alone = []
        together = []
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
        """Compute the verdict for a task. Raises UsageError: the data or a one-shot run's student cannot be read.

        Args:
            network: the worker's network, in evaluation mode.
            device: the device on which the lone model is trained.
        """
        if self.settings.mode.traits.distils:
            # The worker's own classifier is a teacher, which has trained alone.
            best = student_of(self.settings, self.home, evaluator.sample_shape, evaluator.classes)
            if best is None:
                return self._none("it has trained no student; see mode.students")
            network = best

        # Do this first, so that the evaluation below finds the features in the cache.
        of_sums = self._discriminants(network) if self.settings.is_discriminant else {}
        together = evaluator.rows(network, evaluator.test, for_interval=True) if len(evaluator.test) else None
        reason = NO_TEST if together is None else comparison.unfit(together, "together")
        run = self.settings.run
        if reason and not (self.settings.data.site_roots or run.personal or run.cross_test):
            return self._none(reason)

        try:
            alone = Alone(of_sums.pop(ALONE), 0, None) if of_sums else self._train_alone(evaluator, device)
        except DivergedError:
            return self._none("the training alone has diverged; lower optimiser.lr")

        with evaluating(alone.network) as lone:
            self._save("alone", lone)
            if together is None or reason:
                verdict = self._none(reason)
            else:
                of_alone = evaluator.rows(lone, evaluator.test, for_interval=True)
                with evaluator.isolated(lone, network):
                    verdict = self._compared(of_alone, together)
            verdict = self._across_sites(verdict, lone, network, evaluator)
            if self.settings.run.personal:
                models = {ALONE: lone, personal.JOINT: network} | of_sums
                chosen = self._personal(models, alone.batches, evaluator, device)
                verdict = msgspec.structs.replace(verdict, personal=chosen)
        return msgspec.structs.replace(verdict, batches=alone.batches, best_batches=alone.best_batches)

    def _train_alone(self, evaluator: TaskEvaluator, device: torch.device) -> Alone:
        took_part = attendance.size(attendance.read(self.home, self.settings.run.log_every).took_part)
        return alone_training.train(
            self.settings, self.worker, self.shard, self.step, took_part, evaluator, device, self.progress
        )

    def _discriminants(self, joint: nn.Module) -> dict[str, nn.Module]:
        """The lone model of a pretrained classifier and its blends, by candidate name."""
        weights = (0.0, *personal.OTHERS_WEIGHTS) if self.settings.run.personal else (0.0,)
        networks = summed.discriminants(self.settings, joint, self.shard, self.home, weights)
        return {f"{personal.BLEND} {weight:g}" if weight else ALONE: network for weight, network in networks.items()}

    def _across_sites(self, verdict: Verdict, lone: nn.Module, joint: nn.Module, evaluator: TaskEvaluator) -> Verdict:
        """Add to the verdict both models' results on each site whose data is on this machine."""
        others: list[tuple[Rows, Rows]] = []

        def at_site(settings: Experiment) -> tuple[int, list[float]]:
            at = TaskEvaluator(settings)
            if not len(at.test):
                return 0, []
            is_pooled = self.settings.run.personal and settings.data.folder != self.settings.data.folder
            pair = at.rows(lone, at.test, is_pooled), at.rows(joint, at.test, is_pooled)
            others.extend([pair] if is_pooled else [])
            return len(at.test), [comparison.ranking(rows)[1].value for rows in pair]

        sites = list(self._at_sites(at_site))
        with evaluator.isolated(lone, joint):
            elsewhere = comparison.pooled(others, self._tick)
        return msgspec.structs.replace(verdict, sites=sites, elsewhere=_if_any(elsewhere))

    def _personal(
        self, models: dict[str, nn.Module], batches: int, evaluator: TaskEvaluator, device: torch.device
    ) -> Personal:
        """Choose, save and test the personal model; `models` has at least the lone and the joint one."""
        valid = personal.own_cases(self.settings, self.shard, evaluator.valid) if evaluator.valid else None
        with contextlib.ExitStack() as stack:
            if valid and not self.settings.is_discriminant:
                more = self._candidates(models, batches, valid, evaluator, device)
                models = models | {name: stack.enter_context(evaluating(network)) for name, network in more}
            try:
                rows = {
                    name: evaluator.rows(model, valid, for_interval=True) for name, model in models.items() if valid
                }
                with evaluator.isolated(*models.values()):
                    record = personal.record_of(rows, self._tick)
            except UsageError as error:
                record = Personal(ALONE, why_not=f"on the validation data {str(error).splitlines()[0]}")
            self._save("personal", models[record.chosen], **{own_models.CHOSEN: record.chosen})

            # The test set is read only after the choice has been made.
            test = personal.own_cases(self.settings, self.shard, evaluator.test)
            if not len(test):
                return record
            tested = {name: evaluator.rows(models[name], test, True) for name in {ALONE, personal.JOINT, record.chosen}}
            with evaluator.isolated(*models.values()):
                gains = {name: comparison.compared(tested[ALONE], one, self._tick) for name, one in tested.items()}
        joint = number(comparison.ranking(tested[personal.JOINT])[1].value)
        return msgspec.structs.replace(
            record, gain=_if_any(gains[record.chosen]), joint=joint, of_joint=_if_any(gains[personal.JOINT])
        )

    def _candidates(
        self, models: dict[str, nn.Module], batches: int, valid: Cases, evaluator: TaskEvaluator, device: torch.device
    ) -> Iterator[tuple[str, nn.Module]]:
        """The candidates for the personal model, other than the lone and the joint one."""
        lone = models[ALONE].state_dict()
        joint = models[personal.JOINT].state_dict()
        tuned = alone_training.learner_with(self.settings, evaluator, device, joint)
        validate = functools.partial(evaluator.validate, cases=valid)
        try:
            alone_training.fine_tune(self.settings, self.worker, self.shard, tuned, batches, validate, self.progress)
            yield personal.FINE_TUNED, tuned.modules[CLASSIFIER]
        except DivergedError:
            user_code.warn("the fine-tuning diverged, so it is not a candidate for the personal model")
        blend = alone_training.learner_with(self.settings, evaluator, device, personal.blended(lone, joint))
        yield personal.BLEND, blend.modules[CLASSIFIER]

    def _save(self, name: own_models.Own, network: nn.Module, **values: str) -> None:
        tensors = {f"{CLASSIFIER}.{key}": tensor for key, tensor in network.state_dict().items()}
        try:
            own_models.save(self.home, name, self.step, tensors, **values)
        except UsageError as error:
            own_models.remove(self.home, name)
            user_code.warn(f"the model {name} is not saved: {error}")

    def _tick(self) -> None:
        self.progress(1.0)

    def _at_sites(self, measure: Callable[[Experiment], tuple[int, list[float]]]) -> Iterator[AtSite]:
        """Test both models at each site; `measure` returns the number of cases, and both results if there are any."""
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
        """Compute the verdict from the ranking metric."""
        if comparison.ranking(alone)[0] == comparison.ACCURACY and alone.answers and together.answers:
            return self._by_accuracy(alone.answers.is_right[None], together.answers.is_right[None], alone.cases)
        result = comparison.compared(alone, together, self._tick)
        return self._none(result) if isinstance(result, str) else Verdict(step=self.step, overall=result)

    def _by_accuracy(self, alone: np.ndarray, together: np.ndarray, cases: Cases) -> Verdict:
        """Compute the verdict from whether each case was classified correctly, bool `(seeds, n)`."""
        labels = cases.labels
        names = cases.source.classes
        trained, tested = (np.bincount(some, minlength=len(names)).tolist() for some in (self.shard.labels, labels))
        accuracies = [
            [None if math.isnan(value) else value for value in measures.mean_by_class(side.mean(0), labels, len(names))]
            for side in (alone, together)
        ]

        is_own = self.shard.holds(len(names))[labels]
        own = None
        if is_own.any() and not is_own.all():
            own = of_accuracies(alone[:, is_own], together[:, is_own], cases.patients[is_own])
        unseen = None
        if self.settings.run.personal and not is_own.all():
            unseen = of_accuracies(alone[:, ~is_own], together[:, ~is_own], cases.patients[~is_own])
        return Verdict(
            step=self.step,
            overall=of_accuracies(alone, together, cases.patients),
            own=own,
            unseen=unseen,
            classes=[OfClass(*row) for row in zip(names, trained, tested, *accuracies, strict=True)],
            seeds=len(alone),
        )

    def _none(self, reason: str) -> Verdict:
        return Verdict(step=self.step, why_not=reason)


def _if_any(found: Comparison | str) -> Comparison | None:
    return None if isinstance(found, str) else found
