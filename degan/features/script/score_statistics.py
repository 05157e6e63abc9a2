"""Converts the arguments of `degan.score` into the statistics of `degan.metrics.rows`.

The cases are sorted by patient, so that two models are paired by patient in whatever order a loader has read them.
"""

import contextlib
import copy
import functools
import math
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec
import numpy as np
import torch
import xxhash
from torch.utils._pytree import tree_leaves, tree_map

from degan import user_code
from degan.errors import UsageError
from degan.metrics import difference_intervals, directions, measures
from degan.metrics.custom import MAX_NAME_LENGTH
from degan.metrics.metric import Metric
from degan.metrics.rows import Cases, PerCase, Rows, WholeSet, nanmean
from degan.metrics.task_evaluator import predictions_from_logits
from degan.storage.runs.metrics import VALIDATION, Better, custom_name, kind_of
from degan.training.device.transfers import to_host
from degan.training.tasks.task import is_stateful
from degan.utils.atomic import write_atomically
from degan.utils.signatures import signature_of

# The metrics that are computed from a classifier's logits and labels.
BUILT_IN = ("accuracy", "auroc", "loss")

# Maps outputs and targets to values by name.
_Function = Callable[[Any, Any], Mapping[str, Any]]


@dataclass(frozen=True)
class _ScriptCases(Cases):
    """Cases that degan has never read; `numbers` are their patient IDs."""

    @property
    def patients(self) -> np.ndarray:
        return self.numbers


class ClassScore(NamedTuple):
    """The number of cases of one class, and the accuracy on them; None without cases."""

    cases: int
    accuracy: float | None


@dataclass(frozen=True)
class Scores:
    """The scores of one model on a set of cases.

    Attributes:
        statistics: keyed by their names in `degan.storage.runs.metrics`; the first is the primary metric, which ranks
            models.
        patients: integers (n,), equal for the cases of one patient.
        identity: a digest of the patients, or else of the targets; it differs if two models were scored on different
            cases.
        by_class: in the order of the labels; empty unless a built-in metric has declared the outputs to be logits.
    """

    statistics: dict[str, PerCase | WholeSet]
    patients: np.ndarray
    identity: str
    by_class: tuple[ClassScore, ...] = ()

    @property
    def rows(self) -> Rows:
        return Rows(_ScriptCases(cast(Any, None), self.patients), dict(self.statistics))

    def is_comparable(self, other: Scores) -> bool:
        """Whether both cover the same cases and have the same primary metric, so that they can be compared."""
        (name, first), (other_name, second) = (next(iter(one.statistics.items())) for one in (self, other))
        return (self.identity, name, type(first)) == (other.identity, other_name, type(second))

    def has_same_results(self, other: Scores) -> bool:
        """Whether `other` has the same cases and the same results, compared per case if possible."""
        first, second = (next(iter(one.statistics.values())) for one in (self, other))
        if not self.is_comparable(other):
            return False
        if isinstance(first, PerCase) and isinstance(second, PerCase):
            return bool(np.allclose(first.values, second.values, atol=0, equal_nan=True))
        return math.isclose(first.value, second.value, rel_tol=1e-6)

    @property
    def values(self) -> dict[str, float]:
        """The metrics' values, under the names that the user gave them."""
        return {kind_of(name).word: one.value for name, one in self.statistics.items()}

    @property
    def cost(self) -> float:
        """The primary metric, signed so that lower is better; infinity if it is not finite."""
        name, first = next(iter(self.statistics.items()))
        if not math.isfinite(first.value):
            return math.inf
        return first.value if kind_of(name).better == "lower" else -first.value

    def metrics(self, is_test: bool) -> list[Metric]:
        """Return the metric records. Validation metrics get a prefix and never rank models, unlike test metrics."""
        counts = self.rows.cases.counts
        records = []
        for name, one in self.statistics.items():
            kind = kind_of(name)
            left_out = {"left_out": one.left_out} if isinstance(one, PerCase) and one.left_out else {}
            record_name = (
                name if is_test else custom_name(VALIDATION + kind.word, kind.better, False, is_validation=True)
            )
            records.append(Metric(record_name, one.value, 0.0, details=counts | left_out))
        return records


def compute_scores(
    outputs: Any,
    targets: Any = None,
    metrics: Any = None,
    patients: Any = None,
    better: Mapping[str, Better] | None = None,
) -> Scores:
    """Compute the scores for `degan.score`. Raises UsageError; errors of the user's function propagate."""
    declared: dict[str, Better] = {}
    by_class: tuple[ClassScore, ...] = ()
    if targets is None and metrics is None:
        if not isinstance(outputs, Mapping) or not outputs:
            raise _score_error('expected values for each case, as {"dice": values}, or outputs, targets and metrics=')
        columns = {name: _to_float64(name, values) for name, values in outputs.items()}
        count = _count_cases(list(columns.values()), "one value for each case, not their mean")
        order, codes, identity = _sort_by_patient(patients, count, ())
        statistics: dict[str, PerCase | WholeSet] = {
            name: PerCase(_reshape_per_case(name, values, count)[order]) for name, values in columns.items()
        }
    else:
        if targets is None or metrics is None:
            raise _score_error('outputs need targets and metrics=, such as metrics="accuracy" or a function of the two')
        rows = (_copy_to_cpu(outputs, "outputs"), _copy_to_cpu(targets, "targets"))
        count = _count_cases(tree_leaves(rows), "one row for each case")
        order, codes, identity = _sort_by_patient(patients, count, rows[1])
        statistics = {}
        for function in _metric_functions(metrics, declared):
            computed = _evaluate(function, _select_rows(rows, order), count)
            if duplicates := computed.keys() & statistics.keys():
                raise _score_error(f"two metrics are named {min(duplicates)}; name them: metrics={{'a': f, 'b': g}}")
            statistics |= computed
        by_class = _by_class(*rows, _built_ins_of(metrics))

    return Scores(_name_with_directions(statistics, declared, better), codes, identity, by_class)


def _score_error(why: str) -> UsageError:
    return UsageError(f"degan.score: {why}")


# --- cases --------------------------------------------------------------------------------------------


def _copy_to_cpu(value: Any, argument_name: str) -> Any:
    """Copy tensors (to the CPU) or arrays, alone or in a dict or tuple. A list has one item per case."""
    if isinstance(value, torch.Tensor):
        is_narrow = value.is_floating_point() and value.element_size() < 4
        # A subclass may index slowly or not at all by rows.
        tensor = value.detach().as_subclass(torch.Tensor)
        return to_host(tensor, torch.float32 if is_narrow else None).clone()
    if isinstance(value, Mapping):
        return {key: _copy_to_cpu(one, argument_name) for key, one in value.items()}
    if isinstance(value, tuple):
        return tuple(_copy_to_cpu(one, argument_name) for one in value)
    if isinstance(value, list) and any(isinstance(one, torch.Tensor | np.ndarray) and one.ndim for one in value):
        raise _score_error(
            f"the {argument_name} are a list of arrays; join batches with torch.cat, or cases with torch.stack"
        )
    if isinstance(value, list) and value and isinstance(value[0], torch.Tensor):
        return _copy_to_cpu(torch.stack(value), argument_name)
    with contextlib.suppress(ValueError):
        return np.array(value)
    raise _score_error(f"the {argument_name} differ in shape; pass one value for each case instead")


def _count_cases(arrays: list[Any], expected: str) -> int:
    """Return the number of cases, which is the first dimension of all arrays."""
    lengths = {len(one) if one.ndim else 0 for one in arrays}
    if len(lengths) != 1 or 0 in lengths:
        shapes = " and ".join(str(tuple(one.shape)) for one in arrays)
        raise _score_error(
            f"got the shape{'s' if len(arrays) > 1 else ''} {shapes}; pass {expected}, of at least one case"
        )
    return lengths.pop()


def _sort_by_patient(patients: Any, count: int, targets: Any) -> tuple[np.ndarray, np.ndarray, str]:
    """Return the indices that sort the cases by patient, the patient IDs in that order, and `Scores.identity`."""
    digest = xxhash.xxh3_128(str(count).encode())
    if patients is None:
        for one in tree_leaves(targets):
            array = np.asarray(one)
            digest.update((array.astype(str) if array.dtype == object else array).tobytes())
        return np.arange(count), np.arange(count), digest.hexdigest()

    try:
        listed = patients.tolist() if hasattr(patients, "tolist") else patients
        names = [one.item() if hasattr(one, "item") else one for one in listed]
    except TypeError, ValueError, RuntimeError:
        names = []
    if isinstance(patients, str) or len(names) != count or not all(isinstance(one, str | int | float) for one in names):
        raise _score_error(f"patients= needs one name or number for each of the {count:,} cases")
    if any(one == "" or (isinstance(one, float) and math.isnan(one)) for one in names):
        raise _score_error("patients= has an empty name or NaN; give each case its patient")
    texts = np.array([str(one) for one in names])
    order = np.argsort(texts, kind="stable")
    digest.update(texts[order].tobytes())
    return order, np.unique(texts[order], return_inverse=True)[1], digest.hexdigest()


def _select_rows(rows: Any, indices: np.ndarray) -> Any:
    """Return a copy of these rows, which a function may change in place."""
    return tree_map(lambda one: one[torch.from_numpy(indices) if isinstance(one, torch.Tensor) else indices], rows)


# --- metrics ------------------------------------------------------------------------------------------


def _metric_functions(metrics: Any, declared: dict[str, Better], name: str | None = None) -> list[_Function]:
    """Convert each metric to a function, and add the directions that are known to `declared`."""
    if isinstance(metrics, str):
        if metrics not in BUILT_IN:
            raise _score_error(f"no built-in metric {metrics!r}; use {', '.join(BUILT_IN)}, or a function")
        declared[name or metrics] = kind_of(metrics).better
        return [lambda outputs, targets: {name or metrics: _compute_built_in(metrics, outputs, targets)}]
    if name is None and isinstance(metrics, list | tuple) and metrics:
        return [function for one in metrics for function in _metric_functions(one, declared)]
    if name is None and hasattr(metrics, "items") and len(metrics):
        return [function for key, one in metrics.items() for function in _metric_functions(one, declared, key)]
    if not callable(metrics):
        raise _score_error(f"metrics= has {metrics!r}; expected a function of outputs and targets, or a dict of these")

    metric_name = name or getattr(metrics, "__name__", type(metrics).__name__)
    if isinstance(is_higher := getattr(metrics, "higher_is_better", None), bool):
        declared[metric_name] = "higher" if is_higher else "lower"
    with contextlib.suppress(TypeError, ValueError):
        if next(iter(signature_of(metrics).parameters), None) == "y_true":
            raise _score_error(
                f"{metric_name} takes the targets first; pass lambda outputs, targets: f(targets, outputs)"
            )
    call = (
        functools.partial(_compute_torchmetric, copy.deepcopy(metrics).to("cpu")) if is_stateful(metrics) else metrics
    )

    def function(outputs: Any, targets: Any) -> Mapping[str, Any]:
        result = call(outputs, targets)
        if metric_name == "<lambda>" and not isinstance(result, Mapping):
            raise _score_error('the metric has no name; write metrics={"name": function}')
        return result if isinstance(result, Mapping) else {metric_name: result}

    return [function]


def _compute_torchmetric(metric: Any, outputs: Any, targets: Any) -> Any:
    """Compute a torchmetrics object on these cases only, without synchronising across ranks."""
    metric.reset()
    metric.sync_on_compute = metric._to_sync = False
    metric.update(*tree_map(torch.as_tensor, (outputs, targets)))
    return metric.compute()


def _built_ins_of(metrics: Any) -> set[str]:
    """The built-in metrics among those that `_metric_functions` has accepted."""
    if isinstance(metrics, str):
        return {metrics}
    inner = metrics if isinstance(metrics, list | tuple) else metrics.values() if isinstance(metrics, Mapping) else ()
    return {name for one in inner for name in _built_ins_of(one)}


def _by_class(outputs: Any, targets: Any, built_ins: set[str]) -> tuple[ClassScore, ...]:
    # AUROC takes any score of class 1, whose threshold is unknown.
    if not built_ins or (built_ins == {"auroc"} and math.prod(outputs.shape[1:]) == 1):
        return ()
    predictions = _answers(min(built_ins), outputs, targets, may_warn=False)
    classes = predictions.scores.shape[1]
    counts = np.bincount(predictions.labels, minlength=classes).tolist()
    accuracies = measures.mean_by_class(predictions.is_right, predictions.labels, classes)
    return tuple(ClassScore(count, one if count else None) for count, one in zip(counts, accuracies, strict=True))


def _answers(name: str, outputs: Any, targets: Any, may_warn: bool = True) -> measures.Answers:
    are_arrays = all(isinstance(one, torch.Tensor | np.ndarray) for one in (outputs, targets))
    if not are_arrays or outputs.ndim > 2 or targets.shape[1:] not in ((), (1,)):
        raise _score_error(
            f"{name} needs logits (cases, classes) and labels (cases,); for other shapes pass a function"
        )
    raw_logits, labels = torch.as_tensor(outputs).reshape(len(outputs), -1), np.asarray(targets).reshape(-1)
    if not raw_logits.is_floating_point():
        raise _score_error(
            f"{name} needs logits, and the outputs are {raw_logits.dtype}; pass the model's outputs, not classes"
        )
    logits = raw_logits.double()
    if may_warn:
        _warn_of_suspect_logits(name, logits)
    if logits.shape[1] == 1:  # The logit of class 1, as for a binary cross entropy.
        logits = torch.cat([torch.zeros_like(logits), logits], dim=1)
    if labels.dtype.kind not in "buif" or not np.isin(labels, np.arange(logits.shape[1])).all():
        raise _score_error(f"{name} needs labels from 0 to {logits.shape[1] - 1} for logits of this shape")
    return predictions_from_logits(logits, labels.astype(np.int64))


def _compute_built_in(name: str, outputs: Any, targets: Any) -> Any:
    predictions = _answers(name, outputs, targets)
    if name == "accuracy":
        return predictions.is_right
    if name == "auroc":
        return measures.auroc(predictions)
    # NaN would leave the case out, and so improve the mean.
    return np.nan_to_num(
        -predictions.scores[np.arange(len(predictions.labels)), predictions.labels], nan=math.inf, posinf=math.inf
    )


def _warn_of_suspect_logits(name: str, logits: torch.Tensor) -> None:
    if logits.isnan().any():
        user_code.warn("degan.score: some outputs are NaN; these cases count as wrong, with an infinite loss")
    is_binary = logits.shape[1] == 1
    is_bounded = bool(((logits >= 0) & (logits <= 1)).all())
    is_affected = name == "loss" or (is_binary and name == "accuracy")
    if is_affected and is_bounded and (is_binary or bool(((logits.sum(dim=1) - 1).abs() < 1e-3).all())):
        user_code.warn(f"degan.score: {name} takes logits, and the outputs may be probabilities; if so, it is wrong")


def _evaluate(function: _Function, rows: Any, count: int) -> dict[str, PerCase | WholeSet]:
    def on(name: str, indices: np.ndarray) -> float:
        # A resample may lack a class. The function has worked on all cases, so any error means "undefined".
        with warnings.catch_warnings(), np.errstate(all="ignore"), torch.no_grad(), contextlib.suppress(Exception):
            warnings.simplefilter("ignore")
            return nanmean(_to_float64(name, function(*_select_rows(rows, indices))[name]).reshape(-1))
        return math.nan

    with torch.no_grad():
        result = function(*_select_rows(rows, np.arange(count)))
    statistics: dict[str, PerCase | WholeSet] = {}
    for name, value in result.items():
        values = _to_float64(name, value)
        is_scalar = values.size == 1 and (count > 1 or not values.ndim)
        statistics[name] = (
            WholeSet(values.item(), functools.partial(on, name))
            if is_scalar
            else PerCase(_reshape_per_case(name, values, count))
        )
    return statistics


def _to_float64(name: str, value: Any) -> np.ndarray:
    if isinstance(value, torch.Tensor):
        return np.array(to_host(value.detach(), torch.float64).numpy())
    if isinstance(value, list | tuple) and value:
        items = [_to_float64(name, one) for one in value]
        if any(one.size != 1 for one in items):
            raise _score_error(
                f"{name} is a list of arrays; pass one number for each case, as torch.cat of batches gives"
            )
        return np.array([one.item() for one in items])
    if (array := np.asarray(value)).dtype.kind not in "buif":
        raise _score_error(f"{name} is a {type(value).__name__}; expected numbers")
    return array.astype(np.float64)


def _reshape_per_case(name: str, values: np.ndarray, count: int) -> np.ndarray:
    if values.shape[:1] != (count,) or values.size != count:
        raise _score_error(f"{name} has the shape {values.shape} for {count:,} cases; give one number for each case")
    return values.reshape(count)


def _name_with_directions(
    statistics: dict[str, PerCase | WholeSet], declared: Mapping[str, Better], better: Mapping[str, Better] | None
) -> dict[str, PerCase | WholeSet]:
    """Return the statistics under names that encode their direction, which is never guessed."""
    better = {} if better is None else better
    if not statistics:
        raise _score_error('the metrics return nothing; return numbers by name: {"dice": dice}')
    if not isinstance(better, Mapping) or any(value not in ("lower", "higher") for value in better.values()):
        raise _score_error(f'better= is {better!r}; write {{"{next(iter(statistics))}": "lower"}} or "higher"')
    if unknown := [name for name in better if name not in statistics]:
        raise _score_error(f"better= names {unknown[0]!r}, but the metrics are {list(statistics)}; use one of these")

    named: dict[str, PerCase | WholeSet] = {}
    for name, statistic in statistics.items():
        if not isinstance(name, str) or not name.strip() or not name.isprintable() or len(name) > MAX_NAME_LENGTH:
            raise _score_error(f"the name {name!r} is invalid; use 1 to {MAX_NAME_LENGTH} printable characters")
        direction = better.get(name) or declared.get(name) or directions.known_direction(name)
        if direction is None:
            raise _score_error(f'is {name} better when higher or lower? Add better={{"{name}": "higher"}}, or "lower"')
        named[custom_name(name, direction, ranks=not named)] = statistic
    return named


# --- serialisation ------------------------------------------------------------------------------------


class _StoredScores(msgspec.Struct):
    """The primary metric: its value for each case, or else for each bootstrap resample, keyed by `_resample_key`."""

    name: str
    patients: list[int]
    identity: str
    value: float
    of_cases: list[float] | None = None
    of_resamples: dict[str, float] = {}
    by_class: tuple[ClassScore, ...] = ()


def write(path: Path, scores: Scores) -> None:
    """Write what a comparison needs. No function is stored: the resamples of an interval depend on the patients alone.

    Raises:
        OSError: the file cannot be written.
    """
    name, first = next(iter(scores.statistics.items()))
    stored = _StoredScores(name, scores.patients.tolist(), scores.identity, first.value, by_class=scores.by_class)
    if isinstance(first, PerCase):
        stored.of_cases = first.values.tolist()
    elif math.isfinite(first.value):
        on = first.on
        recording = WholeSet(
            first.value, lambda indices: stored.of_resamples.setdefault(_resample_key(indices), on(indices))
        )
        difference_intervals.bootstrap_difference_interval(
            WholeSet(0.0, lambda indices: 0.0), recording, scores.patients
        )
    write_atomically(path, msgspec.msgpack.encode(stored))


def read(path: Path) -> Scores:
    """Read a file saved by `write`. Raises OSError or msgspec.DecodeError."""
    stored = msgspec.msgpack.decode(path.read_bytes(), type=_StoredScores)
    first: PerCase | WholeSet = WholeSet(stored.value, lambda indices: stored.of_resamples[_resample_key(indices)])
    if stored.of_cases is not None:
        first = PerCase(np.array(stored.of_cases))
    return Scores({stored.name: first}, np.array(stored.patients), stored.identity, stored.by_class)


def _resample_key(indices: np.ndarray) -> str:
    return xxhash.xxh3_64_hexdigest(indices.astype(np.int64).tobytes())
