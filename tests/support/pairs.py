"""Draws few cases in which every two values of different features meet (pairwise testing)."""

import itertools
import random


def pairs_of(case: dict) -> set:
    return set(itertools.combinations(case.items(), 2))


def draw_pairs(features: dict, seed: int) -> list[dict]:
    """Each case has one value of each feature. The next case is always one that adds the most new pairs."""
    cases = [dict(zip(features, values, strict=True)) for values in itertools.product(*features.values())]
    random.Random(seed).shuffle(cases)
    candidates = [(case, pairs_of(case)) for case in cases]
    missing = set().union(*(pairs for _, pairs in candidates))

    drawn = []
    while missing:
        case, pairs = max(candidates, key=lambda candidate: len(candidate[1] & missing))
        drawn.append(case)
        missing -= pairs
    return drawn
