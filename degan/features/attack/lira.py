"""Membership inference with shadow models: how much better a vector fits a sample than networks that never saw it.

A sample that every network fits well is no sign of membership. The shadow models have the run's network and are
trained on halves of the held-out data. The score of a sample is its fit minus the mean fit of the shadow models
without it. Members and held-out samples use the same number of shadow models.

Source: Carlini et al., "Membership Inference Attacks From First Principles", S&P 2022: the offline attack with one
variance for all samples, as the paper advises for few shadow models.
"""

from collections.abc import Iterator

import numpy as np

from degan.data.shard import Shard
from degan.features.attack.evidence import Evidence, fit_scores
from degan.features.attack.measures import membership
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.findings import AttackFinding
from degan.training.learner.gradient_learner import GradientLearner

SHADOW_MODELS, EPOCHS = 8, 30


def refusal(settings: Experiment) -> str:
    """Why this attack does not apply to a run; "" if it does."""
    return "" if settings.classifier is not None else "shadow models are for classifiers; copying is for GANs"


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Attack the vectors of all senders, and report pooled results."""
    held_out = np.arange(len(evidence.test))
    # By shadow model and sample; an id below zero counts from the end. Each sample is unknown to half of the models.
    order = evidence.random("lira").random((SHADOW_MODELS, len(evidence.train) + len(evidence.test))).argsort(axis=0)
    is_unknown = order < SHADOW_MODELS // 2
    shadows = [
        train_shadow_model(evidence, held_out[~row[-1 - held_out]], number) for number, row in enumerate(is_unknown)
    ]
    for case, round in evidence.newest.items():
        trials = []
        for trial in evidence.trials(round):
            samples = evidence.samples(trial.sender)
            fits = np.stack([fit_scores(one, samples) for one in shadows])
            trials.append(trial._replace(scores=trial.scores - fits.mean(axis=0, where=is_unknown[:, trial.ids])))
        yield from membership(trials, "lira", case, evidence.step_of(round), evidence.random("lira", round))


def train_shadow_model(evidence: Evidence, held_out: np.ndarray, number: int) -> GradientLearner:
    """Train a shadow model with the run's architecture on some of the held-out samples."""
    learner = evidence.new_learner()
    size = min(evidence.settings.data.batch_size, len(held_out))
    shard = Shard(evidence.test, held_out, evidence.seed, number, size)
    learner.adapt_to(shard)
    (section,) = learner.sections("simultaneous")
    for _ in range(EPOCHS * shard.batches_per_epoch):
        learner.apply(section, learner.gradients(section, shard.next_batch())[0])
    return learner
