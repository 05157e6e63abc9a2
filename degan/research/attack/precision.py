"""Precision: among the k samples that a vector fits best, the fraction that its sender was trained on.

An attacker who wants a few certain members needs no ROC curve. Half of the samples are members, so that chance is 0.5.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from degan.research.attack.evidence import Evidence
from degan.research.attack.measures import precision, ranked
from degan.storage.runs.attacks import AttackFinding

TOPS = (1, 5, 10, 100, 250, 500)


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """The mean precision over all vectors, for each k up to the number of their members."""
    for case, round in evidence.newest.items():
        for top in TOPS:
            precisions = [
                precision(row, trial.is_member, top)
                for trial in evidence.trials(round)
                if trial.is_member.sum() >= top
                for row in ranked(trial.scores)
            ]
            if precisions:
                value = float(np.mean(precisions))
                yield AttackFinding("precision", case, f"top_{top}", value, 0.5, step=evidence.step_of(round))
