"""What an evaluation gives: one row for each case of a part, and every metric as a function of these rows.

| statistic | is | can be resampled |
| --- | --- | --- |
| `PerCase` | the mean of one value for each case | yes |
| `WholeSet` | any other function of all cases, such as an AUROC | yes |
| `BatchMean` | the substitute for a `WholeSet` whose cases do not fit into one call | no |
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from degan.data.base import Source
from degan.metrics.measures import Answers


@dataclass(frozen=True)
class Cases:
    """The samples of a part that are evaluated; `numbers` are their indices in `source`."""

    source: Source
    numbers: np.ndarray

    def __len__(self) -> int:
        return len(self.numbers)

    @property
    def labels(self) -> np.ndarray:
        """int64 (n,)."""
        return np.asarray(self.source.labels[self.numbers])

    @property
    def patients(self) -> np.ndarray:
        """Integers (n,), equal for the cases of one patient; a case without a patient counts as one."""
        return self.numbers if self.source.groups is None else np.asarray(self.source.groups[self.numbers])

    @property
    def counts(self) -> dict[str, int]:
        """The counts under the keys `cases` and `patients`."""
        return {"cases": len(self), "patients": len(np.unique(self.patients))}

    def batches(self, size: int) -> list[np.ndarray]:
        """The numbers in batches of nearly one size, at most `size`."""
        return np.array_split(self.numbers, math.ceil(len(self) / size))


@dataclass(frozen=True)
class PerCase:
    """The mean of `values`, float64 (n,), in which NaN leaves a case out."""

    values: np.ndarray

    @property
    def left_out(self) -> int:
        return int(np.isnan(self.values).sum())

    @property
    def value(self) -> float:
        return mean_of(self.values)


@dataclass(frozen=True)
class WholeSet:
    """A function of all cases at once.

    Attributes:
        on: the function of the cases at these indices, which may repeat; NaN where it is undefined for them.
        is_random: whether it draws random numbers, so that leaving out one case changes the others' values.
    """

    value: float
    on: Callable[[np.ndarray], float]
    is_random: bool = False


@dataclass(frozen=True)
class BatchMean:
    """The mean of a function over batches; `why` explains why it is not the whole part's value, and the fix."""

    value: float
    why: str


Statistic = PerCase | WholeSet | BatchMean


@dataclass(frozen=True)
class Rows:
    """One model on some cases.

    Attributes:
        statistics: by their names for `degan.storage.runs.metrics`; the one that ranks models comes first.
        answers: of a classifier; None for any other model.
    """

    cases: Cases
    statistics: dict[str, Statistic]
    answers: Answers | None = None


def mean_of(values: np.ndarray) -> float:
    """The mean without NaN; NaN where nothing is left."""
    kept = values[~np.isnan(values)]
    with np.errstate(invalid="ignore"):
        return float(kept.mean()) if len(kept) else math.nan
