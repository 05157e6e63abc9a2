"""A mixture of generators as one generator: each sample comes from a member that has been trained on its class."""

import copy
from collections.abc import Sequence

import torch
from torch import nn

from degan.models.class_statistics import calibrated_copy, class_shares
from degan.models.conditional import call_with_labels, cyclic_labels

# The fractional part of a latent times this factor selects the member. It is independent of the sample's content.
SELECTOR_SCALE = 1024.0


class ClassMixture(nn.Module):
    """Latents (batch, latent), and for conditional members a class for each, to samples.

    Args:
        members: generators of one architecture.
        weights: each member's fraction of all training samples.
        classes: the number of classes of conditional members; 0 for unconditional members.
    """

    shares: torch.Tensor

    def __init__(self, members: Sequence[nn.Module], weights: Sequence[float], latent: int, classes: int) -> None:
        super().__init__()
        self.latent = latent
        self.classes = classes
        self.members = nn.ModuleList(members)
        # (classes, members): the fraction of all training samples that are of this class and at this member's site.
        shares = torch.stack([class_shares(member, classes or 1) for member in members], dim=1)
        self.register_buffer("shares", shares * torch.tensor(weights, dtype=torch.float32))

    def forward(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        if self.classes and labels is None:
            labels = cyclic_labels(len(latents), self.classes, latents.device)
        chosen = self.choose(latents, labels)

        if torch.compiler.is_compiling():
            # An exported graph has no shapes that depend on values, so every member generates every sample.
            samples = torch.stack([call_with_labels(member, latents, labels) for member in self.members], dim=1)
            return samples[torch.arange(latents.shape[0]), chosen]
        rows = [torch.where(chosen == number)[0] for number in range(len(self.members))]
        parts = [
            call_with_labels(member, latents[indices], None if labels is None else labels[indices])
            for member, indices in zip(self.members, rows, strict=True)
            if len(indices)
        ]
        return torch.cat(parts)[torch.cat(rows).argsort()]

    def choose(self, latents: torch.Tensor, labels: torch.Tensor | None) -> torch.Tensor:
        """The index of the member that each latent selects: int64 (batch,)."""
        bounds = (self.shares[:1] if labels is None else self.shares[labels]).cumsum(dim=1)
        uniform = (latents[:, :1] * SELECTOR_SCALE).remainder(1.0)
        return (bounds[:, :-1] <= uniform * bounds[:, -1:]).sum(dim=1)


def prepare_for_sampling(generator: nn.Module, latent: int) -> nn.Module:
    """Return a generator or mixture with its class statistics applied; the same object if it has none."""
    if not isinstance(generator, ClassMixture):
        return calibrated_copy(generator, latent)
    mixture = copy.deepcopy(generator)
    mixture.members = nn.ModuleList(calibrated_copy(member, latent) for member in generator.members)
    return mixture.eval()


def trained_classes(generator: nn.Module, classes: int) -> list[int]:
    """Return the classes that a generator or mixture was trained on; all classes if it does not record them."""
    shares = generator.shares.sum(dim=1) if isinstance(generator, ClassMixture) else class_shares(generator, classes)
    return [label for label, share in enumerate(shares.tolist()) if share > 0]
