"""`optimiser.accumulate`: one step takes several batches, one at a time, and applies their mean gradient."""

from collections.abc import Callable, Sequence

import torch

from degan.data.base import Batch
from degan.training.learner.flat import Flat
from degan.utils.device_backend import aligned

StepMetrics = dict[str, torch.Tensor]


class Batches(Batch):
    """The batches of one step. As a `Batch` it holds all their samples; for a raw dataset, the list of batches."""

    pieces: Sequence[Batch]

    @classmethod
    def of(cls, pieces: Sequence[Batch], is_raw: bool) -> Batches:
        samples, labels = zip(*pieces, strict=True)
        combined = cls(list(samples) if is_raw else torch.cat(samples), torch.cat(labels))  # type: ignore[arg-type]
        combined.pieces = pieces
        return combined

    @classmethod
    def split(cls, batch: Batch, count: int) -> Batches:
        """The inverse of `of`, for so many batches of one size."""
        combined = cls(*batch)
        pairs = zip(batch.samples.chunk(count), batch.labels.chunk(count), strict=True)
        combined.pieces = [Batch(aligned(samples), aligned(labels)) for samples, labels in pairs]
        return combined


def with_accumulation(next_batch: Callable[[], Batch] | None, count: int, is_raw: bool) -> Callable[[], Batch] | None:
    """Wrap `next_batch` so that each call returns `count` batches."""
    if next_batch is None or count == 1:
        return next_batch
    return lambda: Batches.of([next_batch() for _ in range(count)], is_raw)


def mean_gradient(
    pieces: Sequence[Batch], flats: Sequence[Flat], compute: Callable[[Batch], StepMetrics]
) -> StepMetrics:
    """Write the batches' mean gradient into the networks' gradient buffers; returns the mean losses.

    Args:
        compute: computes the gradient of one batch and returns its losses; a batch without losses is skipped.
    """
    gradients = [gradient for flat in flats for gradient in flat.gradients]
    # Separate buffers, because user code may zero the gradients in each pass.
    sums = [torch.zeros_like(one) for one in gradients]
    batch_metrics = []
    for batch in pieces:
        if metrics := compute(batch):
            batch_metrics.append(metrics)
            for total, gradient in zip(sums, gradients, strict=True):
                total.add_(gradient)
    if not batch_metrics:
        return {}

    for total, gradient in zip(sums, gradients, strict=True):
        torch.div(total, len(batch_metrics), out=gradient)
    return {name: torch.stack([one[name] for one in batch_metrics]).mean() for name in batch_metrics[0]}
