"""A worker's verdict: its accuracy or custom metric after training alone and together, on its held-out data."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from degan.storage.runs.lines import read_object
from degan.storage.runs.metrics import Better
from degan.utils.atomic import write_atomically

# In a worker's folder.
FILE = "verdict.json"
CONFIDENCE = 0.95
# A class with fewer training or test samples is reported as too small.
FEW_SAMPLES = 5
_MAX_NAMES = 5
MAX_MAGNITUDE = 1e30
# The name of the lone model (trained without peers) among the candidates for the personal model.
ALONE = "alone"

Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
Value = Annotated[float, msgspec.Meta(ge=-MAX_MAGNITUDE, le=MAX_MAGNITUDE)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
Outcome = Literal["gain", "loss", "unclear"]


class Comparison(msgspec.Struct, frozen=True, omit_defaults=True):
    """Two values of a metric on the same test samples; `low` and `high` bound their difference with `CONFIDENCE`.

    Attributes:
        metric: the name of the custom metric; "" for the built-in accuracy.
        patients: the number of patients that the samples come from; None in a verdict of an earlier version.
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


class OfClass(msgspec.Struct, frozen=True):
    """One class at a worker: its training and test sample counts, and its accuracies (None without test samples).

    `train` is None if degan does not read the training data, as with a script.
    """

    name: str
    train: Count | None
    test: Count
    alone: Share | None
    together: Share | None


class AtSite(msgspec.Struct, frozen=True):
    """A worker's lone and joint models on the test data of `worker`; None if the metric is undefined there."""

    worker: Count
    samples: Count
    alone: Value | None
    together: Value | None


class Personal(msgspec.Struct, frozen=True, omit_defaults=True):
    """The selection of a worker's personal model, and that model's test results.

    Attributes:
        chosen: the selected candidate.
        validation: each candidate's score on `cases` validation cases; None if it is undefined.
        why_not: why the choice is undecided.
        gain: this model compared with the lone model, on test samples like the worker's data; None if there are none.
        joint, of_joint: the joint model's score on the same samples, and its comparison with the lone one.
        decision: whether the data has shown which model is better; None in a verdict of an earlier version, which
            kept the lone model unless another was ahead.
        cross_validated: the number of training patients that the choice has read as well.
        cross_validation: each candidate's score on these patients, like `validation`. The joint model and those made
            from it have trained on them, unless they are pretrained classifiers; the choice discounts their scores.
    """

    chosen: Annotated[str, msgspec.Meta(max_length=64)]
    validation: dict[str, Value | None] = {}
    cases: Count = 0
    why_not: str = ""
    gain: Comparison | None = None
    joint: Value | None = None
    of_joint: Comparison | None = None
    decision: Literal["decided", "undecided"] | None = None
    cross_validated: Count = 0
    cross_validation: dict[str, Value | None] = {}

    @property
    def is_lone_by_default(self) -> bool:
        """Whether an earlier version has kept the lone model, for which it needed no evidence."""
        return self.decision is None and self.chosen == ALONE

    @property
    def is_undecided(self) -> bool:
        return self.decision == "undecided" or self.is_lone_by_default


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """What one worker has gained by training together.

    Attributes:
        step: the step of the model that was evaluated.
        why_not: why there is no verdict, and what to do about it; of the fields below, only `personal` may then be set.
        overall: the comparison on all test samples.
        own: the comparison on the classes that the worker trains on; None if these are all classes or none.
        batches: the number of batches (for a script, passes) of the lone training; None for a GAN.
        seeds: the number of training runs that each accuracy is averaged over.
        best_batches: when the lone model was best on validation data, in batches; None if its final state is used.
        sites: both models' results at each site, if all sites are on one machine.
        personal: only with `run.personal`, like the next two.
        unseen: the comparison on the classes that the worker does not train on; None if there are none.
        elsewhere: the comparison on the other sites' test samples, if all sites are on one machine.
    """

    step: Count
    why_not: str = ""
    overall: Comparison | None = None
    own: Comparison | None = None
    classes: list[OfClass] = []
    batches: Count | None = None
    seeds: Count = 1
    best_batches: Count | None = None
    sites: list[AtSite] = []
    personal: Personal | None = None
    unseen: Comparison | None = None
    elsewhere: Comparison | None = None

    def as_shared(self) -> Verdict:
        """The verdict as sent to a study's organiser: without per-class and per-site rows or validation scores."""
        personal = self.personal and msgspec.structs.replace(
            self.personal, validation={}, cases=0, of_joint=None, cross_validated=0, cross_validation={}
        )
        return msgspec.structs.replace(self, classes=[], sites=[], personal=personal, elsewhere=None)


def write(home: Path, verdict: Verdict) -> None:
    """Write the verdict into a worker's folder, atomically. Raises OSError."""
    write_atomically(home / FILE, json.dumps(msgspec.to_builtins(verdict), indent=1) + "\n")


def read(home: Path) -> Verdict | None:
    """The verdict in a worker's folder; None if it is missing or damaged."""
    try:
        verdict = msgspec.convert(read_object(home / FILE), Verdict)
    except msgspec.ValidationError:
        return None
    return verdict if verdict.overall or verdict.why_not else None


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


def short_list(names: Sequence[str]) -> str:
    """The first few names, and the number of the others."""
    more = f" and {len(names) - _MAX_NAMES:,} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more
