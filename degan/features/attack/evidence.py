"""The evidence of an attacker: recorded vectors, and samples of which some were trained on.

The members of a worker are samples of its shard. Each member is paired with a held-out sample of the same class from
the test set: otherwise an attacker would detect the classes of a shard, and not its samples. If the data
identifies subjects, both also belong to the same subject.
"""

import hashlib
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

import degan.settings
from degan.data.base import Batch, Source, stars
from degan.data.sharding import split
from degan.datasets import load, prepare
from degan.errors import UsageError
from degan.features.attack.measures import Trial
from degan.models.evaluating import evaluating
from degan.settings import Experiment
from degan.settings.loading import FILE
from degan.settings.schema.base import kind_of
from degan.settings.schema.modes.gossip import Gossip
from degan.storage.runs.folder import DATA, worker_folders
from degan.storage.runs.lines import read_object
from degan.storage.runs.recordings import recordings
from degan.training import build
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.tasks.task import has_classes, loss_of, on_device
from degan.utils.seeds import spawn_seed

# Per worker; each member is paired with one held-out sample.
MAX_MEMBERS = 1000
_BATCH = 250
# Why no attack applies, by the kind of `data.split` or of `mode.share`.
UNSUPPORTED = {
    "own": "each shard is on its host alone",
    "wavelet": "the recordings have wavelet coefficients, not weights",
}


class ObservedVector(NamedTuple):
    """A vector that a worker sent: its weights and running statistics, and the neighbours that received this one."""

    weights: np.ndarray
    statistics: np.ndarray | None
    recipients: tuple[int, ...]


class SampleSubset(NamedTuple):
    """A subset of the training or test set, by int64 (k,) indices."""

    part: Source
    indices: np.ndarray


class Evidence:
    """The recordings of a run, with its data.

    Args:
        overrides: settings of this machine, as `data.root=...`.
        seed: the seed for all random choices of the attacks.

    Attributes:
        train, test: the training and test sets; `test` was held out.
        shards: for each worker the indices of its samples in `train`.

    Raises:
        UsageError: the run has no recordings, its data is not here, or its members cannot be identified.
    """

    def __init__(self, run: Path, overrides: Sequence[str] = (), seed: int = 0):
        if not (run / FILE).is_file():
            raise UsageError(f"{run} is not a run folder (it has no {FILE})")
        self.settings = degan.settings.load(run / FILE, overrides, is_start=False)
        self.seed = seed
        self._files = {round: list(group) for round, group in itertools.groupby(recordings(run), lambda one: one.round)}
        if not self._files:
            raise UsageError(f"{run} has no recordings; train it with --set mode.record.every=100 (mode gossip)")
        mode = self.settings.mode
        self._steps = {round: files[0].step(self.settings) for round, files in self._files.items()}
        for block in [self.settings.data.split, *([mode.share] if isinstance(mode, Gossip) else [])]:
            if reason := UNSUPPORTED.get(kind_of(block)):
                raise UsageError(f"{run} cannot be attacked, because of {kind_of(block)}: {reason}")
        _check_data(run, self.settings)
        self.train, self.test = (load(self.settings.data, self.settings.image_size, part) for part in ("train", "test"))
        _check_subjects(self.train, self.test)
        workers_and_seed = self.settings.workers, self.settings.seed
        self.shards = split(self.settings.data.split, self.train.labels, *workers_and_seed, self.train.people)
        self._learner = self.new_learner()
        self._trials: dict[int, list[Trial]] = {}

    def new_learner(self) -> GradientLearner:
        """A learner of the run, with its initial weights."""
        return build.of_source(self.settings, self.train, 0, torch.device("cpu"))

    def random(self, *purpose: str | int) -> np.random.Generator:
        return np.random.default_rng(spawn_seed(self.seed, "attack", *purpose))

    # --- vectors ------------------------------------------------------------------------------

    def step_of(self, round: int) -> int:
        return self._steps[round]

    @property
    def rounds(self) -> list[int]:
        """The first recorded round of each step, ascending; its vectors are not yet averaged in that step."""
        return [next(rounds) for _, rounds in itertools.groupby(sorted(self._files), self.step_of)]

    @property
    def newest(self) -> dict[str, int]:
        """The recorded rounds of the newest step, by the name of their case."""
        last = [round for round in sorted(self._files) if self.step_of(round) == self.step_of(max(self._files))]
        return {"": last[0]} if len(last) == 1 else {"first round": last[0], "last round": last[-1]}

    def seen(self, round: int) -> dict[int, list[ObservedVector]]:
        """The distinct vectors of a round, by sender.

        Raises:
            UsageError: a file is damaged, or has vectors of another size.
        """
        by_sender: dict[int, dict[bytes, ObservedVector]] = {}
        for recording in self._files[round]:
            for sender, (weights, statistics) in recording.read().items():
                if weights.size != self._learner.size:
                    raise UsageError(
                        f"{recording.path} has {weights.size:,} values of worker {sender}, and the network has "
                        f"{self._learner.size:,}; the attacks need whole weights"
                    )
                by_digest = by_sender.setdefault(sender, {})
                digest = hashlib.blake2b(weights.tobytes()).digest()
                one = by_digest.get(digest, ObservedVector(weights, statistics, ()))
                by_digest[digest] = one._replace(recipients=(*one.recipients, recording.recipient))
        return {sender: list(group.values()) for sender, group in sorted(by_sender.items())}

    # --- samples ------------------------------------------------------------------------------

    def samples(self, worker: int) -> tuple[SampleSubset, SampleSubset]:
        """A worker's members and as many held-out samples, matched by class and subject; the same for each attack.

        Raises:
            UsageError: no held-out sample matches a member.
        """
        random = self.random("samples", worker)
        train_strata = strata_of(self.train)
        test_strata = strata_of(self.test)
        shard = random.permutation(self.shards[worker])[:MAX_MEMBERS]
        members, held_out = [], []
        for stratum in np.unique(train_strata[shard]):
            candidates = shard[train_strata[shard] == stratum]
            matches = random.permutation(np.flatnonzero(test_strata == stratum))[: len(candidates)]
            members.append(candidates[: len(matches)])
            held_out.append(matches)
        if not any(map(len, members)):
            raise UsageError(
                f"no held-out sample matches one of worker {worker}: the test set is too small to attack it"
            )
        return SampleSubset(self.train, np.concatenate(members)), SampleSubset(self.test, np.concatenate(held_out))

    def trial(self, sender: int, scores: np.ndarray) -> Trial:
        """The trial of a worker, with the scores (vectors, k) of its `samples`."""
        (_, members), (_, held_out) = self.samples(sender)
        return Trial(
            sender,
            scores,
            np.arange(len(members) + len(held_out)) < len(members),
            np.concatenate([self.train.labels[members], self.test.labels[held_out]]),
            np.concatenate([members, -1 - held_out]),
        )

    def fits(self, sender: int, vectors: Sequence[ObservedVector]) -> Trial:
        """Score how well a worker's vectors fit its members and their paired held-out samples."""
        samples = self.samples(sender)
        return self.trial(sender, np.stack([fit_scores(self.loaded(one), samples) for one in vectors]))

    def trials(self, round: int) -> list[Trial]:
        """The fits of all vectors of a round, by sender."""
        if round not in self._trials:
            self._trials[round] = [self.fits(sender, vectors) for sender, vectors in self.seen(round).items()]
        return self._trials[round]

    def loaded(self, seen: ObservedVector) -> GradientLearner:
        """Load a vector into the shared learner, and return the learner; the next call overwrites its weights."""
        self._learner.load_parameters((0, self._learner.size), seen.weights)
        if seen.statistics is not None:
            self._learner.load_statistics(seen.statistics)
        return self._learner


def strata_of(part: Source) -> np.ndarray:
    """A number for each pair of class and subject, int64 (n,): a member and its held-out sample have the same one."""
    return part.labels if part.people is None else part.people * len(part.classes) + part.labels


@torch.no_grad()
def fit_scores(learner: GradientLearner, samples: Sequence[SampleSubset]) -> np.ndarray:
    """How well a learner fits samples, float32 (k,); not finite if the learner has diverged.

    For a classifier this is log(p / (1 - p)), with the probability p of the true class. It orders the samples as their
    loss -log(p) does, and still separates them if p is 1 in float32. For a recommender it is the negative squared error
    in stars, for a custom model its negative loss, and for a GAN the discriminator's logit.

    Source: Yeom et al., CSF 2018 (the loss); Carlini et al., S&P 2022 (its scale); Hayes et al., "LOGAN", PoPETs 2019.
    """
    fits = []
    is_gan = learner.settings.model is not None
    if learner.custom.loss and not has_classes(learner.settings, learner.sample_shape):
        return learner.measure(lambda network: _negative_losses(learner, network, samples))
    with evaluating(learner.modules["discriminator" if is_gan else "classifier"]) as network:
        for part, indices in samples:
            for start in range(0, len(indices), _BATCH):
                batch = part.batch(indices[start : start + _BATCH])
                outputs = network(batch.samples)
                if is_gan:
                    fits.append(outputs.flatten())
                elif learner.settings.data.name == "movielens":
                    fits.append(-((outputs - stars(batch.labels)) ** 2))
                else:
                    fits.append(log_odds(outputs, batch))
    return torch.cat(fits).numpy()


def _negative_losses(learner: GradientLearner, network: Any, samples: Sequence[SampleSubset]) -> np.ndarray:
    assert learner.custom.loss is not None, "the caller has seen one"
    loss = loss_of(learner.settings, learner.custom.loss)
    is_raw = not learner.sample_shape
    batches = (part.batch([index]) for part, indices in samples for index in indices)
    return np.array([-float(loss(network, on_device(one, is_raw, learner.device))) for one in batches], np.float32)


def log_odds(logits: torch.Tensor, batch: Batch) -> torch.Tensor:
    """log(p / (1 - p)) of the true class, float32 (k,), for logits (k, classes)."""
    targets = batch.labels[:, None]
    others = logits.scatter(1, targets, -torch.inf)
    return (logits.gather(1, targets)[:, 0] - others.logsumexp(dim=1)).float()


def _check_data(run: Path, settings: Experiment) -> None:
    """Refuse data that differs from the run's training data. Raises UsageError."""
    digest = prepare(settings.data).digest
    trained = {stored for home in worker_folders(run).values() if (stored := read_object(home / DATA).get("digest"))}
    if trained and digest not in trained:
        raise UsageError(
            f"the run was trained on other data (digest {min(trained)}) than the one here (digest {digest}); "
            "give the same data (--set data.root=...)"
        )


def _check_subjects(train: Source, test: Source) -> None:
    """Refuse held-out samples of other subjects: an attack would detect subjects, not samples. Raises UsageError."""
    if train.people is None:
        return
    if test.people is None or not np.array_equal(np.unique(train.people), np.unique(test.people)):
        raise UsageError(
            "the held-out samples are from other users than the training samples, so an attack would detect users, not "
            "members; use data in which each user's samples are divided (LEAF's preprocess.sh -t sample)"
        )
