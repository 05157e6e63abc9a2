"""Whether a check has flagged more samples than its false alarms explain.

The rate of false alarms is known only from the held-out images that were checked too. If the samples are as new as
these, the flagged ones are a random choice among both, which gives Fisher's exact test. The same value holds if the
threshold was put between two held-out images' scores. With many held-out images it tends to the binomial test.
"""

import math

# New samples are mistaken for copies in at most this share of all checks.
LEVEL = 0.05


def chance_of_count(flagged: int, checked: int, held_out_flagged: int, held_out: int) -> float:
    """The probability that at least `flagged` of `checked` new samples are flagged."""
    total = flagged + held_out_flagged
    everything = _log_binomial(checked + held_out, total)
    terms = (
        _log_binomial(held_out, count) + _log_binomial(checked, total - count) - everything
        for count in range(max(0, total - checked), held_out_flagged + 1)
    )
    return min(1.0, math.fsum(map(math.exp, terms)))


def exceeds_chance(flagged: int, checked: int, held_out_flagged: int, held_out: int) -> bool:
    """Whether the count is a finding at `LEVEL`."""
    return chance_of_count(flagged, checked, held_out_flagged, held_out) <= LEVEL


def _log_binomial(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)
