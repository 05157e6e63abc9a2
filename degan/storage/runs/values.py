"""The bounded numbers of stored and received results, the comparison of two, and when samples are too few."""

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from degan.storage.runs.metrics import Better
from degan.utils.spelling import short_list

CONFIDENCE = 0.95
# A class with fewer training or test samples is reported as too small.
FEW_SAMPLES = 5
MAX_MAGNITUDE = 1e30

Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
Value = Annotated[float, msgspec.Meta(ge=-MAX_MAGNITUDE, le=MAX_MAGNITUDE)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
Outcome = Literal["gain", "loss", "unclear"]


class Comparison(msgspec.Struct, frozen=True, omit_defaults=True):
    """Two values of a metric on the same test samples; `low` and `high` bound their difference with `CONFIDENCE`.

    Attributes:
        metric: the name of the custom metric; "" for the built-in accuracy.
        patients: the number of patients that the samples come from; None if it is not recorded.
        left_out: samples for which the metric is NaN with either model; they are not among `samples`.
        doubt: why the data cannot show a difference; the interval then includes zero.
    """

    samples: Count
    alone: Value
    together: Value
    low: Value
    high: Value
    metric: Annotated[str, msgspec.Meta(max_length=64)] = ""
    better: Better = "higher"
    patients: Count | None = None
    left_out: Count = 0
    doubt: Annotated[str, msgspec.Meta(max_length=200)] = ""

    def __post_init__(self) -> None:
        are_shares = 0 <= self.alone <= 1 and 0 <= self.together <= 1 and abs(self.low) <= 1 and abs(self.high) <= 1
        if not (self.metric.isprintable() if self.metric else are_shares):
            raise ValueError("expected accuracies from 0 to 1, or the printable name of a metric")

    @property
    def difference(self) -> float:
        return self.together - self.alone

    @property
    def outcome(self) -> Outcome:
        """A gain or a loss only if the interval excludes zero."""
        if self.low <= 0 <= self.high:
            return "unclear"
        return "gain" if (self.low > 0) == (self.better == "higher") else "loss"


def small_class_warning(classes: Sequence[str], train: Sequence[int | None], test: Sequence[int]) -> str:
    """A line that names the tested classes with too few samples; "" if there is none."""
    small = [
        f"{name} ({'?' if train_count is None else train_count} + {test_count})"
        for name, train_count, test_count in zip(classes, train, test, strict=True)
        if test_count and (test_count < FEW_SAMPLES or 0 < (train_count or 0) < FEW_SAMPLES)
    ]
    if not small:
        return ""
    return (
        f"too few samples (training + test) to trust the accuracy of {short_list(small)}; give each class at least "
        f"{FEW_SAMPLES} + {FEW_SAMPLES}"
    )
