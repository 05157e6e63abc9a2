"""One worker's infinite stream of batches: every epoch's order is a pure function of (seed, worker, epoch).

The position is therefore two integers, and a resumed worker continues with exactly the batch that the
stopped worker would have taken next.
"""

import itertools
from collections.abc import Iterator
from typing import Protocol

import numpy as np
import torch

from degan.data.base import Batch, Source
from degan.errors import DataError

_RNG_STREAM = 0x5A4D  # keeps this stream of random numbers apart from others drawn from the same seed
_FLIP_STREAM = 0xF119


class BatchReader(Protocol):
    """Loads the batches of a shard, possibly with prefetching; see `degan.training.loading.loader.Loader`.

    Attributes:
        wait_s: the total time that training has waited for batches.
    """

    wait_s: float

    def batch(self, shard: Shard, number: int, indices: np.ndarray) -> Batch:
        """Return batch `number`, counted from 0 across epochs, which has the source's samples at `indices`."""

    def close(self) -> None:
        """Stop the prefetching processes, and drop what is cached. Requesting another batch restarts them."""


class Shard:
    """An infinite iterator over a worker's samples; an epoch's last incomplete batch is dropped.

    A shard that is smaller than a batch repeats its samples, so every batch has the same shape, and BatchNorm never
    sees a single sample.

    Args:
        indices: integers `(k,)`, the samples of `source` that this worker holds.
        seed: the experiment's seed, >= 0.
        worker: this worker's number, >= 0.
        flips: whether `next_batch` mirrors a random half of its images, as `data.flip` says.

    Attributes:
        reader: loads the batches for `next_batch`; None to read from the source directly.

    Raises:
        DataError: the shard is empty, or has no images to flip.
    """

    def __init__(
        self, source: Source, indices: np.ndarray, seed: int, worker: int, batch_size: int, flips: bool = False
    ) -> None:
        if not len(indices):
            raise DataError(f"worker {worker} holds no samples; use fewer workers, or another data.split")
        if flips and not source.is_image:
            raise DataError("data.flip: needs images, but the data has none; remove it")
        self.source = source
        self.flips = flips
        self._indices = np.array(indices, dtype=np.int64)
        self._seed = seed
        self._worker = worker
        self._batch_size = batch_size
        self._epoch, self._batch = 0, 0
        self._order, self.batches_per_epoch = self._permutation(0), max(1, len(self._indices) // batch_size)
        self.reader: BatchReader | None = None

    def __len__(self) -> int:
        """How many samples this worker holds."""
        return len(self._indices)

    @property
    def indices(self) -> np.ndarray:
        """The indices of this worker's samples in `source`, int64 `(len(self),)`, in the order of `take`."""
        return self._indices.copy()

    @property
    def labels(self) -> np.ndarray:
        """The labels of this worker's samples, int64 `(len(self),)`, in the order of `take`."""
        return np.asarray(self.source.labels[self._indices])

    @property
    def groups(self) -> np.ndarray:
        """Each sample's group, in the order of `labels`: equal only for the samples of one patient or volume."""
        return self._indices if self.source.groups is None else np.asarray(self.source.groups[self._indices])

    @property
    def drawn(self) -> int:
        """The total number of samples drawn, across all epochs."""
        return (self._epoch * self.batches_per_epoch + self._batch) * self._batch_size

    @property
    def wait_s(self) -> float:
        """The total time that `next_batch` has waited for its reader."""
        return 0.0 if self.reader is None else self.reader.wait_s

    def close(self) -> None:
        """Stop the reader's processes."""
        if self.reader is not None:
            self.reader.close()

    def next_batch(self) -> Batch:
        """Return the next samples, float32 `(batch, *sample_shape)` in [-1, 1], and their labels, int64 `(batch,)`."""
        if self._batch == self.batches_per_epoch:
            self._epoch, self._batch = self._epoch + 1, 0
            self._order = self._permutation(self._epoch)
        start = self._batch * self._batch_size
        indices = self._order[start : start + self._batch_size]
        number = self._epoch * self.batches_per_epoch + self._batch
        batch = self.source.batch(indices) if self.reader is None else self.reader.batch(self, number, indices)
        self._batch += 1
        return self._flipped(batch, number) if self.flips else batch

    def _flipped(self, batch: Batch, number: int) -> Batch:
        """The choice follows from the batch's number, so a checkpoint needs no state for it."""
        random = np.random.default_rng([self._seed, self._worker, number, _FLIP_STREAM])
        pairs = zip(batch.samples, random.random(len(batch.samples)) < 0.5, strict=True)
        return Batch(torch.stack([image.flip(-1) if flips else image for image, flips in pairs]), batch.labels)

    def batches_from(self, number: int) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the number and indices of each batch from this one on, without changing the position."""
        size, batches = self._batch_size, self.batches_per_epoch
        for epoch in itertools.count(number // batches):
            order = self._permutation(epoch)
            for batch in range(max(0, number - epoch * batches), batches):
                yield epoch * batches + batch, order[batch * size : (batch + 1) * size]

    def holds(self, classes: int) -> np.ndarray:
        """Whether this worker has samples of each class, bool (classes,)."""
        return np.bincount(self.labels, minlength=classes) > 0

    def take(self, numbers: np.ndarray) -> Batch:
        """Return the samples at these indices in `range(len(self))`, without changing the position."""
        return self.source.batch(self._indices[numbers])

    def rewound(self) -> Shard:
        """Return a new shard with the same samples and reader, positioned before its first batch."""
        shard = Shard(self.source, self._indices, self._seed, self._worker, self._batch_size, self.flips)
        shard.reader = self.reader
        return shard

    def state(self) -> dict[str, int]:
        """Return the position as plain integers, with the values that the position depends on."""
        return {
            "epoch": self._epoch,
            "batch": self._batch,
            "batch_size": self._batch_size,
            "samples": len(self._indices),
        }

    def load_state(self, state: dict[str, int]) -> None:
        """Continue at the position of `state`.

        Raises:
            DataError: the state has a different batch size or number of samples.
        """
        for key, phrase, current in (
            ("batch_size", "batches of", self._batch_size),
            ("samples", "a shard of", len(self._indices)),
        ):
            if state[key] != current:
                raise DataError(
                    f"worker {self._worker}: the checkpoint was made with {phrase} {state[key]} samples, this run "
                    f"has {phrase} {current}; resume with the same data settings or start a new run"
                )
        self._epoch, self._batch = int(state["epoch"]), int(state["batch"])
        self._order = self._permutation(self._epoch)

    def continue_after(self, state: dict[str, int]) -> None:
        """Continue after the number of batches that `state` drew from a shard with different samples."""
        batches = state["epoch"] * max(1, state["samples"] // state["batch_size"]) + state["batch"]
        self._epoch, self._batch = divmod(batches, self.batches_per_epoch)
        self._order = self._permutation(self._epoch)

    def replace_samples(self, indices: np.ndarray) -> None:
        """Continue with other samples of the source. `drawn` keeps counting."""
        # The reader may have prefetched the former samples.
        self.close()
        state = self.state()
        self._indices = np.array(indices, dtype=np.int64)
        self.batches_per_epoch = max(1, len(self._indices) // self._batch_size)
        self.continue_after(state)

    def _permutation(self, epoch: int) -> np.ndarray:
        """Return the shard's indices in the order of `epoch`."""
        random = np.random.default_rng(np.random.SeedSequence([self._seed, self._worker, epoch, _RNG_STREAM]))
        order = self._indices[random.permutation(len(self._indices))]
        return np.resize(order, max(len(order), self._batch_size))
