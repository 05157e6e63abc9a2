"""A worker's personal model: the candidate that is best on validation data that resembles the worker's own.

| candidate | is |
| --- | --- |
| `alone` | the model of `degan.runtime.alone_training` |
| `joint` | the run's final model |
| `fine-tuned` | the joint model after a short training on the worker's data |
| `blend` | the mean of the weights of the lone model and the joint one |

A pretrained classifier is not trained. Its blends are computed from the worker's own sums and a fraction of the
others'.

All candidates have the same architecture, so a personal model is used and exported like any other. A small validation
set often prefers a worse model by chance, so the lone model stays unless another is ahead by about one standard error
of the paired difference. `benchmarks/personal.py` measures this rule.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import numpy as np
import torch

from degan.data.shard import Shard
from degan.metrics import comparison, paired
from degan.metrics.rows import Cases, Rows
from degan.settings.schema.data import All, Iid, People
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import metrics
from degan.storage.runs.records import as_finite
from degan.storage.runs.verdict import ALONE, Personal

JOINT, FINE_TUNED, BLEND = "joint", "fine-tuned", "blend"
PEER_BLEND_WEIGHTS = 0.01, 0.1, 0.3
# The lead that a candidate needs, as a fraction of the half-width of the 95% interval.
MIN_LEAD = 0.5
NO_VALIDATION = "there is no validation data to choose on; set data.validation: 0.2"


def choose(rows: Mapping[str, Rows], tick: Callable[[], None] = lambda: None) -> str:
    """Choose the best of the candidates that are clearly ahead of the lone model, or else the lone model.

    Args:
        rows: each candidate's results on the same validation cases.
        tick: as for `degan.metrics.paired.bootstrap_difference_interval`.
    """
    name, _ = comparison.primary_statistic(rows[ALONE])
    sign = 1 if metrics.kind_of(name).better == "higher" else -1
    scores = {candidate: sign * comparison.primary_statistic(one)[1].value for candidate, one in rows.items()}
    ahead = [candidate for candidate, score in scores.items() if math.isfinite(score) and score > scores[ALONE]]
    for candidate in sorted(ahead, key=lambda candidate: -scores[candidate]):
        gain = comparison.compare(rows[ALONE], rows[candidate], tick)
        if isinstance(gain, str) or gain.doubt:
            continue
        if sign * (gain.low + gain.high) >= MIN_LEAD * (gain.high - gain.low):
            return candidate
    return ALONE


def choose_with_evidence(rows: Mapping[str, Rows], tick: Callable[[], None] = lambda: None) -> Personal:
    """Choose from these validation results, which may be empty; returns the choice and the evidence for it."""
    if not rows:
        return Personal(ALONE, why_not=NO_VALIDATION)
    values = {candidate: as_finite(comparison.primary_statistic(one)[1].value) for candidate, one in rows.items()}
    reason = comparison.why_incomparable(rows[ALONE], "alone", "validation")
    if not reason and (patients := rows[ALONE].cases.counts["patients"]) < paired.MIN_PATIENTS:
        reason = (
            f"a choice needs {paired.MIN_PATIENTS} validation patients, and there are {patients}; raise "
            "data.validation, or use the joint model if the verdict shows a gain"
        )
    return Personal(ALONE if reason else choose(rows, tick), values, len(rows[ALONE].cases), reason)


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
        return Cases(cases.source, cases.numbers[np.isin(people[cases.numbers], shard.groups)])

    classes = len(source.classes)
    labels = cases.labels
    shares = np.bincount(shard.labels, minlength=classes) / np.bincount(source.labels, minlength=classes).clip(1)
    counts = np.round(np.bincount(labels, minlength=classes) * shares / shares.max()).astype(int)
    indices = np.concatenate([np.flatnonzero(labels == label)[:count] for label, count in enumerate(counts)])
    return cases if len(indices) == len(cases) else Cases(cases.source, cases.numbers[np.sort(indices)])
