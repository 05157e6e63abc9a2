"""The candidates for a worker's personal model, and their cross-validation on its training patients.

| candidate | is |
| --- | --- |
| `alone` | the model of `degan.features.verdict.alone_training` |
| `joint` | the run's final model |
| `fine-tuned` | the joint model after a short training on the worker's data |
| `blend` | the mean of the weights of the lone model and the joint one |

A pretrained classifier is not trained. Its blends are computed from the worker's own sums and a fraction of the
others'. All candidates have the same architecture, so a personal model is used and exported like any other.

For a fold, each candidate is made again without its patients, and trains for as many batches as the one that was best
on the validation data. Only a pretrained classifier's joint model can be made again too, from the sums.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from torch import nn

from degan import user_code
from degan.data import folds
from degan.data.shard import Shard
from degan.errors import DivergedError, UsageError
from degan.features.verdict import personal
from degan.features.verdict.alone_training import FINE_TUNE_BATCH_FRACTION, Alone, Trainer
from degan.features.verdict.personal import BLEND, FINE_TUNED, JOINT, Fold, Results
from degan.features.verdict.records import ALONE, Personal
from degan.metrics.metric import Metric
from degan.metrics.rows import Cases
from degan.metrics.task_evaluator import Model
from degan.training.optim.names import CLASSIFIER
from degan.training.tasks import summed
from degan.utils.seeds import spawn_seed

PEER_BLEND_WEIGHTS = 0.01, 0.1, 0.3
FOLDS = 3
# The folds add patients to the validation patients up to this number. A difference that they miss is small.
ENOUGH_PATIENTS = 200
# A lone model that needs more batches is not trained again.
MAX_BATCHES = 10_000

Models = dict[str, nn.Module]


@dataclass(frozen=True)
class Candidates:
    """Makes and measures the candidates of the worker with this folder and shard."""

    trainer: Trainer
    home: Path
    shard: Shard

    def choose(self, alone: Alone, joint: nn.Module, valid: Cases | None) -> tuple[Personal, Models]:
        """Return the choice and all candidates. Both networks are in evaluation mode, and so are the candidates."""
        models = {ALONE: alone.network, JOINT: joint}
        tuning_batches = 0
        if self.trainer.settings.is_discriminant:
            models |= self._discriminants(joint, PEER_BLEND_WEIGHTS)
        else:
            tuning_batches = math.ceil(FINE_TUNE_BATCH_FRACTION * alone.batches)
            tuning_batches, derived = self._derived(self.shard, alone.network, joint, tuning_batches, valid)
            models |= derived

        try:
            validation = self._results(models, valid) if valid else {}
            record = self._choose(models, validation, [])
        except UsageError as error:
            validation = {}
            record = personal.without_evidence(f"on the validation data {str(error).splitlines()[0]}")
        if record.decision == "decided" or alone.trained_batches > MAX_BATCHES:
            return record, models

        try:
            patients = valid.counts["patients"] if valid and validation else 0
            tested = [self._fold(is_held_out, alone, joint, tuning_batches) for is_held_out in self._folds(patients)]
            revised = self._choose(models, validation, tested) if tested else record
        except UsageError as error:
            user_code.warn(f"the personal model is chosen without cross-validation: {str(error).splitlines()[0]}")
            return record, models
        return (revised if revised.cross_validated else record), models

    def _choose(self, models: Models, validation: Results, tested: list[Fold]) -> Personal:
        with self.trainer.evaluator.isolated(*models.values()):
            return personal.choose(validation, tested, lambda: self.trainer.progress(1.0))

    def _results(self, models: Models, cases: Cases) -> Results:
        return {name: self.trainer.evaluator.rows(model, cases, for_interval=True) for name, model in models.items()}

    def _folds(self, validation_patients: int) -> Iterator[np.ndarray]:
        """Yield which samples each fold holds out, bool `(len(shard),)`: at most about a third of the patients."""
        groups = self.shard.groups
        random = np.random.default_rng(spawn_seed(self.trainer.settings.seed, "folds", self.trainer.worker))
        patients = random.permutation(np.unique(groups))
        wanted = patients[: max(0, ENOUGH_PATIENTS - validation_patients)]
        if len(patients) < FOLDS or not len(wanted):
            return
        count = math.ceil(FOLDS * len(wanted) / len(patients))
        is_wanted = np.isin(groups, wanted)
        fold = np.full(len(groups), -1)
        fold[is_wanted] = folds.assign(self.shard.labels[is_wanted].tolist(), groups[is_wanted].tolist(), count)
        yield from (fold == number for number in np.unique(fold[is_wanted]))

    def _fold(self, is_held_out: np.ndarray, alone: Alone, joint: nn.Module, tuning_batches: int) -> Fold:
        settings, source = self.trainer.settings, self.shard.source
        held_out, rest = (
            Shard(source, self.shard.indices[mask], settings.seed, self.trainer.worker, settings.data.batch_size)
            for mask in (is_held_out, ~is_held_out)
        )
        cases = Cases(source, held_out.indices)
        if settings.is_discriminant:
            models = self._discriminants(joint, (0.0, *PEER_BLEND_WEIGHTS, 1.0), held_out)
            if JOINT in models:
                return Fold(self._results(models, cases))
        else:
            lone = self.trainer.retrain(rest, alone).eval()
            models = {ALONE: lone} | self._derived(rest, lone, joint, tuning_batches, None)[1]
        results = self._results(models | {JOINT: joint}, cases)
        return Fold(results, self.trainer.evaluator.rows(alone.network, cases, True))

    def _discriminants(self, joint: nn.Module, weights: tuple[float, ...], without: Shard | None = None) -> Models:
        networks = summed.build_discriminants(self.trainer.settings, joint, self.shard, self.home, weights, without)
        names = {0.0: ALONE, 1.0: JOINT}
        return {names.get(weight, f"{BLEND} {weight:g}"): network.eval() for weight, network in networks.items()}

    def _derived(
        self, shard: Shard, lone: nn.Module, joint: nn.Module, batches: int, valid: Cases | None
    ) -> tuple[int, Models]:
        """Return the batches that the fine-tuned model has kept, and that model and the blend."""

        def validate(model: Model) -> Metric | None:
            return self.trainer.evaluator.validate(model, valid) if valid else None

        models = {}
        tuned = self.trainer.learner_with(joint.state_dict())
        blend = self.trainer.learner_with(personal.blend(lone.state_dict(), joint.state_dict()))
        try:
            if batches:
                batches = self.trainer.fine_tune(shard, tuned, batches, validate)
                models[FINE_TUNED] = tuned.modules[CLASSIFIER].eval()
        except DivergedError:
            user_code.warn("the fine-tuning diverged, so it is not a candidate for the personal model")
            batches = 0
        return batches, models | {BLEND: blend.modules[CLASSIFIER].eval()}
