"""MD-GAN's training step, split up for a generator and a discriminator that are on different workers.

The generator's gradient follows from the chain rule: a discriminator finds the gradient of the generator's loss at the
fakes, its feedback, and the generator propagates that back.
"""

from __future__ import annotations

import functools

import numpy as np
import torch

from degan.data.base import Batch
from degan.models.conditional import call_with_labels
from degan.training import losses
from degan.training.flat import to_numpy
from degan.training.gan_pair import GanPair
from degan.training.names import GENERATOR

# The name of the loss scale for the feedback's backward pass.
FEEDBACK = "feedback"


class SplitStep:
    """The parts of the step, on the networks of one worker; no weight changes here."""

    def __init__(self, pair: GanPair):
        self._pair = pair

    def make_fakes(self, batches: int, size: int, labels: np.ndarray | None = None) -> list[torch.Tensor]:
        """Generate `batches` batches (size, *sample_shape) with G in training mode, keeping their autograd graphs.

        Args:
            labels: int64 (batches * size,); here and below, None cycles through the classes in each batch.
        """
        batch_labels = [None] * batches if labels is None else np.split(labels, batches)
        return [
            call_with_labels(self._pair.generator, self._pair.draw(size), self._on_device(batch))
            for batch in batch_labels
        ]

    def _on_device(self, labels: np.ndarray | None) -> torch.Tensor | None:
        return None if labels is None else torch.tensor(labels, dtype=torch.int64, device=self._pair.device)

    def discriminator_gradient(
        self, real: Batch, fake: np.ndarray, labels: np.ndarray | None = None
    ) -> tuple[np.ndarray, float]:
        """D's gradient on these reals and fakes, both (batch, *sample_shape); and the loss."""
        pair = self._pair
        reals, fakes = real.samples.to(pair.device), torch.from_numpy(fake).to(pair.device)
        loss = pair.backward_discriminator(reals, fakes, labels=(pair.labels_of(real), self._on_device(labels)))
        return to_numpy(pair.discriminator.gradient), float(loss)

    def feedback(self, fake: np.ndarray, labels: np.ndarray | None = None) -> tuple[np.ndarray, float]:
        """The gradient of G's loss at generated samples, float32 like `fake`, and the loss.

        D's parameters stay unchanged; the samples update D's running statistics, as in every step of G.
        """
        pair = self._pair
        samples = torch.from_numpy(fake).to(pair.device).requires_grad_(True)
        pair.discriminator.freeze(True)
        try:
            logits = pair.logits(pair.discriminator, samples, self._on_device(labels))
            loss = losses.generator_loss(pair.settings.loss, logits)
            # Adding to a negative zero changes no bit.
            gradient = samples.grad = torch.full_like(samples, -0.0)
            pair.passes.backward(FEEDBACK, loss, [gradient], functools.partial(torch.Tensor.backward, inputs=[samples]))
        finally:
            pair.discriminator.freeze(False)
        return to_numpy(gradient), float(loss.detach())

    def generator_gradient(self, fakes: list[torch.Tensor], feedbacks: list[np.ndarray]) -> np.ndarray:
        """G's gradient: the feedbacks on the fakes from `make_fakes`, propagated back through G."""
        pair = self._pair
        pair.generator.clear_gradient()
        pairs = zip(fakes, feedbacks, strict=True)
        # The gradient of this sum at each fake is its feedback.
        total = torch.stack(
            [(fake * torch.from_numpy(feedback).to(pair.device)).sum() for fake, feedback in pairs]
        ).sum()
        pair.passes.backward(GENERATOR, total, pair.generator.gradients)
        pair.clip(pair.generator)
        return to_numpy(pair.generator.gradient)
