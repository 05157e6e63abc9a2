"""Replaces the near-copies among a generator's samples; `degan.metrics.copies` finds them."""

import itertools
from collections.abc import Iterable, Iterator, Sequence

import torch

from degan.data.base import Batch
from degan.data.names import few
from degan.errors import UsageError
from degan.metrics.copies import CopyCount
from degan.storage.artifacts.samples import Generated
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.inputs import Inputs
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
            assert isinstance(batch, Generated), "the batches are the sampler's"
            samples = batch.samples.clone()
            inputs = {name: values.clone() for name, values in batch.inputs.items()}
            for index in self._count.flag(batch).nonzero().flatten().tolist():
                samples[index], row = self._replacement(int(batch.labels[index]))
                # It keeps the id, so that the other samples of this batch can be drawn again as they were.
                for name in row.keys() - {"batch_ids"}:
                    inputs[name][index] = row[name]
            yield Generated(samples, inputs)

    def given_up_note(self, names: Sequence[str]) -> str:
        given_up = few([names[label] for label in self.given_up])
        return f"nearly all samples of {given_up} are near-copies; other classes fill in"

    def _replacement(self, label: int) -> tuple[torch.Tensor, Inputs]:
        while (sample := next(self._sample_streams[label], None)) is None:
            if len(self.given_up) == len(self._sample_streams):
                flagged, checked = self._count.flagged.total(), self._count.checked.total()
                raise UsageError(
                    f"{flagged:,} of {checked:,} samples are near-copies of training images, so nothing "
                    "is written; train with more images or regularisation.augment, or use an earlier checkpoint"
                )
            label = next(self._label_cycle)
        return sample

    def _new_samples(self, label: int) -> Iterator[tuple[torch.Tensor, Inputs]]:
        """Yield samples of a class that pass the check, with their inputs, until the class is given up."""
        tried = passed = 0
        while tried < MIN_TRIES or passed >= MIN_PASS_RATE * tried:
            seed = spawn_seed(self._seed, "replacements", label, tried)
            batches = list(self._sampler.batches(_REPLACEMENT_BATCH_SIZE, seed, [label]))
            samples = torch.cat([batch.samples for batch in batches])
            inputs = {name: torch.cat([batch.inputs[name] for batch in batches]) for name in batches[0].inputs}
            # Shuffle, because a mixture's samples are ordered by member.
            for index in torch.randperm(_REPLACEMENT_BATCH_SIZE, generator=torch.Generator().manual_seed(seed)):
                tried += 1
                if not self._count.flag(Batch(samples[index][None], torch.tensor([label]))):
                    passed += 1
                    yield samples[index], {name: values[index] for name, values in inputs.items()}
        self.given_up.append(label)
