"""What a site may add to its report for the organiser's charts: its history, and its accuracy by class.

Each has its own consent (`run.share_curves`, `run.share_classes`) and its own kind in `degan.features.study.outgoing`.
A site sends them with its newest metrics while it trains, and with its report at the end.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from degan.storage.runs.values import FEW_SAMPLES, Count, Share, Value

Text = Annotated[str, msgspec.Meta(max_length=200)]


class Versions(msgspec.Struct, frozen=True):
    """The software of a site; "" if a version is unknown."""

    degan: Text = ""
    torch: Text = ""
    python: Text = ""


class History(msgspec.Struct, frozen=True, kw_only=True):
    """One site's training history.

    Attributes:
        step: the step up to which `took_part` is complete.
        took_part: the first and the last step of each span in which the site trained.
        unknown: the number of further steps in which it may have trained.
        curves: (step, value) of each scalar test metric, by its name in `Records`; None for a non-finite value.
        is_thinned: whether the curves omit evaluations.
    """

    step: Count
    took_part: list[tuple[Count, Count]] = []
    unknown: Count = 0
    curves: dict[str, list[tuple[Count, Value | None]]] = {}
    is_thinned: bool = False
    versions: Versions = Versions()


class ClassResult(msgspec.Struct, frozen=True, array_like=True):
    """One class at one site.

    Attributes:
        samples: the number of test samples; None if the class is withheld.
        value: the metric; None if the class is withheld or has no test samples.
        alone: the accuracy of the model trained alone; None unless the site shares its verdict.
    """

    name: str
    samples: Count | None
    value: Share | None
    alone: Share | None = None


class ByClass(msgspec.Struct, frozen=True, kw_only=True):
    """A site's results by class at one step; `metric` is accuracy, or the utility of a generator."""

    step: Count
    metric: Text
    classes: list[ClassResult]


def withheld_classes(counts: Sequence[int]) -> set[int]:
    """The classes whose results stay at the site, by index: those with fewer than `FEW_SAMPLES` test samples.

    The organiser knows the site's total and its overall accuracy, and could subtract the other classes. So the next
    smallest classes are withheld too, until there are two or more with `FEW_SAMPLES` samples in all.
    """
    hidden: set[int] = set()
    for count, index in sorted((count, index) for index, count in enumerate(counts) if count):
        is_exposed = bool(hidden) and (len(hidden) < 2 or sum(counts[one] for one in hidden) < FEW_SAMPLES)
        if count < FEW_SAMPLES or is_exposed:
            hidden.add(index)
    return hidden
