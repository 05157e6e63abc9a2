"""The empirical lower bound on epsilon that attacks on a run prove.

With a guarantee the true positive rate of an attack is at most e^epsilon times its false positive rate, plus delta.
Both rates are counted on a few samples. So the lower confidence limit of the true positive rate is compared with the
upper limit of the false positive rate.
All limits of a run hold together with 95% confidence: each may be wrong with a chance of 5% / (2 * the rates tried).

Sources: Kairouz, Oh and Viswanath, "The Composition Theorem for Differential Privacy", ICML 2015; Clopper and Pearson,
Biometrika 26, 1934 (the limits); Jagielski, Ullman and Oprea, "Auditing Differentially Private Machine Learning",
NeurIPS 2020 (the use of both).
"""

import math
from collections.abc import Iterable

from scipy.special import betaincinv

from degan.storage.runs.findings import CONTROL, AttackFinding, TprCounts

# The chance that any limit of a run is wrong.
RISK = 0.05


def epsilon_lower_bound(findings: Iterable[AttackFinding], delta: float) -> tuple[float, str] | None:
    """The largest epsilon that is proven at `delta`, and the attack's name; None if no finding has counts."""
    candidates = [
        (finding.counts, " ".join(filter(None, (finding.attack, finding.case))))
        for finding in findings
        if finding.counts is not None and finding.is_whole and finding.case != CONTROL
    ]
    return max(
        ((epsilon_from(counts, delta, RISK / len(candidates)), name) for counts, name in candidates), default=None
    )


def epsilon_from(counts: TprCounts, delta: float, risk: float) -> float:
    """The smallest epsilon >= 0 that fits the counts; it is too large with a chance of at most `risk`."""
    tpr = lower_limit(counts.found, counts.members, risk / 2) - delta
    fpr = upper_limit(counts.alarms, counts.held_out, risk / 2)
    return max(0.0, math.log(tpr / fpr)) if tpr > 0 else 0.0


def lower_limit(count: int, of: int, risk: float) -> float:
    """The lower Clopper-Pearson limit at confidence 1 - `risk`, for `count` successes in `of` trials."""
    return float(betaincinv(count, of - count + 1, risk)) if count else 0.0


def upper_limit(count: int, of: int, risk: float) -> float:
    """The upper Clopper-Pearson limit at confidence 1 - `risk`, for `count` successes in `of` trials."""
    return 1.0 - lower_limit(of - count, of, risk)
