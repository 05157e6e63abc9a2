"""Chooses a worker's personal model, for the least regret against the better of the lone and the joint model.

The evidence is the validation set and, if that cannot decide, folds of the training patients
(`degan.features.verdict.candidates`). It flatters the candidates that the worker makes: the lone and the fine-tuned
model are taken at their best validation, and the best of several scores is too high. So the joint model, which has seen
the most data, is the default. The choice is the best of the candidates that lead it by a margin:

| candidate | margin, in half-widths of the 95% interval of its lead |
| --- | --- |
| `alone` | 1: it loses the most if the lead is chance |
| `fine-tuned`, a blend | 1/4; but 1 if there are too few patients or events for an interval |

The choice is decided if the lone and the joint model differ clearly, that is, if the interval excludes zero, or if the
chosen one is clearly ahead of both.

The joint model cannot be trained again without a fold, so its score there is optimistic. The optimism is taken to lie
between zero and that of the lone model, which is measured. The choice subtracts an estimate of it; a difference is
clear only if it holds over that whole range. `benchmarks/verdict/personal.py` measures the regret.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import torch

from degan.data.shard import Shard
from degan.features.verdict.records import ALONE, Personal
from degan.metrics import comparison
from degan.metrics.rows import Cases, Rows
from degan.settings.schema.data import All, Iid, People
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import metrics
from degan.storage.runs.records import as_finite
from degan.storage.runs.values import MAX_MAGNITUDE, Comparison

JOINT, FINE_TUNED, BLEND = "joint", "fine-tuned", "blend"
# The margin of a candidate that is made from the joint model.
DERIVED_MARGIN = 0.25
NO_VALIDATION = "there is no validation data to choose on; raise data.validation, or add patients"
NO_CLEAR_DIFFERENCE = "neither the lone nor the joint model is clearly better on the data to choose on"
TOO_LITTLE_DATA = "the data to choose on has too few patients or events"

# Each candidate's results on the same cases.
Results = Mapping[str, Rows]


class Fold(NamedTuple):
    """Results on some training patients.

    Attributes:
        held_out: of the candidates that the worker has made again without these patients.
        in_sample: of the lone model that has trained on them; None if the joint model is also made without them.
    """

    held_out: Results
    in_sample: Rows | None = None


def choose(validation: Results, folds: Sequence[Fold] = (), tick: Callable[[], None] = lambda: None) -> Personal:
    """Choose a candidate; returns the choice with its evidence.

    Args:
        validation: empty without validation data; otherwise it has the lone model, and `joint` or `fine-tuned`.
        tick: as for `degan.metrics.difference_intervals.bootstrap_difference_interval`.
    """
    rival = FINE_TUNED if validation and JOINT not in validation else JOINT
    folds = [
        fold for fold in folds if not any(comparison.why_incomparable(fold.held_out[one], "") for one in (ALONE, rival))
    ]
    is_measured = bool(validation) and all(_is_defined(validation[one]) for one in (ALONE, rival))

    if is_measured or folds:
        evidence = _Evidence(validation if is_measured else {}, folds, rival, tick)
        chosen = evidence.choice()
        why_not = "" if evidence.decides(chosen) else evidence.why_undecided()
    elif validation:
        is_lone_only = _is_defined(validation[ALONE])
        chosen = ALONE if is_lone_only else JOINT
        undefined, side = (rival, "together") if is_lone_only else (ALONE, "alone")
        why_not = comparison.why_incomparable(validation[undefined], side, "validation")
    else:
        return without_evidence(NO_VALIDATION)

    return Personal(
        chosen,
        validation={name: as_finite(_value(rows)) for name, rows in validation.items()},
        cases=len(validation[ALONE].cases) if validation else 0,
        why_not=why_not,
        decision="undecided" if why_not else "decided",
        cross_validated=sum(fold.held_out[ALONE].cases.counts["patients"] for fold in folds),
        cross_validation={
            name: as_finite(_mean_value([fold.held_out[name] for fold in folds]))
            for name in (folds[0].held_out if folds else ())
            if all(name in fold.held_out for fold in folds)
        },
    )


def without_evidence(why: str) -> Personal:
    """The choice if no candidate can be measured."""
    return Personal(JOINT, why_not=why, decision="undecided")


def with_test(record: Personal, alone: Rows, joint: Rows, chosen: Rows, tick: Callable[[], None]) -> Personal:
    of_joint = comparison.compare(alone, joint, tick)
    gain = of_joint if chosen is joint else comparison.compare(alone, chosen, tick)
    gains = [None if isinstance(one, str) else one for one in (gain, of_joint)]
    return msgspec.structs.replace(record, gain=gains[0], joint=as_finite(_value(joint)), of_joint=gains[1])


class _Evidence:
    """The candidates' results on all parts, pooled by their numbers of cases. Higher scores are better.

    Args:
        rival: the candidate that stands for the joint model. It and the lone model are defined on each part.
    """

    def __init__(self, validation: Results, folds: Sequence[Fold], rival: str, tick: Callable[[], None]):
        self._validation, self._rival, self._tick = validation, rival, tick
        self._parts = [*([validation] if validation else []), *(fold.held_out for fold in folds)]
        name, _ = comparison.primary_statistic(self._parts[0][ALONE])
        self._sign = 1 if metrics.kind_of(name).better == "higher" else -1
        self._compare = functools.cache(self._compare_pooled)

        optimism, self._max_optimism = self._optimism(folds)
        self._scores = {
            name: self._mean([part[name] for part in self._parts]) - _joint_share(name) * optimism
            for name in self._parts[0]
            if all(name in part and _is_defined(part[name]) for part in self._parts)
        }

    def choice(self) -> str:
        ranked = sorted(self._scores, key=lambda name: (self._scores[name], _joint_share(name)), reverse=True)
        return next(name for name in ranked if name == self._rival or self._leads_by_margin(name))

    def decides(self, chosen: str) -> bool:
        pair = ALONE, self._rival
        return (
            self._is_clearly_ahead(*pair)
            or self._is_clearly_ahead(*reversed(pair))
            or all(self._is_clearly_ahead(chosen, other) for other in pair)
        )

    def why_undecided(self) -> str:
        if not self._validation:
            return f"{NO_CLEAR_DIFFERENCE}, which has no usable validation part; raise data.validation"
        difference = self._compare(ALONE, self._rival)
        why = TOO_LITTLE_DATA if isinstance(difference, Comparison) and difference.doubt else NO_CLEAR_DIFFERENCE
        return comparison.why_incomparable(self._validation[ALONE], "alone", "validation") or why

    def _leads_by_margin(self, name: str) -> bool:
        lead = self._scores[name] - self._scores[self._rival]
        if lead <= 0:
            return False
        difference = self._compare(*sorted((name, self._rival)))
        if isinstance(difference, str):
            return True
        margin = 1.0 if name == ALONE or difference.doubt else DERIVED_MARGIN
        return lead > margin * (difference.high - difference.low) / 2

    def _is_clearly_ahead(self, name: str, other: str) -> bool:
        if self._scores[name] <= self._scores[other]:
            return False
        # One order for each pair, so that it is resampled once.
        first, second = sorted((name, other))
        difference = self._compare(first, second)
        if isinstance(difference, str):
            return False
        sign = self._sign if name == second else -self._sign
        least_lead = min(sign * difference.low, sign * difference.high)
        return least_lead > max(0.0, _joint_share(name) - _joint_share(other)) * self._max_optimism

    def _compare_pooled(self, first: str, second: str) -> Comparison | str:
        return comparison.compare_pooled([(part[first], part[second]) for part in self._parts], self._tick)

    def _optimism(self, folds: Sequence[Fold]) -> tuple[float, float]:
        """Estimate and bound how much the joint model's pooled score gains from having trained on the folds."""
        seen = [(fold.held_out, fold.in_sample) for fold in folds if fold.in_sample and _is_defined(fold.in_sample)]
        if not seen:
            return 0.0, 0.0
        bound = max(0.0, self._mean([rows for _, rows in seen]) - self._mean([part[ALONE] for part, _ in seen]))
        estimate = bound / 2
        if self._validation:
            # The joint model's own gap is unbiased but noisy. It shows a network that has memorised all sites' data.
            gap = self._mean([part[JOINT] for part, _ in seen]) - self._mean([self._validation[JOINT]])
            estimate = min(max((estimate + gap) / 2, 0.0), bound)
        share = sum(len(rows.cases) for _, rows in seen) / sum(len(part[ALONE].cases) for part in self._parts)
        return share * estimate, share * bound

    def _mean(self, results: Sequence[Rows]) -> float:
        return self._sign * _mean_value(results)


def _joint_share(name: str) -> float:
    """How much of the joint model a candidate has."""
    return 0.0 if name == ALONE else 0.5 if name.startswith(BLEND) else 1.0


def _value(rows: Rows) -> float:
    return comparison.primary_statistic(rows)[1].value


def _mean_value(results: Sequence[Rows]) -> float:
    return float(np.average([_value(rows) for rows in results], weights=[len(rows.cases) for rows in results]))


def _is_defined(rows: Rows) -> bool:
    return abs(_value(rows)) < math.sqrt(MAX_MAGNITUDE)


def blend(first: Mapping[str, torch.Tensor], second: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """The mean of two models' tensors; integer tensors and other values come from `first`."""

    def mean(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
        has_mean = isinstance(one, torch.Tensor) and (one.is_floating_point() or one.is_complex())
        return (one + other.to(one.device)) / 2 if has_mean and not torch.equal(one, other.to(one.device)) else one

    return {name: mean(tensor, second[name]) for name, tensor in first.items()}


def own_cases(settings: Experiment, shard: Shard, cases: Cases) -> Cases:
    """The held-out cases that represent a worker's own data.

    At a site that is all of them. If one dataset is split among the workers, they are the cases of the worker's writers
    or users, or else the first cases of each class, in the proportions in which the worker holds the classes.
    """
    if not settings.splits_one_dataset or isinstance(settings.data.split, Iid | All) or not len(cases):
        return cases
    source = shard.source
    people = cases.source.people
    if isinstance(settings.data.split, People) and people is not None:
        is_own = np.isin(people[cases.numbers], shard.groups)
        return Cases(cases.source, cases.numbers[is_own])

    classes = len(source.classes)
    labels = cases.labels
    shares = np.bincount(shard.labels, minlength=classes) / np.bincount(source.labels, minlength=classes).clip(1)
    counts = np.round(np.bincount(labels, minlength=classes) * shares / shares.max()).astype(int)
    indices = np.concatenate([np.flatnonzero(labels == label)[:count] for label, count in enumerate(counts)])
    return cases if len(indices) == len(cases) else Cases(cases.source, cases.numbers[np.sort(indices)])
