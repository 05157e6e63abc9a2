"""Evaluates the user's metrics and loss on a whole split; `degan.metrics.whole_part` describes how.

The primary metric, which ranks models, is the first custom metric; with no custom or built-in metric, it is the loss.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from degan import user_code
from degan.data.base import Batch, Source
from degan.errors import UsageError
from degan.metrics import directions, whole_part
from degan.metrics.passes import BatchPass, CollationError, OutputsPass, Pass, nested_bytes
from degan.metrics.rows import BatchMean, Cases, PerCase, Statistic
from degan.metrics.whole_part import Values
from degan.models.evaluating import preserve_state
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import MatrixFactorisation
from degan.storage.runs.metrics import Better, custom_name
from degan.training.device.transfers import to_host
from degan.training.tasks import task
from degan.utils.index_checks import checked_indices

log = logging.getLogger(__name__)

LOSS = "loss"
MAX_NAME_LENGTH = 64
# Above this sample size the loss may be skipped: one written for patches can run out of memory on a whole volume.
_LARGE_CASE_BYTES = 2**20


class _MetricSchema(NamedTuple):
    """The keys that the metrics have returned, and the directions that torchmetrics objects declare."""

    keys: list[str]
    better: dict[str, Better]


class CustomMetrics:
    """Evaluates the networks of one experiment with the user's functions.

    Args:
        train: returns the training set; the loss is skipped on samples much larger than its samples.
    """

    def __init__(self, settings: Experiment, train: Callable[[], Source]) -> None:
        self._settings, self._train = settings, train
        self._schema = _MetricSchema([], {})
        self._keys = self._schema.keys
        self._skips_metrics = self._skips_loss = False

    def statistics(
        self, network: nn.Module, cases: Cases, batch_size: int, for_interval: bool, may_skip: bool
    ) -> dict[str, Statistic]:
        """Return each statistic under its name in `degan.storage.runs.metrics`, with the primary metric first.

        Args:
            network: in evaluation mode; it is not modified.
            for_interval: whether this is for a confidence interval, which needs only the primary metric.
            may_skip: whether a classifier may skip custom metrics that fail here and have never worked.

        Raises:
            UsageError: a function fails, or returns an invalid result.
        """
        custom = task.custom_functions(network)
        results = {}
        has_classes = task.has_classes(self._settings, cases.source.sample_shape)

        def measured(name: str, user_fn: Any) -> dict[str, Statistic]:
            with preserve_state(network):
                function = _UserFunction(self._settings, name, user_fn, network, cases.source, self._schema)
                statistics = whole_part.measure(function, cases, batch_size, for_interval)
                if function.may_be_padded and any(isinstance(one, BatchMean) for one in statistics.values()):
                    function.keeps_outputs = False
                    statistics = whole_part.measure(function, cases, batch_size, for_interval)
            return statistics

        if custom.metrics is not None and not self._skips_metrics:
            try:
                statistics = measured("metrics", custom.metrics)
            except UsageError as error:
                if self._keys or not has_classes or not may_skip:
                    raise
                self._skip_metrics(error)
            else:
                results = self._name_statistics(statistics, custom.metrics, network)

        has_primary_metric = bool(results) or has_classes or isinstance(self._settings.classifier, MatrixFactorisation)
        if (
            custom.loss is None
            or LOSS in self._keys
            or (has_primary_metric and (for_interval or self._should_skip_loss(cases)))
        ):
            return results
        try:
            (loss,) = measured(LOSS, custom.loss).values()
        except UsageError as error:
            if not has_primary_metric:
                raise
            self._skips_loss = True
            log.info("the evaluation reports no loss, because on that data %s", str(error).splitlines()[0])
            return results
        _warn_if_inexact(LOSS, loss)
        return results | {LOSS if has_primary_metric else custom_name(LOSS, "lower", ranks=True): loss}

    def _skip_metrics(self, error: UsageError) -> None:
        """Continue with a classifier's built-in metrics. Re-raises if the user has defined `metrics`."""
        if user_code.optional_part("metrics") is not None:
            raise error
        user_code.warn(f"{str(error).splitlines()[0]}. Your classifier is evaluated without it")
        self._skips_metrics = True

    def _name_statistics(
        self, statistics: dict[str, Statistic], user_fn: Any, network: nn.Module
    ) -> dict[str, Statistic]:
        # A LightningModule's step methods have no attributes of their own, so read `better` from the module.
        owner, owner_name = (
            (network, type(network).__name__) if user_code.optional_part("metrics") is None else (user_fn, "metrics")
        )
        better = {**self._schema.better, **directions.declared_directions(owner, self._keys)}
        named = {}
        for key in self._keys:
            _warn_if_inexact(key, statistics[key])
            ranks = key == self._keys[0]
            direction = better.get(key) or directions.known_direction(key) or self._stored_directions.get(key)
            if direction is None and ranks:
                raise directions.UnknownDirectionError(
                    f"your main metric {key} may be better when higher or lower; state it with "
                    f'{owner_name}.better = {{"{key}": "higher"}}, or "lower"'
                )
            named[custom_name(key, direction, ranks)] = statistics[key]
        return named

    @functools.cached_property
    def _stored_directions(self) -> dict[str, Better]:
        return directions.stored_directions(self._settings)

    def _should_skip_loss(self, cases: Cases) -> bool:
        """Whether to skip the loss: it failed earlier, or these samples are far larger than the training samples."""
        if self._skips_loss or cases.source.sample_shape:
            return self._skips_loss
        size_bytes = nested_bytes(cases.source.items(cases.numbers[:1]))
        if size_bytes <= _LARGE_CASE_BYTES:
            return False
        train = self._train()
        return not len(train) or size_bytes > 2 * nested_bytes(train.items([0]))


def _warn_if_inexact(key: str, statistic: Statistic) -> None:
    if isinstance(statistic, BatchMean):
        user_code.warn(f"your {key} is a mean of batches, not its value on the whole part: {statistic.why}")
    elif isinstance(statistic, PerCase) and 0 < statistic.left_out < len(statistic.values):
        user_code.warn(f"your {key} is NaN for some cases; they are left out of its mean, and counted")


class _UserFunction:
    """The user's `metrics` or `loss` as a `degan.metrics.whole_part.Function`.

    Attributes:
        keeps_outputs: whether a pass caches the outputs and targets, instead of the items.
    """

    def __init__(
        self, settings: Experiment, name: str, given: Any, network: nn.Module, source: Source, known: _MetricSchema
    ) -> None:
        self._name, self._user_fn, self._network, self._source = name, given, network, source
        self._schema, self._keys = known, known.keys
        self.device = next(network.parameters()).device
        self._stateful = _find_stateful_metrics(network, given)
        self._needs_gradients = False
        self.is_loss = name == LOSS
        self._batch_fn = task.loss_of(settings, given) if self.is_loss else task.as_batch_fn(settings, name, given)
        self._outputs_fn = None if self.is_loss else task.as_outputs_fn(settings, name, given)
        self.keeps_outputs = self._outputs_fn is not None
        self.fix = (
            "add metrics that return one value for each case"
            if self.is_loss
            else "return one value for each case"
            + ("" if self.keeps_outputs else ", or write metrics(outputs, targets), which keeps only these")
        )

    @property
    def may_be_padded(self) -> bool:
        """Whether the outputs of batches may differ in length only because a `collate_fn` pads each batch."""
        return self.keeps_outputs and user_code.optional_part("collate_fn") is not None

    def items(self, numbers: np.ndarray) -> list[Any]:
        return self._source.items(numbers)

    def _collate(self, items: list[Any]) -> Any:
        collated = self._source.collate(items)
        is_raw = not self._source.sample_shape
        return task.on_device(Batch(collated, torch.empty(0)) if is_raw else collated, is_raw, self.device)

    def run(self, items: list[Any]) -> Pass:
        try:
            batch = self._collate(items)
        except UsageError:
            if len(items) == 1:
                raise
            raise CollationError from None

        if self._outputs_fn is not None and self.keeps_outputs:
            inputs, targets = task.inputs_and_targets(self._name, self._user_fn, batch)
            with torch.no_grad():
                outputs = user_code.call("model", self._network, inputs)
            with contextlib.suppress(CollationError):
                return OutputsPass.run(self._call_on_outputs, outputs, targets, len(items))
            self.keeps_outputs = False
            batch = self._collate(items)
        return BatchPass.run(self._call_on_batch, self._network, self._collate, items, batch)

    def _call_on_outputs(self, outputs: Any, targets: Any) -> Any:
        """Call the function on the CPU, for scikit-learn; on failure retry on the device, where it may have tensors."""
        assert self._outputs_fn is not None, "the function takes outputs and targets"
        try:
            return self._call_with_reset(functools.partial(self._outputs_fn, outputs, targets), with_gradients=False)
        except UsageError as error:
            if self.device.type != "cpu":
                with contextlib.suppress(UsageError), checked_indices(self.device):
                    moved = task.on_device(Batch(outputs, targets), False, self.device)
                    return self._call_with_reset(functools.partial(self._outputs_fn, *moved), with_gradients=False)
            raise error

    def _call_on_batch(self, batch: Any) -> Any:
        """Call the function without gradients, unless it needs them, for example with respect to the inputs."""
        call = functools.partial(self._batch_fn, self._network, batch)
        try:
            return self._call_with_reset(call, self._needs_gradients)
        except UsageError as error:
            if not self._needs_gradients and isinstance(error.__context__, RuntimeError):
                with contextlib.suppress(UsageError):
                    result = self._call_with_reset(call, with_gradients=True)
                    self._needs_gradients = True
                    return result
            raise error

    def _call_with_reset(self, call: Callable[[], Any], with_gradients: bool) -> Any:
        """Make a call independent of earlier calls, by resetting stateful metrics and restoring evaluation mode."""
        if self._network.training:
            self._network.eval()
        for metric in self._stateful:
            metric.reset()
        with torch.set_grad_enabled(with_gradients):
            result = call()
        if not isinstance(result, Mapping):
            return result
        objects = {key: one for key, one in result.items() if task.is_stateful(one)}
        computed = {key: user_code.call(self._name, one.compute) for key, one in objects.items()}
        for key, one in objects.items():
            one.reset()
            if isinstance(is_higher := getattr(one, "higher_is_better", None), bool):
                self._schema.better[key] = "higher" if is_higher else "lower"
        return {**result, **computed}

    def values(self, result: Any, count: int) -> Values:
        if self.is_loss:
            return {LOSS: np.array(float(result.detach()))}
        user_fn = self._user_fn
        if not isinstance(result, Mapping) or not result:
            what = "nothing" if result is None or isinstance(result, Mapping) else f"a {type(result).__name__}"
            raise user_code.result_error(
                "metrics", user_fn, f'returns {what}; return numbers by name: {{"dice": dice}}'
            )
        for key in () if self._keys else result:
            if not isinstance(key, str) or not key.strip() or not key.isprintable() or len(key) > MAX_NAME_LENGTH:
                why = f"has the key {key!r}; use a name of 1 to {MAX_NAME_LENGTH} printable characters"
                raise user_code.result_error("metrics", user_fn, why)
        if self._keys and set(result) != set(self._keys):
            why = f"returns the keys {list(result)}, but earlier {self._keys}; return the same keys for every batch"
            raise user_code.result_error("metrics", user_fn, why)
        values = {key: _to_float64(key, result[key], count, user_fn) for key in self._keys or result}
        self._keys[:] = values
        return values


def _to_float64(key: str, value: Any, count: int, user_fn: Callable[..., Any]) -> np.ndarray:
    """Convert a metric value to float64: shape () for all cases together, or (count,) per case. Raises UsageError."""
    if isinstance(value, list | tuple) and value:
        return np.concatenate([_to_float64(key, one, 1, user_fn).reshape(1) for one in value]).reshape(
            _checked_shape(key, (len(value),), count, user_fn)
        )
    if isinstance(value, torch.Tensor):
        value = to_host(value.detach(), torch.float64).numpy()
    if not isinstance(value, int | float | np.ndarray | np.generic) or np.asarray(value).dtype.kind not in "buif":
        raise user_code.result_error("metrics", user_fn, f"returns a {type(value).__name__} as {key}; return a number")
    array = np.array(value, dtype=np.float64)
    return array.reshape(_checked_shape(key, array.shape, count, user_fn))


def _checked_shape(key: str, shape: tuple[int, ...], count: int, user_fn: Callable[..., Any]) -> tuple[int, ...]:
    size = int(np.prod(shape))
    if shape[:1] == (count,) and size == count:
        return (count,)
    if size != 1:
        actual = f"{' x '.join(map(str, shape))} values as {key} for {count} {'case' if count == 1 else 'cases'}"
        raise user_code.result_error("metrics", user_fn, f"returns {actual}; return one number, or one for each case")
    return ()


def _find_stateful_metrics(network: nn.Module, user_fn: Any) -> list[Any]:
    """Return the torchmetrics objects that a function may update: in the network, or referenced by the function."""
    return [one for one in (*network.modules(), *task.objects_of(user_fn)) if task.is_stateful(one)]
