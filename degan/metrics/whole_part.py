"""Evaluates a user's function on a whole split, independently of the batch size and the order of the cases.

1. If the data of all cases is small, the function is called once, on all of it.
2. Otherwise the split is read batch by batch, in bounded memory. A key (one metric of the function's result) is a mean
   over cases if the function returns one value for each case, or if in every batch it equals the mean of its values on
   the single cases. Pairs of cases from different batches must agree as well.
3. For any other key the rows of all cases are gathered, and the function is called once.
4. If they do not fit into memory or into one batch, the key is a mean of batches, and is marked as such.

For a confidence interval, evaluation starts at step 2, because one value for each case needs no resampling.
"""

import contextlib
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from degan.errors import UsageError
from degan.metrics.passes import BatchPass, CollationError, Pass
from degan.metrics.rows import BatchMean, Cases, PerCase, Statistic, WholeSet, nanmean
from degan.training.device.random_generators import generators_of, seeded, swap_states
from degan.utils import memory
from degan.utils.advancing import advance

SMALL_BYTES = 32 * 2**20
# Joining the rows and selecting from them copies them, and other workers may share the host.
_MEMORY_FRACTION = 1 / 8
# Up to this many cases, a function of (model, batch) is called per case; with more, one call on all is faster.
_FEW_CASES = 256
_RANDOM_PAIRS, _RANDOM_PAIRS_OF_CONSTANT = 2, 16
_SHUFFLED_BATCHES = 32
_TOLERANCE = 1e-4

UNEQUAL_SIZES = "the cases differ in size, and do not form one batch"
TOO_LARGE = "all cases together do not fit into memory"

# Float64 values by key: shape () for all cases together, or (n,) per case.
Values = dict[str, np.ndarray]


class Function(Protocol):
    """A user's function with its model.

    Attributes:
        is_loss: whether it is a loss. A loss that is NaN for one case is NaN overall, and a stochastic loss is treated
            as a mean over cases.
        fix: advice on how to get the whole split's value if the cases do not fit.
        device: the model's device, from whose generator the function may draw.
    """

    is_loss: bool
    fix: str
    device: torch.device

    def items(self, numbers: np.ndarray) -> list[Any]:
        """Read cases. Raises UsageError."""

    def run(self, items: list[Any]) -> Pass:
        """Run one pass over these items. Raises UnequalError if they do not form a batch, or UsageError."""

    def values(self, result: Any, count: int) -> Values:
        """Parse the function's result for `count` cases. Raises UsageError if it is malformed."""


def measure(function: Function, cases: Cases, batch_size: int, for_interval: bool = False) -> dict[str, Statistic]:
    """Compute each key of the function on all cases. Raises UsageError with the function's error if it fails."""
    return _Measurement(function, cases, batch_size).run(for_interval)


@dataclass
class _BatchResults:
    """The results collected batch by batch.

    Attributes:
        values: each batch's per-case values, for the keys that may still be a mean over cases.
        of_batches: by key, the value of each batch.
        sizes: the size of each batch.
        are_explicit: the keys for which the function returns one value for each case.
        error: the error of the first batch on which the function fails.
    """

    values: dict[str, list[np.ndarray]] = field(default_factory=dict)
    of_batches: dict[str, list[float]] = field(default_factory=dict)
    sizes: list[int] = field(default_factory=list)
    are_explicit: set[str] = field(default_factory=set)
    error: UsageError | None = None


class _Measurement:
    def __init__(self, function: Function, cases: Cases, batch_size: int):
        self._function, self._cases, self._batch_size = function, cases, batch_size
        self._is_random = False

    def run(self, for_interval: bool) -> dict[str, Statistic]:
        whole: dict[str, Statistic] | None = None
        if not for_interval:
            with contextlib.suppress(UsageError, CollationError, MemoryError):
                whole = self._evaluate_at_once(SMALL_BYTES, is_shortcut=True)
            if whole and not any(math.isnan(one.value) for one in whole.values()):
                return whole

        if for_interval and self._function.is_loss:
            self._batch_size = 1
        with _suppress_warnings():
            batches = self._stream()
            means = {key: np.concatenate(values) for key, values in batches.values.items()}
            means = {key: values for key, values in means.items() if self._holds_for_pairs(key, values, batches)}
            for key in self._keys_failing_shuffle({key: means[key] for key in means.keys() - batches.are_explicit}):
                del means[key]
        per_case: dict[str, Statistic] = {key: self._per_case(values) for key, values in means.items()}
        # A constant per-case value proves nothing: it may be a fallback for too few cases, such as an AUROC of 0.5.
        confirmed = {key for key in means if key in batches.are_explicit or not _is_constant(means[key])}
        if batches.error is None and confirmed == batches.of_batches.keys():
            return per_case

        whole, why = (whole, "") if whole else self._try_at_once(batches)
        if whole is not None:
            return {
                key: per_case[key] if _can_use_per_case(per_case.get(key), one, key in confirmed) else one
                for key, one in whole.items()
            }
        means_of_batches = {
            key: BatchMean(float(np.average(values, weights=batches.sizes)), f"{why}; {self._function.fix}")
            for key, values in batches.of_batches.items()
        }
        return means_of_batches | per_case

    def _per_case(self, values: np.ndarray) -> PerCase:
        is_diverged = self._function.is_loss and np.isnan(values).any()
        return PerCase(np.full_like(values, math.nan) if is_diverged else values)

    def _passes(self) -> Iterator[Pass]:
        """Yield the passes over all cases in order; cases of unequal size are run one by one."""
        generators = generators_of(self._function.device)
        for numbers in self._cases.batches(self._batch_size):
            advance()
            states = swap_states(generators)
            items = self._function.items(numbers)
            try:
                passes: Iterator[Pass] = iter([self._function.run(items)])
            except CollationError:
                passes = (self._function.run([item]) for item in items)
            for batch_pass in passes:
                if not all(map(torch.equal, states, swap_states(generators), strict=True)):
                    self._is_random = True
                yield batch_pass

    # --- all cases at once ----------------------------------------------------------------------

    def _evaluate_at_once(self, max_bytes: float, is_shortcut: bool = False) -> dict[str, Statistic] | None:
        """Call the function once on all cases; None if `is_shortcut` is set and the shortcut would save nothing.

        Raises:
            UnequalError, MemoryError: the cases do not fit.
            UsageError: the function fails.
        """
        passes = []
        size_bytes = 0
        count = 0
        for one in self._passes():
            if is_shortcut and isinstance(one, BatchPass) and len(self._cases) <= _FEW_CASES:
                return None
            passes.append(one)
            size_bytes, count = size_bytes + one.size_bytes, count + one.count
            if size_bytes * len(self._cases) / count > max_bytes and count < len(self._cases):
                raise MemoryError
        whole = passes[0] if len(passes) == 1 else passes[0].joined(passes)
        del passes
        values = self._function.values(whole(), count)
        resampled = _Resampler(self._function, whole, self._is_random)
        return {
            key: self._per_case(one) if one.ndim else WholeSet(float(one), resampled.of(key), self._is_random)
            for key, one in values.items()
        }

    def _try_at_once(self, batches: _BatchResults) -> tuple[dict[str, Statistic] | None, str]:
        """Return the values of one call on all cases, or why that failed. Raises UsageError if a batch fails too."""
        try:
            return self._evaluate_at_once(_MEMORY_FRACTION * memory.free_bytes()), ""
        except (CollationError, MemoryError) as error:
            why = UNEQUAL_SIZES if isinstance(error, CollationError) else TOO_LARGE
            if batches.error is not None:
                cause, newline, traceback = str(batches.error).partition("\n")
                raise UsageError(f"{cause} (it got a batch, because {why}){newline}{traceback}") from None
            return None, why
        except UsageError as error:
            if batches.error is not None:
                raise
            return None, f"on all cases at once {str(error).splitlines()[0]}"

    # --- batch by batch -------------------------------------------------------------------------

    def _stream(self) -> _BatchResults:
        batches = _BatchResults()
        for batch_pass in self._passes():
            try:
                result = batch_pass()
            except UsageError as error:
                return _BatchResults(error=error)
            values = self._function.values(result, batch_pass.count)
            if not batches.sizes:
                batches.values = {key: [] for key in values}
                batches.of_batches = {key: [] for key in values}
                batches.are_explicit = set(values)
            batches.sizes.append(batch_pass.count)
            batches.are_explicit &= {key for key, value in values.items() if value.ndim}
            for key, value in values.items():
                batches.of_batches[key].append(nanmean(value.reshape(-1)))

            case_values = self._per_case_values(batch_pass, {key: values[key] for key in batches.values})
            batches.values = {key: collected for key, collected in batches.values.items() if key in case_values}
            for key, collected in batches.values.items():
                collected.append(case_values[key])
        return batches

    def _per_case_values(self, batch_pass: Pass, values: Values) -> Values:
        """Return the per-case values of a batch, for the keys whose batch value is the mean of those values."""
        if batch_pass.count == 1 or (self._is_random and self._function.is_loss):
            return {key: np.broadcast_to(value, batch_pass.count) for key, value in values.items()}
        per_case = {key: value for key, value in values.items() if value.ndim}
        if len(per_case) == len(values):
            return per_case
        try:
            results = [batch_pass(np.array([index])) for index in range(batch_pass.count)]
        except UsageError:
            return per_case
        singles = [self._function.values(result, 1) for result in results]
        for key in values.keys() - per_case.keys():
            case_values = np.array([single[key].item() for single in singles])
            if _is_mean(float(values[key]), case_values):
                per_case[key] = case_values
        return per_case

    def _holds_for_pairs(self, key: str, values: np.ndarray, batches: _BatchResults) -> bool:
        """Whether a key is also a mean on pairs of cases across batches: the extreme pair, and some random pairs."""
        if len(values) < 2 or (self._is_random and (self._function.is_loss or key in batches.are_explicit)):
            return True
        random = np.random.default_rng(0)
        ranked = np.argsort(values)[: max(2, len(values) - int(np.isnan(values).sum()))]
        count = _RANDOM_PAIRS_OF_CONSTANT if _is_constant(values) and key not in batches.are_explicit else _RANDOM_PAIRS
        for pair in [ranked[[0, -1]], *(random.choice(len(values), 2, replace=False) for _ in range(count))]:
            try:
                passes = [
                    self._function.run([item])
                    for item in _crop_to_common_shape(self._function.items(self._cases.numbers[pair]))
                ]
                results = [one() for one in passes], passes[0].joined(passes)()
            except UsageError, CollationError:
                # If no pair can be tested, the only evidence is per-case values, or batches of several cases.
                return key in batches.are_explicit or (min(batches.sizes) > 1 and not _is_constant(values))
            singles = np.array([self._function.values(result, 1)[key].item() for result in results[0]])
            if not _is_mean(nanmean(self._function.values(results[1], 2)[key].reshape(-1)), singles):
                return False
        return True

    def _keys_failing_shuffle(self, means: Values) -> set[str]:
        """Return the keys that are not a mean over the cases of shuffled batches.

        Recall, for example, is such a mean in every single-class batch, and a split sorted by class has such batches.
        """
        failed: set[str] = set()
        order = np.random.default_rng(0).permutation(len(self._cases))
        for indices in np.array_split(order, max(1, len(order) // max(2, self._batch_size)))[:_SHUFFLED_BATCHES]:
            if self._is_random or len(failed) == len(means):
                break
            items = self._function.items(self._cases.numbers[indices[: max(2, self._batch_size)]])
            if len(set(map(_shapes, items))) > 1:
                continue
            with contextlib.suppress(UsageError, CollationError):
                batch_values = self._function.values(self._function.run(items)(), len(items))
                case_values = {key: values[indices[: len(items)]] for key, values in means.items()}
                failed |= {
                    key for key in means if not _is_mean(nanmean(batch_values[key].reshape(-1)), case_values[key])
                }
        return failed


class _Resampler:
    """Evaluates the function on any subset of the cases of a pass."""

    def __init__(self, function: Function, whole: Pass, is_random: bool):
        self._function, self._whole, self._is_random = function, whole, is_random

    def of(self, key: str) -> Callable[[np.ndarray], float]:
        """Return a function from case indices to the value of one key; it returns NaN on failure."""

        def on(indices: np.ndarray) -> float:
            # Two models get the same noise for the same cases.
            noise = seeded(int(indices.sum()), self._function.device) if self._is_random else contextlib.nullcontext()
            try:
                with _suppress_warnings(), noise:
                    return nanmean(self._function.values(self._whole(indices), len(indices))[key].reshape(-1))
            except UsageError:
                return math.nan

        return on


def _is_constant(values: np.ndarray) -> bool:
    return len(np.unique(values[~np.isnan(values)])) < 2


def _is_mean(value: float, case_values: np.ndarray) -> bool:
    """Whether `value` is the mean of the per-case values, with NaN either ignored or propagated."""
    if math.isnan(value):
        return bool(np.isnan(case_values).any())
    mean = nanmean(case_values)
    return value == mean or abs(value - mean) <= _TOLERANCE * nanmean(np.abs(case_values)) < math.inf


def _can_use_per_case(per_case: Statistic | None, whole: Statistic, is_confirmed: bool) -> bool:
    """Whether the per-case values can replace the whole-split value, so that cases can be compared individually."""
    return isinstance(per_case, PerCase) and (is_confirmed or _is_mean(whole.value, per_case.values))


def _shapes(item: Any) -> tuple[tuple[int, ...], ...]:
    return tuple(tuple(getattr(leaf, "shape", ())) for leaf in tree_flatten(item)[0])


def _crop_to_common_shape(items: Sequence[Any]) -> list[Any]:
    """Crop each array of the items to the largest shape that all items share."""
    flat = [tree_flatten(item) for item in items]
    if any(structure != flat[0][1] for _, structure in flat):
        return list(items)
    columns = []
    for leaves in zip(*(leaves for leaves, _ in flat), strict=True):
        are_arrays = all(isinstance(one, torch.Tensor | np.ndarray) and one.ndim == leaves[0].ndim for one in leaves)
        if are_arrays and len({tuple(one.shape) for one in leaves}) > 1:
            common = tuple(slice(min(sides)) for sides in zip(*(one.shape for one in leaves), strict=True))
            leaves = tuple(one[common] for one in leaves)
        columns.append(leaves)
    return [tree_unflatten(list(leaves), flat[0][1]) for leaves in zip(*columns, strict=True)] or list(items)


@contextlib.contextmanager
def _suppress_warnings() -> Iterator[None]:
    """Silence libraries' warnings about metrics that are undefined on the small subsets that degan probes."""
    with warnings.catch_warnings(), np.errstate(all="ignore"):
        warnings.simplefilter("ignore")
        yield
