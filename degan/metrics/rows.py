"""The result of an evaluation: one row per case (evaluated sample), and every metric as a function of these rows.

| statistic | is | can be resampled |
| --- | --- | --- |
| `PerCase` | the mean of one value for each case | yes |
| `WholeSet` | any other function of all cases, such as an AUROC | yes |
| `BatchMean` | the substitute for a `WholeSet` whose cases do not fit into one call | no |
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from degan.data.base import Source
from degan.metrics.measures import Answers


@dataclass(frozen=True)
class Cases:
    """The samples of a split that are evaluated; `numbers` are their indices in `source`."""

    source: Source
    numbers: np.ndarray

    def __len__(self) -> int:
        return len(self.numbers)

    @property
    def labels(self) -> np.ndarray:
        """The cases' labels, int64 (n,)."""
        return np.asarray(self.source.labels[self.numbers])

    @property
    def patients(self) -> np.ndarray:
        """Each case's patient ID, integers (n,); a case without a patient counts as a separate patient."""
        return self.numbers if self.source.groups is None else np.asarray(self.source.groups[self.numbers])

    @property
    def counts(self) -> dict[str, int]:
        """The counts under the keys `cases` and `patients`."""
        return {"cases": len(self), "patients": len(np.unique(self.patients))}

    def batches(self, size: int) -> list[np.ndarray]:
        """Split `numbers` into batches of nearly equal size, at most `size`."""
        return np.array_split(self.numbers, math.ceil(len(self) / size))


@dataclass(frozen=True)
class PerCase:
    """The mean of `values`, float64 (n,), ignoring the cases that are NaN."""

    values: np.ndarray

    @property
    def left_out(self) -> int:
        return int(np.isnan(self.values).sum())

    @property
    def value(self) -> float:
        return nanmean(self.values)


@dataclass(frozen=True)
class WholeSet:
    """A function of all cases at once.

    Attributes:
        on: computes the value for the cases at these indices, which may repeat; NaN if it is undefined for them.
        is_random: whether it draws random numbers, so that leaving out one case changes the others' values.
    """

    value: float
    on: Callable[[np.ndarray], float]
    is_random: bool = False


@dataclass(frozen=True)
class BatchMean:
    """The mean of a function over batches; `why` explains why it is not the whole split's value, and the fix."""

    value: float
    why: str


Statistic = PerCase | WholeSet | BatchMean


@dataclass(frozen=True)
class Rows:
    """The results of one model on a set of cases.

    Attributes:
        statistics: keyed by their names in `degan.storage.runs.metrics`; the primary metric, which ranks models, comes
            first.
        answers: a classifier's predictions; None for any other model.
    """

    cases: Cases
    statistics: dict[str, Statistic]
    answers: Answers | None = None


def nanmean(values: np.ndarray) -> float:
    """Return the mean, ignoring NaN; NaN if no value remains."""
    kept = values[~np.isnan(values)]
    with np.errstate(invalid="ignore"):
        return float(kept.mean()) if len(kept) else math.nan
