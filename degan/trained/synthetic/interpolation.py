"""Paths through a generator's latent space.

A straight line between two normal vectors passes through shorter vectors than the generator was trained on, so a path
follows the arc between them. Source: White, "Sampling Generative Networks", 2016 (arXiv:1609.04468).

Where two ends differ in their class, the points also move from one class to the other
(`degan.trained.synthetic.morphing`). A mixture has nothing between its members, so both generate each point, and their
samples are cross-faded.
"""

from collections.abc import Iterator

import torch

from degan.trained.synthetic.inputs import Inputs

# Below this sine of their angle two latents are on one line, and there is no arc between them.
_MIN_SINE = 1e-6
_BATCH_SIZE = 256


def arc(start: Inputs, end: torch.Tensor, count: int, intervals: int) -> Iterator[tuple[Inputs, torch.Tensor]]:
    """Yield the first `count` points of an arc of equal intervals, in batches, each with its fractions of the arc.

    Args:
        start: one row, whose label and member all points keep.
        end: a latent.
    """
    for first in range(0, count, _BATCH_SIZE):
        fractions = torch.arange(first, min(first + _BATCH_SIZE, count)) / intervals
        kept = {name: start[name].repeat(len(fractions)) for name in ("labels", "members") if name in start}
        yield {"latents": slerp(start["latents"][0], end, fractions)} | kept, fractions


def loop(keys: list[Inputs], steps: int) -> Iterator[Inputs]:
    """Yield `steps` points from each row towards the next, and from the last towards the first; no row comes twice."""
    varying = [name for name in ("labels", "members") if len({int(key.get(name, 0)) for key in keys}) > 1]
    for start, end in zip(keys, keys[1:] + keys[:1], strict=True):
        is_blended = any(start[name] != end[name] for name in varying)
        for points, fractions in arc(start, end["latents"][0], steps, intervals=steps):
            if varying:
                points["blends"] = fractions if is_blended else torch.zeros_like(fractions)
            yield points | {f"next_{name}": end[name].repeat(len(fractions)) for name in varying}


def slerp(start: torch.Tensor, end: torch.Tensor, fractions: torch.Tensor) -> torch.Tensor:
    """Return the points at these fractions of the arc between two latents: float32 (fractions, latent)."""
    start, end, fractions = start.double(), end.double(), fractions.double()[:, None]
    angle = torch.cosine_similarity(start, end, dim=0).clamp(-1, 1).acos()
    if angle.sin() < _MIN_SINE:
        return torch.lerp(start, end, fractions).float()
    return ((((1 - fractions) * angle).sin() * start + (fractions * angle).sin() * end) / angle.sin()).float()
