"""A stored generator as a differentiable function, which gives the samples that `degan generate --latents` gives."""

import math
from dataclasses import fields
from typing import NamedTuple

import torch

from degan import user_code
from degan.errors import UsageError
from degan.models.class_mixture import ClassMixture
from degan.models.conditional import call_with_labels
from degan.models.evaluating import device_of
from degan.trained.saved import Saved
from degan.trained.synthetic.inputs import latents_of_seeds
from degan.trained.synthetic.rendering import Renderer

# The batch size, and the most pixels in a batch. A larger batch would slow a single image, and gain a CPU little.
CPU_BATCH = 16, 2**16
DEVICE_BATCH = 128, 2**20


class Choice(NamedTuple):
    """A class, or 0 without classes; and the index of a mixture's member, or else 0."""

    label: int
    member: int


class _WithGradient(Saved):
    def generate(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        device = device_of(self.network)
        given = labels.to(device) if labels is not None and self.settings.conditional else None
        samples: torch.Tensor = user_code.call("generator", call_with_labels, self.network, latents.to(device), given)
        return samples.float()


class Differentiable:
    """The generator of `saved`, which is on `device`.

    Attributes:
        choices: the classes that it has been trained on, with each member that has.
        batch_size: the number of latents in every call. It is 1 if a sample depends on its place or its neighbours in
            a batch, as with noise or batch statistics; the renderer then fixes these.

    Raises:
        UsageError: the generator has no gradient.
    """

    def __init__(self, saved: Saved, device: torch.device) -> None:
        self.device = device
        self.latent = saved.latent
        with_gradient = _WithGradient(**{one.name: getattr(saved, one.name) for one in fields(saved)})
        self._renderer = Renderer(with_gradient, device)
        self.choices = [Choice(label, 0) for label in (saved.drawn_classes if saved.settings.conditional else [0])]
        if isinstance(saved.network, ClassMixture):
            self.choices = [Choice(*pair) for pair in saved.network.shares.cpu().nonzero().tolist()]

        most, most_pixels = CPU_BATCH if device.type == "cpu" else DEVICE_BATCH
        self.batch_size = max(1, min(most, most_pixels // math.prod(saved.sample_shape[1:])))
        if not self._are_rows_independent():
            self.batch_size = 1

    def __call__(self, latents: torch.Tensor, labels: torch.Tensor, member: int) -> torch.Tensor:
        """Samples of latents (batch_size, latent) and labels (batch_size,), all on the device."""
        if self.batch_size > 1:
            return self._renderer.members[member].generate(latents, labels)
        row = {"latents": latents.cpu(), "labels": labels.cpu(), "members": torch.tensor([member])}
        return next(self._renderer.render(row)).samples

    def _are_rows_independent(self) -> bool:
        label, member = self.choices[0]
        latents = latents_of_seeds(range(3), self.latent).requires_grad_()
        generate = self._renderer.members[member].generate
        first, second = (generate(latents[pair], torch.full((2,), label)) for pair in ([0, 1], [2, 0]))
        if not first.requires_grad or torch.autograd.grad(first.sum(), latents, allow_unused=True)[0] is None:
            raise UsageError("your generator has no gradient for its latents; remove no_grad and detach from forward")
        return torch.allclose(first[0].cpu(), second[1].cpu(), atol=1e-4)
