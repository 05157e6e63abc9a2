"""Paths through a generator's latent space.

A straight line between two normal vectors passes through shorter vectors than the generator was trained on, so a path
follows the arc between them. Source: White, "Sampling Generative Networks", 2016 (arXiv:1609.04468).
"""

import torch

# Below this sine of their angle two latents are on one line, and there is no arc between them.
_MIN_SINE = 1e-6


def slerp(start: torch.Tensor, end: torch.Tensor, fractions: torch.Tensor) -> torch.Tensor:
    """Return the points at these fractions of the arc between two latents: float32 (fractions, latent)."""
    start, end, fractions = start.double(), end.double(), fractions.double()[:, None]
    angle = torch.cosine_similarity(start, end, dim=0).clamp(-1, 1).acos()
    if angle.sin() < _MIN_SINE:
        return torch.lerp(start, end, fractions).float()
    return ((((1 - fractions) * angle).sin() * start + (fractions * angle).sin() * end) / angle.sin()).float()
