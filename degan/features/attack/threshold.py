"""Membership inference by a threshold: the samples that a vector fits best are those that its sender was trained on.

For a GAN the discriminator's logit takes the place of the loss (LOGAN). The control swaps the membership labels of half
of the members and half of the held-out samples: its AUC must be 0.5, or the attack has found something other than
membership.

Source: Yeom et al., "Privacy Risk in Machine Learning", CSF 2018; Hayes et al., "LOGAN", PoPETs 2019.
"""

from collections.abc import Iterator

from degan.features.attack.evidence import Evidence
from degan.features.attack.measures import auc, filter_by_label, membership, swap_membership
from degan.storage.runs.findings import CONTROL, PRIMARY_ATTACK, AttackFinding


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Report pooled, per-sender and per-class results for the last step's first and last round; then the control."""
    for case, round in evidence.newest.items():
        step = evidence.step_of(round)
        random = evidence.random(PRIMARY_ATTACK, round)
        trials = evidence.trials(round)
        yield from membership(trials, PRIMARY_ATTACK, case, step, random)
        for trial in trials:
            yield from membership([trial], PRIMARY_ATTACK, case, step, random, trial.sender)
        for label, name in enumerate(evidence.train.classes):
            class_trials = [filter_by_label(trial, label) for trial in trials if (trial.labels == label).any()]
            if class_trials:
                yield AttackFinding(PRIMARY_ATTACK, case, "auc", auc(class_trials), 0.5, step=step, label=name)
    round = evidence.rounds[-1]
    random = evidence.random(CONTROL)
    trials = [swap_membership(trial, random) for trial in evidence.trials(round)]
    yield from membership(trials, PRIMARY_ATTACK, CONTROL, evidence.step_of(round), random)
