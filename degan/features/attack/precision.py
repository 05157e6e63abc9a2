"""Precision: among the k samples that a vector fits best, the fraction that its sender was trained on.

An attacker who wants a few certain members needs no ROC curve. Half of the samples are members, so that chance is 0.5.
"""

from collections.abc import Iterator

import numpy as np

from degan.features.attack.evidence import Evidence
from degan.features.attack.measures import precision, rank_scores
from degan.storage.runs.findings import AttackFinding

TOP_KS = (1, 5, 10, 100, 250, 500)


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """The mean precision over all vectors, for each k up to the number of their members."""
    for case, round in evidence.newest.items():
        for k in TOP_KS:
            precisions = [
                precision(row, trial.is_member, k)
                for trial in evidence.trials(round)
                if trial.is_member.sum() >= k
                for row in rank_scores(trial.scores)
            ]
            if precisions:
                value = float(np.mean(precisions))
                yield AttackFinding("precision", case, f"top_{k}", value, 0.5, step=evidence.step_of(round))
