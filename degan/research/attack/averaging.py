"""Membership inference from the mean of a worker's vectors over time: noise that is fresh in each step averages out.

One neighbour is enough for this. The weights of several steps are averaged, from the newest step back, and the mean is
attacked as one vector. The mean has much less noise, but is an older model.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from degan.research.attack.evidence import Evidence, ObservedVector
from degan.research.attack.measures import membership
from degan.storage.runs.attacks import AttackFinding

COUNTS = (1, 2, 5, 10, 20, 50, 100)


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Report the AUC by the number of averaged steps; the attacking neighbour is chosen at random per sender."""
    random = evidence.random("averaging")
    rounds = evidence.rounds[::-1]
    recipients: dict[int, int] = {}
    sums: dict[int, ObservedVector] = {}
    counts: dict[int, int] = {}
    for place, round in enumerate(rounds, 1):
        for sender, vectors in evidence.seen(round).items():
            known = [recipient for one in vectors for recipient in one.recipients]
            recipient = recipients.setdefault(sender, int(random.choice(known)))
            for one in vectors:
                if recipient in one.recipients:
                    sums[sender] = total(sums.get(sender), one)
                    counts[sender] = counts.get(sender, 0) + 1
        if place in COUNTS:
            trials = [evidence.fits(sender, [scaled(each, 1 / counts[sender])]) for sender, each in sums.items()]
            case = f"{place} step{'s' * (place > 1)}"
            step = evidence.step_of(rounds[0])
            yield from membership(trials, "averaging", case, step, evidence.random("averaging", place))


def total(one: ObservedVector | None, other: ObservedVector) -> ObservedVector:
    """The sum of two vectors."""
    if one is None:
        return other
    statistics = None if one.statistics is None or other.statistics is None else one.statistics + other.statistics
    return one._replace(weights=one.weights + other.weights, statistics=statistics)


def scaled(one: ObservedVector, factor: float) -> ObservedVector:
    """A vector times a number."""
    statistics = None if one.statistics is None else one.statistics * np.float32(factor)
    return one._replace(weights=one.weights * np.float32(factor), statistics=statistics)
