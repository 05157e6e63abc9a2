"""The real images on this machine that a generator's samples are checked against."""

from dataclasses import dataclass, replace

import msgspec
import numpy as np
import torch

from degan.data.base import Batch
from degan.data.sharding import split
from degan.datasets import load, prepare
from degan.errors import UsageError
from degan.metrics.copies import read_small
from degan.metrics.rows import Cases
from degan.settings.schema.data import Data
from degan.trained.synthetic.drawing import StoredGenerator

_MAX_HELD_OUT = 5000


@dataclass(frozen=True)
class RealImages:
    """Images with their labels, each averaged down to at most 32 pixels and in random order.

    Attributes:
        training: every image on this machine that the generator was trained on.
        held_out: images that no worker has trained on.
        other_sites: how many other sites may have trained it with images that only they have.
        is_verified: whether the run records a digest, which shows that this is its data.
        patients: the patient IDs of the training and the held-out images; None if each image is its own patient.
    """

    training: Batch
    held_out: Batch
    other_sites: int
    is_verified: bool
    patients: tuple[np.ndarray, np.ndarray] | None = None

    def as_all_trained(self) -> RealImages:
        """A copy in which the held-out images follow the training images."""
        if not len(self.held_out.labels):
            return self
        patients = self.patients
        if patients is not None:
            patients = np.concatenate([patients[0], patients[0].max() + 1 + patients[1]]), patients[1]
        training = Batch(*map(torch.cat, zip(self.training, self.held_out, strict=True)))
        return replace(self, training=training, patients=patients)

    @classmethod
    def load(cls, sampler: StoredGenerator, data: Data) -> RealImages:
        """Read the data, without downloading.

        With `split: {kind: own}` the training images are this site's. Any other split divides one dataset, which is
        here in full, so the shards of all workers count; in the local mode only the shard of the generator's worker
        counts.

        Args:
            data: the run's settings, perhaps with another root.

        Raises:
            UsageError: the data is not here, or is not the run's.
        """
        settings, data = sampler.settings, msgspec.structs.replace(data, download=False)
        summary = prepare(data)
        train, test = load(data, settings.image_size, "train"), load(data, settings.image_size, "test")
        has_other_classes = len(sampler.classes) not in (0, len(train.classes))
        has_other_digest = sampler.data_digest not in (None, summary.digest)
        if has_other_digest or has_other_classes or train.sample_shape != sampler.sample_shape:
            raise UsageError(f"the generator {sampler.origin} was trained on other data than {summary.summary()}")

        shards = split(settings.data.split, train.labels, settings.workers, settings.seed, train.people)
        is_alone = settings.mode.traits.trains_alone
        if is_alone and sampler.worker is not None:
            shards = [shards[sampler.worker]]

        random = np.random.default_rng(settings.seed)
        trained = random.permutation(np.unique(np.concatenate(shards)))
        held_out = random.permutation(len(test))[:_MAX_HELD_OUT]
        return cls(
            training=read_small(train, trained),
            held_out=read_small(test, held_out),
            other_sites=0 if is_alone or settings.splits_one_dataset else settings.max_workers - 1,
            is_verified=sampler.data_digest is not None,
            patients=(Cases(train, trained).patients, Cases(test, held_out).patients),
        )
