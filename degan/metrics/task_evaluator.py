"""Evaluates classifiers, recommenders and custom tasks: runs a model on a set of cases, and returns `Rows`.

The monitor, `degan evaluate`, the verdict and the arena all call `TaskEvaluator.rows`. A worker's test cases are the
whole test set of its data, or `run.evaluate_samples` samples of it, regardless of its shard.
"""

import contextlib
import dataclasses
import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import nn

from degan import user_code
from degan.data.base import Source, batch_size_for, stars
from degan.data.data_set import Reader
from degan.errors import UsageError
from degan.metrics import measures
from degan.metrics.custom import CustomMetrics
from degan.metrics.metric import Metric
from degan.metrics.rows import BatchMean, Cases, PerCase, Rows, Statistic, WholeSet
from degan.models.evaluating import device_of, preserve_state
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import AnyOwn, MatrixFactorisation
from degan.storage.runs import metrics as table
from degan.training.device import device_memory
from degan.training.device.precision import for_evaluation
from degan.training.device.random_generators import seeded
from degan.training.tasks.task import has_classes
from degan.utils.advancing import counted
from degan.utils.seeds import generators_seeded, libraries_seeded, spawn_seed

# For built-in networks, whose memory use is known.
_BATCH_SIZE = 250
_DRY_RUN_BATCHES = 16
# Selects the test samples; the same in every run, so that runs can be compared.
_SEED = 1013

# A network in evaluation mode. A plain function from samples to logits gets only the built-in metrics.
Model = Callable[[torch.Tensor], torch.Tensor]


class TaskEvaluator:
    """Evaluates the models of one experiment, with the built-in metrics and the user's functions.

    Args:
        train: the dataset's training set, if the caller has loaded it; the other splits must come from the same load.
        generators: the random generators of the user's code, besides the global ones.

    Attributes:
        newest_confusion: the confusion matrix of the latest `evaluate` call; None before the first call.
    """

    def __init__(
        self, read: Reader, settings: Experiment, train: Source | None = None, generators: Sequence[Any] = ()
    ) -> None:
        self._reader, self._settings, self._generators = read, settings, generators
        self._digest = "" if train is None else train.data_digest
        self._custom = CustomMetrics(settings, lambda: read(settings.data).read("train"))
        self.newest_confusion: list[list[int]] | None = None

    @cached_property
    def _parts(self) -> tuple[Source, Source | None]:
        with self.isolated():
            data_set = self._reader(self._settings.data)
            size = self._settings.image_size
            test = data_set.read("train" if self._settings.data.is_external else "test")
            test.check_unchanged(self._digest)
            return test.resized(size), None if data_set.valid is None else data_set.valid.resized(size)

    @cached_property
    def test(self) -> Cases:
        """The test cases, possibly empty; for external data, all cases. Raises DataError if they are unreadable."""
        source = self._parts[0]
        order = np.random.default_rng(_SEED).permutation(len(source))
        return Cases(source, np.sort(order[: self._settings.run.evaluate_samples]))

    @cached_property
    def valid(self) -> Cases | None:
        """The validation cases, if any. Raises like `test`."""
        source = self._parts[1]
        return None if source is None else Cases(source, np.arange(len(source)))

    @property
    def sample_shape(self) -> tuple[int, ...]:
        """The shape of one sample of the dataset, (C, H, W) or (2,); () for a raw dataset."""
        return self.test.source.sample_shape

    @property
    def classes(self) -> int:
        return len(self.test.source.classes)

    @contextlib.contextmanager
    def isolated(self, *models: Model) -> Iterator[None]:
        """Run user code with fixed seeds, and restore the models and random generators afterwards."""
        seed = spawn_seed(self._settings.seed, "evaluation")
        networks = [model for model in models if isinstance(model, nn.Module)]
        with contextlib.ExitStack() as stack:
            stack.enter_context(seeded(seed, device_of(networks[0]) if networks else torch.device("cpu")))
            stack.enter_context(libraries_seeded(seed))
            stack.enter_context(generators_seeded(seed, self._generators))
            for network in networks if isinstance(self._settings.classifier, AnyOwn) else ():
                stack.enter_context(preserve_state(network))
                stack.enter_context(for_evaluation(self._settings.optimiser, network))
            yield

    @device_memory.in_evaluation
    def rows(self, model: Model, cases: Cases, for_interval: bool = False) -> Rows:
        """Evaluate a model on at least one case. A custom metric replaces the built-in metric of the same name.

        Args:
            for_interval: whether only the primary metric is needed; resample it within `isolated`.

        Raises:
            ValueError: a classifier returns logits of the wrong shape.
            UsageError: the data cannot be read, or a custom function fails.
        """
        settings, shape = self._settings, cases.source.sample_shape
        size = settings.run.evaluate_batch_size or settings.data.batch_size
        is_built_in = settings.run.evaluate_batch_size is None and not isinstance(settings.classifier, AnyOwn)
        batches = cases.batches(batch_size_for(_BATCH_SIZE, shape) if is_built_in and len(shape) != 2 else size)

        predictions = None
        built_in = dict[str, Statistic]()
        custom = dict[str, Statistic]()
        with self.isolated(model), torch.no_grad():
            if isinstance(settings.classifier, MatrixFactorisation):
                built_in = _rating_statistics(model, cases)
            elif has_classes(settings, shape):
                predictions = _predict(model, cases, batches)
                built_in = _classifier_statistics(predictions)
            if isinstance(model, nn.Module):
                is_test = cases is self.test
                custom = self._custom.statistics(model, cases, size, for_interval, may_skip=is_test)
        overridden = {table.plain(name) for name in custom}
        statistics = custom | {name: one for name, one in built_in.items() if name not in overridden}
        primary = table.primary_metric(statistics)
        return Rows(cases, dict(sorted(statistics.items(), key=lambda item: item[0] != primary)), predictions)

    def evaluate(self, model: Model, cases: Cases | None = None) -> list[Metric]:
        """Compute all metrics on these cases, by default the test cases; [] if there are none. Raises like `rows`.

        The first metric carries the total time.
        """
        cases = self.test if cases is None else cases
        if not len(cases):
            return []
        started_at = time.perf_counter()
        rows = self.rows(model, cases)
        metrics = [Metric(name, one.value, 0.0, details=_details(one, cases)) for name, one in rows.statistics.items()]
        if rows.answers is not None:
            self.newest_confusion = measures.confusion(rows.answers)
            by_class = {"classes": list(cases.source.classes), "counts": list(map(sum, self.newest_confusion))}
            values = measures.accuracy_by_class(rows.answers)
            metrics.insert(len(metrics) - 1, Metric("accuracy_by_class", values, 0.0, details=cases.counts | by_class))
        return [dataclasses.replace(metrics[0], seconds=time.perf_counter() - started_at), *metrics[1:]]

    def rehearse(self, model: Model) -> None:
        """Try the user's functions on a few test cases, and on all cases if that fails. Raises like `rows`."""
        cases = self.test if len(self.test) else self.valid
        if cases is None:
            return
        count = min(len(cases), _DRY_RUN_BATCHES * self._settings.data.batch_size)
        subset = Cases(cases.source, cases.numbers[np.arange(count) * len(cases) // count])
        with contextlib.suppress(UsageError):
            self.rows(model, cases if count == len(cases) else subset)
            return
        # Outside a handler, whose error would replace the context of the next one.
        self.evaluate(model)

    def validate(self, model: Model, cases: Cases | None = None) -> Metric | None:
        """Compute the primary metric on `cases` or the validation set; None if there is no such set, or if it fails."""
        cases = self.valid if cases is None else cases
        if cases is None:
            return None
        try:
            name, statistic = next(iter(self.rows(model, cases).statistics.items()))
        except UsageError as error:
            # A small validation set may lack a class, which is no reason to end a run.
            user_code.warn(f"there is no validation metric, because on that part {str(error).splitlines()[0]}")
            return None
        return Metric(name, statistic.value, 0.0, details=_details(statistic, cases))


def _details(statistic: Statistic, cases: Cases) -> dict[str, Any]:
    details: dict[str, Any] = dict(cases.counts)
    if isinstance(statistic, PerCase) and statistic.left_out:
        details["left_out"] = statistic.left_out
    if isinstance(statistic, BatchMean):
        details["mean_of_batches"] = True
    return details


def _predict(model: Model, cases: Cases, batches: list[np.ndarray]) -> measures.Answers:
    """Run a classifier on the cases. Raises ValueError if its logits have the wrong shape."""
    pieces = []
    classes = len(cases.source.classes)
    for indices in counted(batches, "cases"):
        pieces.append(_run_model(model, cases.source.take(indices)))
        if tuple(pieces[-1].shape) != (len(indices), classes):
            raise ValueError(f"expected logits {(len(indices), classes)}, got {tuple(pieces[-1].shape)}")
    return predictions_from_logits(torch.cat(pieces).double(), cases.labels)


def predictions_from_logits(logits: torch.Tensor, labels: np.ndarray) -> measures.Answers:
    """Build the predictions from float64 logits `(n, classes)` on the CPU, and int64 labels `(n,)`."""
    predicted = logits.argmax(dim=1).numpy()
    return measures.Answers(
        labels=labels,
        predicted=predicted,
        # A case with a non-finite logit counts as wrong.
        is_right=(predicted == labels) & torch.isfinite(logits).all(dim=1).numpy(),
        # Sum in sorted order, so that rounding breaks no tie between two samples.
        scores=(logits - logits.sort(dim=1).values.logsumexp(dim=1, keepdim=True)).numpy(),
    )


def _classifier_statistics(predictions: measures.Answers) -> dict[str, Statistic]:
    """Return the built-in classifier metrics that are scalars."""

    def whole(function: Callable[[measures.Answers], float]) -> WholeSet:
        return WholeSet(function(predictions), lambda indices: function(predictions.at(indices)))

    kinds = [kind for kind in table.asked("answers", ()) if not kind.key.endswith(table.BY_CLASS)]
    statistics: dict[str, Statistic] = {kind.key: whole(getattr(measures, kind.family)) for kind in kinds}
    return statistics | {"accuracy": PerCase(predictions.is_right.astype(np.float64))}


def _rating_statistics(model: Model, cases: Cases) -> dict[str, Statistic]:
    """Return the root mean square error of the predicted stars, and the mean square error."""
    batch = cases.source.batch(cases.numbers)
    squares = (_run_model(model, batch.samples) - stars(batch.labels)).double().square().numpy()
    return {
        "rmse": WholeSet(math.sqrt(squares.mean()), lambda indices: math.sqrt(squares[indices].mean())),
        "loss": WholeSet(float(squares.mean()), lambda indices: float(squares[indices].mean())),
    }


def _run_model(model: Model, samples: torch.Tensor) -> torch.Tensor:
    """Run the model on its own device, and return the outputs on the CPU."""
    return model(samples.to(device_of(model)) if isinstance(model, nn.Module) else samples).detach().cpu()
