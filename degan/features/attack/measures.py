"""How well an attacker distinguishes members from held-out samples: ROC, AUC, and their intervals by bootstrap.

Each vector's scores have their own scale, so they are converted to ranks per vector before one threshold is applied to
all vectors. A score that is not finite, from a vector that diverged, counts as the lowest one and is not left out. The
finding `not_finite` has the fraction of such scores.

A held-out sample may be paired with the members of several workers, and their scores for it are correlated.
Therefore the bootstrap resamples the samples, not the scores.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from degan.storage.runs.findings import AttackFinding, TprCounts

FPRS = (0.001, 0.01, 0.1)
BOOTSTRAP_DRAWS = 200
MAX_POINTS = 60


class Trial(NamedTuple):
    """The scores of one worker's samples.

    Attributes:
        sender: the worker whose vectors these are.
        scores: float (vectors, k); the higher, the more a sample looks like a member.
        is_member: bool (k,).
        labels: int64 (k,), the class of each sample.
        ids: int64 (k,); a sample has one id in all trials.
    """

    sender: int
    scores: np.ndarray
    is_member: np.ndarray
    labels: np.ndarray
    ids: np.ndarray


class Ranking:
    """Samples in the order of their scores.

    Args:
        scores: float (n,).
        is_member: bool (n,).
    """

    def __init__(self, scores: np.ndarray, is_member: np.ndarray):
        self.order = np.argsort(-scores, kind="stable")
        self._is_member = is_member[self.order]
        # Samples with equal scores pass a threshold together.
        self._ends = np.append(np.flatnonzero(np.diff(scores[self.order])), len(scores) - 1)

    def roc(self, weights: np.ndarray | None = None) -> tuple[np.ndarray, np.ndarray]:
        """The false and the true positive rate at each threshold, from (0, 0) to (1, 1).

        Args:
            weights: how often each sample counts, float (n,), in the order of the samples.
        """
        counts = np.ones(len(self.order)) if weights is None else weights[self.order]
        passed = [np.cumsum(counts * kind)[self._ends] for kind in (~self._is_member, self._is_member)]
        fprs, tprs = (np.concatenate([[0.0], each / each[-1]]) for each in passed)
        return fprs, tprs


def area(false: np.ndarray, true: np.ndarray) -> float:
    """The area under a ROC curve: the chance that a member has a higher score than a held-out sample."""
    return float(np.sum(np.diff(false) * (true[1:] + true[:-1]) / 2))


def tpr_at(false: np.ndarray, true: np.ndarray, fpr: float) -> float:
    """The largest true positive rate at a false positive rate of at most `fpr`."""
    return float(true[np.searchsorted(false, fpr, side="right") - 1])


def counted(
    scores: np.ndarray, is_member: np.ndarray, ids: np.ndarray, fprs: Sequence[float] = FPRS
) -> list[TprCounts]:
    """For each false positive rate, count the members above the threshold that gives at most this rate.

    Held-out samples alone choose the threshold, as confidence limits demand. If a sample has several scores, only the
    first counts, because they are not independent.
    """
    first_indices = np.unique(ids, return_index=True)[1]
    scores, is_member = scores[first_indices], is_member[first_indices]
    members = scores[is_member]
    held_out = np.sort(scores[~is_member])
    false_positives = [int(fpr * len(held_out)) for fpr in fprs]
    return [TprCounts(int((members > held_out[-1 - n]).sum()), len(members), n, len(held_out)) for n in false_positives]


def rank_scores(scores: np.ndarray) -> np.ndarray:
    """Each row as ranks in (0, 1], float64; equal scores share their mean rank, and non-finite scores rank lowest."""
    from scipy.stats import rankdata  # It takes seconds to load, and most users of this file rank nothing.

    finite = np.where(np.isfinite(scores), scores, -np.inf)
    return np.asarray(rankdata(finite, axis=1) / scores.shape[1])


def pool_trials(trials: Sequence[Trial]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The ranks of all trials' samples under each of their vectors, whether these are members, and their ids; (n,)."""
    scores = np.concatenate([rank_scores(trial.scores).ravel() for trial in trials])
    is_member = np.concatenate([np.tile(trial.is_member, len(trial.scores)) for trial in trials])
    return scores, is_member, np.concatenate([np.tile(trial.ids, len(trial.scores)) for trial in trials])


def auc(trials: Sequence[Trial]) -> float:
    """The AUC over the samples of all trials together."""
    return area(*Ranking(*pool_trials(trials)[:2]).roc())


def membership(
    trials: Sequence[Trial], attack: str, case: str, step: int, random: np.random.Generator, sender: int | None = None
) -> Iterator[AttackFinding]:
    """Yield the findings for the pooled samples of all trials: AUC, true positive rates and the ROC curve."""
    scores, is_member, ids = pool_trials(trials)
    ranking = Ranking(scores, is_member)
    unique_ids, inverse = np.unique(ids, return_inverse=True)
    bootstrap = []
    for _ in range(BOOTSTRAP_DRAWS):
        weights = random.multinomial(len(unique_ids), np.full(len(unique_ids), 1 / len(unique_ids)))[inverse].astype(
            float
        )
        if 0 < weights[is_member].sum() < weights.sum():
            curve = ranking.roc(weights)
            bootstrap.append([area(*curve), *(tpr_at(*curve, fpr) for fpr in FPRS)])
    low, high = np.quantile(bootstrap, [0.025, 0.975], axis=0)
    curve = ranking.roc()
    values = [area(*curve), *(tpr_at(*curve, fpr) for fpr in FPRS)]
    names, chances = ["auc", *(f"tpr_at_fpr_{fpr:g}" for fpr in FPRS)], [0.5, *FPRS]
    counts = [None, *counted(scores, is_member, ids)]
    for index, (name, value, chance) in enumerate(zip(names, values, chances, strict=True)):
        interval = float(low[index]), float(high[index])
        yield AttackFinding(attack, case, name, value, chance, *interval, step, sender, counts=counts[index])
    if sender is None:
        not_finite = np.mean(np.concatenate([~np.isfinite(trial.scores).ravel() for trial in trials]))
        if not_finite:
            yield AttackFinding(attack, case, "not_finite", float(not_finite), step=step)
        yield AttackFinding(attack, case, "roc", None, step=step, points=subsample_curve(*curve))


def subsample_curve(false: np.ndarray, true: np.ndarray) -> tuple[tuple[float, float], ...]:
    """Points of a curve for a chart with logarithmic axes."""
    grid = np.unique(np.geomspace(max(1e-4, false[false > 0][0]), 1, MAX_POINTS).round(6))
    return tuple((float(fpr), round(tpr_at(false, true, fpr), 6)) for fpr in grid)


def precision(scores: np.ndarray, is_member: np.ndarray, top: int) -> float:
    """The expected fraction of members among the `top` samples with the highest scores; ties are broken at random.

    Args:
        scores: finite, float (k,).
        is_member: bool (k,).
    """
    threshold = np.sort(scores)[-top]
    above, equal = scores > threshold, scores == threshold
    return float((is_member[above].sum() + (top - above.sum()) * is_member[equal].mean()) / top)


def swap_membership(trial: Trial, random: np.random.Generator) -> Trial:
    """The control: swap the membership labels of half of the members and half of the held-out samples."""
    is_member = trial.is_member.copy()
    for kind in (True, False):
        indices = np.flatnonzero(trial.is_member == kind)
        is_member[random.choice(indices, len(indices) // 2, replace=False)] = not kind
    return trial._replace(is_member=is_member)


def filter_by_label(trial: Trial, label: int) -> Trial:
    mask = trial.labels == label
    return Trial(trial.sender, trial.scores[:, mask], *(values[mask] for values in trial[2:]))
