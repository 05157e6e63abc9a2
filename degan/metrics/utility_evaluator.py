"""The utility of a conditional generator for one worker: `degan.metrics.utility` on its samples and its real data."""

import contextlib
import dataclasses
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from degan.data.base import Batch, Source, batch_size_for
from degan.data.data_set import Reader, load_part
from degan.data.shard import Shard
from degan.metrics import measures, utility
from degan.metrics.feature_classifier import reduce
from degan.metrics.metric import Metric
from degan.metrics.rows import Cases
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import metrics as table
from degan.training.device.random_generators import CPU, seeded
from degan.utils.seeds import libraries_seeded, spawn_seed

# The number of samples per class, and the bounds on the total over all classes.
SAMPLES_PER_CLASS, MIN_SAMPLES, MAX_SAMPLES = 150, 1200, 6000
# The maximum number of samples that the classifier sees in training.
_MAX_TRAINED_SAMPLES = utility.STEPS * utility.BATCH_SIZE
_BATCH_SIZE = 250


class Conditional(NamedTuple):
    """A conditional generator.

    Attributes:
        classes: the labels that it can generate.
        draw: maps `(count, random generator, label)` to that many samples of the class.
    """

    classes: Sequence[int]
    draw: Callable[[int, torch.Generator, int], torch.Tensor]

    @classmethod
    def of(
        cls, generate: Callable[[torch.Tensor, torch.Tensor], torch.Tensor], latent: int, classes: Sequence[int]
    ) -> Conditional:
        """Wrap a function of latents `(n, latent)` and labels `(n,)`."""

        def draw(count: int, random: torch.Generator, label: int) -> torch.Tensor:
            return generate(torch.randn(count, latent, generator=random), torch.full((count,), label))

        return cls(classes, draw)


class UtilityEvaluator:
    """Trains the small classifier, and tests it on the whole test set. Results on a shard are computed once.

    Args:
        digest: the digest of the dataset as it was read for training; "" if it is unknown.
    """

    def __init__(
        self,
        read: Reader,
        settings: Experiment,
        digest: str = "",
        valid: Source | None = None,
        device: torch.device = CPU,
    ):
        self._reader, self._device = read, device
        self._settings, self._digest, self._valid = settings, digest, valid
        self._alone: weakref.WeakKeyDictionary[Shard, dict[int, nn.Module]] = weakref.WeakKeyDictionary()

    @cached_property
    def test(self) -> Source:
        """The test set. Raises DataError if it cannot be read, or the data has changed."""
        data = self._settings.data
        with _isolated_rng():
            test = load_part(self._reader, data, self._settings.image_size, "train" if data.is_external else "test")
        test.check_unchanged(self._digest)
        return test

    def measure(self, generator: Conditional, shard: Shard | None, seed: int = 0) -> list[Metric]:
        """Compute the utility metrics; NaN if a sample is not finite.

        Args:
            shard: the worker's real data, for a baseline classifier; None if the generator belongs to no worker.
            seed: the seed for the latents.
        """
        samples = self._draw(generator, self._samples_per_class(generator), seed)
        network = None if samples is None else self._trained(samples, 0)
        overall, by_class = self._accuracies(table.UTILITY.key, network, 0 if samples is None else len(samples.labels))
        if self._valid is not None:
            valid = math.nan if network is None else float(self.is_right(network, self._valid).mean())
            overall = dataclasses.replace(overall, valid=valid)
        real_metrics = (
            []
            if shard is None
            else self._accuracies(table.ON_REAL_DATA.key, self.alone(shard, 0), min(len(shard), _MAX_TRAINED_SAMPLES))
        )
        return [overall, by_class, *real_metrics]

    def alone(self, shard: Shard, seed: int) -> nn.Module:
        """Return the classifier trained on the shard alone."""
        by_seed = self._alone.setdefault(shard, {})
        if seed not in by_seed:
            by_seed[seed] = self._trained(self._read(shard), seed)
        return by_seed[seed]

    def together(self, shard: Shard, generator: Conditional, seed: int) -> nn.Module | None:
        """Return the classifier trained on the shard plus generated samples; None if a sample is not finite."""
        real = self._read(shard)
        # A large shard must not outweigh the classes that only the samples have.
        real_per_class = min(
            len(real.labels) // len(real.labels.unique()), _MAX_TRAINED_SAMPLES // len(generator.classes)
        )
        generated = self._draw(generator, max(self._samples_per_class(generator), real_per_class), seed)
        if generated is None:
            return None
        samples = torch.cat([real.samples.to(generated.samples.device), generated.samples])
        both = Batch(samples, torch.cat([real.labels, generated.labels]))
        return self._trained(both, seed)

    def is_right(self, network: nn.Module, part: Source) -> np.ndarray:
        """Return which samples of a split a classifier gets right, bool `(n,)`."""
        predicted = [utility.predict(network, batch) for batch in self._chunks(part.take, np.arange(len(part)))]
        return np.asarray(np.concatenate(predicted) == part.labels)

    def _trained(self, data: Batch, seed: int) -> nn.Module:
        return utility.train(data.samples, data.labels, len(self.test.classes), seed, self._device)

    def _accuracies(self, name: str, network: nn.Module | None, trained_on: int) -> list[Metric]:
        from degan.metrics import intervals  # It loads SciPy.

        test = self.test
        classes = len(self.test.classes)
        is_right = np.full(len(test), math.nan) if network is None else self.is_right(network, test)
        cases = Cases(test, np.arange(len(test)))
        counts = cases.counts
        bounds = intervals.mean_interval(is_right.astype(np.float64), cases.patients)
        basis = {"trained_on": trained_on} | ({} if bounds is None else {"low": bounds[0], "high": bounds[1]})
        class_details = {"classes": list(test.classes), "counts": np.bincount(test.labels, minlength=classes).tolist()}
        by_class = measures.mean_by_class(is_right, test.labels, classes)
        return [
            Metric(name, float(is_right.mean()), 0.0, details=counts | basis),
            Metric(name + table.BY_CLASS, by_class, 0.0, details=counts | class_details),
        ]

    @staticmethod
    def _samples_per_class(generator: Conditional) -> int:
        classes = len(generator.classes)
        return math.ceil(min(max(SAMPLES_PER_CLASS * classes, MIN_SAMPLES), MAX_SAMPLES) / classes)

    def _draw(self, generator: Conditional, per_class: int, seed: int) -> Batch | None:
        random = torch.Generator().manual_seed(spawn_seed(seed, "utility"))
        size = batch_size_for(_BATCH_SIZE, self.test.sample_shape)
        with torch.no_grad(), _isolated_rng():
            pieces = [
                reduce(generator.draw(min(size, per_class - start), random, label))
                for label in generator.classes
                for start in range(0, per_class, size)
            ]
        samples = torch.cat(pieces)
        if not samples.isfinite().all():
            return None
        return Batch(samples, torch.tensor(list(generator.classes)).repeat_interleave(per_class))

    def _read(self, shard: Shard) -> Batch:
        chosen = np.sort(np.random.default_rng(0).permutation(len(shard))[:_MAX_TRAINED_SAMPLES])
        pieces = self._chunks(lambda numbers: shard.take(numbers).samples, chosen)
        return Batch(torch.cat(list(pieces)), torch.from_numpy(shard.labels[chosen]))

    def _chunks(self, take: Callable[[np.ndarray], torch.Tensor], indices: np.ndarray) -> Iterator[torch.Tensor]:
        """Yield downsampled real samples, a few at a time."""
        size = batch_size_for(_BATCH_SIZE, self.test.sample_shape)
        for start in range(0, len(indices), size):
            with _isolated_rng(start):
                samples = take(indices[start : start + size])
            yield reduce(samples)


@contextlib.contextmanager
def _isolated_rng(seed: int = 0) -> Iterator[None]:
    """Seed the global generators, which custom datasets and networks may use, and restore them afterwards."""
    with seeded(seed), libraries_seeded(seed):
        yield
