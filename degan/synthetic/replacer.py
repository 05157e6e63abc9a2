"""Replaces the near-copies among a generator's samples; `degan.metrics.copies` finds them."""

import itertools
from collections.abc import Iterable, Iterator, Sequence

import torch

from degan.data.base import Batch
from degan.errors import UsageError
from degan.metrics.copies import CopyCount
from degan.synthetic.drawing import StoredGenerator
from degan.utils.seeds import spawn_seed

# A class is given up if less than this fraction of its replacements passes, after at least this many tries.
MIN_PASS_RATE, MIN_TRIES = 0.01, 512
_REPLACEMENT_BATCH_SIZE = 64


class Replacer:
    """Replaces each near-copy with a new sample of the same class; all other samples are unchanged.

    If a class yields only copies, the other classes supply its replacements round-robin.

    Args:
        labels: the classes that may be drawn.
        seed: the seed of the samples, from which the replacements' seeds are derived.

    Attributes:
        given_up: the classes that yield only copies.
    """

    def __init__(self, count: CopyCount, sampler: StoredGenerator, labels: Sequence[int], seed: int) -> None:
        self._count, self._sampler, self._seed = count, sampler, seed
        self._sample_streams = {label: self._new_samples(label) for label in labels}
        self._label_cycle = itertools.cycle(labels)
        self.given_up: list[int] = []

    def replace_copies(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the batches with near-copies replaced. Raises UsageError if every class yields only copies."""
        for batch in batches:
            samples, labels = batch.samples.clone(), batch.labels.clone()
            for index in self._count.flag(batch).nonzero().flatten().tolist():
                samples[index], labels[index] = self._replacement(int(labels[index]))
            yield Batch(samples, labels)

    def _replacement(self, label: int) -> tuple[torch.Tensor, int]:
        while (sample := next(self._sample_streams[label], None)) is None:
            if len(self.given_up) == len(self._sample_streams):
                flagged, checked = self._count.flagged.total(), self._count.checked.total()
                raise UsageError(
                    f"{flagged:,} of {checked:,} samples are near-copies of training images, so nothing "
                    "is written; train with more images or regularisation.augment, or use an earlier checkpoint"
                )
            label = next(self._label_cycle)
        return sample, label

    def _new_samples(self, label: int) -> Iterator[torch.Tensor]:
        """Yield samples of a class that pass the check, until the class is given up."""
        tried = passed = 0
        while tried < MIN_TRIES or passed >= MIN_PASS_RATE * tried:
            seed = spawn_seed(self._seed, "replacements", label, tried)
            samples = torch.cat(
                [batch.samples for batch in self._sampler.batches(_REPLACEMENT_BATCH_SIZE, seed, [label])]
            )
            # Shuffle, because a mixture's samples are ordered by member.
            for index in torch.randperm(_REPLACEMENT_BATCH_SIZE, generator=torch.Generator().manual_seed(seed)):
                tried += 1
                if not self._count.flag(Batch(samples[index][None], torch.tensor([label]))):
                    passed += 1
                    yield samples[index]
        self.given_up.append(label)
