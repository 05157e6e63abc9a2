"""Membership inference by a small network that sees how the fit of a sample changes over the recorded steps.

The network is trained on 70% of the samples, whose membership the attacker knows, and tested on the rest. A held-out
sample that is paired with the members of several workers is on the same side of this split for all of them.

Source: the attack of Zip-DL's evaluation (Biswas et al., PoPETs 2025); after Shokri et al., S&P 2017.
"""

from collections.abc import Iterator

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

from degan.features.attack.evidence import Evidence
from degan.features.attack.measures import Trial, membership, rank_scores
from degan.storage.runs.findings import AttackFinding
from degan.training.device.random_generators import seeded
from degan.utils.device_backend import without_capture_check
from degan.utils.seeds import spawn_seed

TRAIN_FRACTION = 0.7
WINDOW = 5
WIDTH, STEPS, LR, WEIGHT_DECAY = 16, 300, 0.01, 0.01


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Attack with all recorded steps, and if there are more than five, with the first, middle and last five."""
    trials = rank_series(evidence)
    steps = len(trials[0].scores)
    middle = (steps - WINDOW) // 2
    cases = {"all steps": slice(0, steps)}
    if steps > WINDOW:
        cases |= {"first five": slice(0, WINDOW), "middle five": slice(middle, middle + WINDOW)}
        cases |= {"last five": slice(steps - WINDOW, steps)}
    ids = np.unique(np.concatenate([trial.ids for trial in trials]))
    train_ids = evidence.random("series").permutation(ids)[: round(TRAIN_FRACTION * len(ids))]
    for case, window in cases.items():
        with seeded(spawn_seed(evidence.seed, "series", case)):
            predictions = train_and_predict(
                [trial._replace(scores=trial.scores[window]) for trial in trials], train_ids
            )
        last = evidence.step_of(evidence.rounds[window.stop - 1])
        yield from membership(predictions, "series", case, last, evidence.random("series", case))


def rank_series(evidence: Evidence) -> list[Trial]:
    """For each sender, its samples' ranks at each recorded step, (steps, k); a missing step repeats the last one.

    If neighbours received different vectors, one is chosen at random for each step.
    """
    random = evidence.random("recipients")
    rows: dict[int, list[Trial]] = {}
    for index, round in enumerate(evidence.rounds):
        for trial in evidence.trials(round):
            trial = trial._replace(scores=trial.scores[None, random.integers(len(trial.scores))])
            history = rows.setdefault(trial.sender, [])
            history += [history[-1] if history else trial] * (index - len(history)) + [trial]
    count = len(evidence.rounds)
    return [
        some[0]._replace(
            scores=np.concatenate([rank_scores(each.scores) for each in (some + some[-1:] * count)[:count]])
        )
        for _, some in sorted(rows.items())
    ]


def train_and_predict(trials: list[Trial], known: np.ndarray) -> list[Trial]:
    """Train the attack network; returns the samples not in `known`, with its logits (1, k) as their scores.

    Args:
        known: ids of the samples on which the network is trained.
    """
    series = [torch.from_numpy(trial.scores.T - 0.5).float() for trial in trials]
    is_train = [np.isin(trial.ids, known) for trial in trials]
    inputs = torch.cat([each[torch.from_numpy(mask)] for each, mask in zip(series, is_train, strict=True)])
    targets = torch.cat([torch.from_numpy(t.is_member[mask]) for t, mask in zip(trials, is_train, strict=True)]).float()
    network = nn.Sequential(nn.Linear(inputs.shape[1], WIDTH), nn.ReLU(), nn.Linear(WIDTH, 1))
    optimiser = without_capture_check(torch.optim.AdamW(network.parameters(), lr=LR, weight_decay=WEIGHT_DECAY))
    for _ in range(STEPS):
        optimiser.zero_grad()
        F.binary_cross_entropy_with_logits(network(inputs)[:, 0], targets).backward()
        optimiser.step()
    with torch.no_grad():
        logits = [network(each).T.numpy() for each in series]
    return [
        Trial(trial.sender, scores[:, ~mask], *(values[~mask] for values in trial[2:]))
        for trial, scores, mask in zip(trials, logits, is_train, strict=True)
    ]
