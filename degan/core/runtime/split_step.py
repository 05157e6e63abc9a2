"""MD-GAN's training step, split up for a generator and a discriminator that are on different workers.

The generator's gradient follows from the chain rule: a discriminator finds the gradient of the generator's loss at the
fakes, its feedback, and the generator propagates that back.
"""

import numpy as np
import torch

from degan.data.base import Batch
from degan.models.conditional import call_with_labels
from degan.training.gan.adversarial import Samples
from degan.training.gan.gan_losses import Side
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.flat import to_numpy
from degan.training.optim.names import GENERATOR

# The name of the loss scale for the feedback's backward pass.
FEEDBACK = "feedback"


class SplitStep:
    """The parts of the step, on the networks of one worker; no weight changes here."""

    def __init__(self, pair: GanPair):
        self._pair = pair
        # The discriminator's newest batch, which a custom loss of the generator may read.
        self._real: Side | None = None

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
        self._real = Side(real.samples.to(pair.device), pair.labels_of(real))
        loss = pair.backward_discriminator(self._with_real(fake, labels))
        return to_numpy(pair.discriminator.dense_gradient.read()), float(loss)

    def _with_real(self, fake: np.ndarray, labels: np.ndarray | None) -> Samples:
        return Samples(self._real, Side(torch.from_numpy(fake).to(self._pair.device), self._on_device(labels)))

    def feedback(self, fake: np.ndarray, labels: np.ndarray | None = None) -> tuple[np.ndarray, float]:
        """The gradient of G's loss at generated samples, float32 like `fake`, and the loss.

        D's parameters stay unchanged; the samples update D's running statistics, as in every step of G.
        """
        gradient, loss = self._pair.backward_fakes(self._with_real(fake, labels), FEEDBACK)
        return to_numpy(gradient), float(loss)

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
        return to_numpy(pair.generator.dense_gradient.read())
