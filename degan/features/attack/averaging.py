"""Membership inference from the mean of a worker's vectors over time: noise that is fresh in each step averages out.

One neighbour is enough for this. The weights of several steps are averaged, from the newest step back, and the mean is
attacked as one vector. The mean has much less noise, but is an older model.
"""

from collections.abc import Iterator

import numpy as np

from degan.features.attack.evidence import Evidence, ObservedVector
from degan.features.attack.measures import membership
from degan.storage.runs.findings import AttackFinding

STEP_COUNTS = (1, 2, 5, 10, 20, 50, 100)


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Report the AUC by the number of averaged steps; the attacking neighbour is chosen at random per sender."""
    random = evidence.random("averaging")
    rounds = evidence.rounds[::-1]
    recipients: dict[int, int] = {}
    sums: dict[int, ObservedVector] = {}
    counts: dict[int, int] = {}
    for steps, round in enumerate(rounds, 1):
        for sender, vectors in evidence.seen(round).items():
            candidates = [recipient for vector in vectors for recipient in vector.recipients]
            recipient = recipients.setdefault(sender, int(random.choice(candidates)))
            for vector in vectors:
                if recipient in vector.recipients:
                    sums[sender] = total(sums.get(sender), vector)
                    counts[sender] = counts.get(sender, 0) + 1
        if steps in STEP_COUNTS:
            trials = [evidence.fits(sender, [scale_vector(each, 1 / counts[sender])]) for sender, each in sums.items()]
            case = f"{steps} step{'s' if steps > 1 else ''}"
            step = evidence.step_of(rounds[0])
            yield from membership(trials, "averaging", case, step, evidence.random("averaging", steps))


def total(one: ObservedVector | None, other: ObservedVector) -> ObservedVector:
    if one is None:
        return other
    statistics = None if one.statistics is None or other.statistics is None else one.statistics + other.statistics
    return one._replace(weights=one.weights + other.weights, statistics=statistics)


def scale_vector(one: ObservedVector, factor: float) -> ObservedVector:
    statistics = None if one.statistics is None else one.statistics * np.float32(factor)
    return one._replace(weights=one.weights * np.float32(factor), statistics=statistics)
