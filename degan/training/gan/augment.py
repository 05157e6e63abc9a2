"""Differentiable augmentation: the discriminator sees real and generated images under the same random augmentations.

A discriminator memorises a small dataset, and augmented images are harder to memorise. The augmentations are
differentiable, so the generator trains through them and does not learn to reproduce them.

| policy | what each image gets |
| --- | --- |
| color | random brightness, saturation and contrast |
| translation | a shift of up to an eighth of its sides, padded with zeros |
| shift | a shift of up to a sixteenth of its sides, padded with its mirror image |
| cutout | a square of zeros, half as wide as the image |

All but the shift slow early training, and zeros at the borders harm data that is aligned, such as cells. So their
probability can follow the discriminator's *lead*: the share of its logits in which a real image beats its fake, minus
the share in which it loses.

Sources: Zhao et al., "Differentiable Augmentation for Data-Efficient GAN Training", NeurIPS 2020 (arXiv:2006.10738),
section 4 and appendix; Karras et al., "Training Generative Adversarial Networks with Limited Data", NeurIPS 2020,
section 3. Departures from the latter: the lead compares reals with fakes instead of with zero, so it holds for every
loss; and the probability moves in proportion to the lead's excess, because the sign of a small batch's is mostly noise.
"""

from collections.abc import Sequence

import torch

from degan.models.logits import Logits, scales_of
from degan.training.device.host_inputs import from_host
from degan.training.gan.component import Component
from degan.training.optim.names import AUGMENT_PROBABILITY

# The longest move, as a share of the side.
MAX_TRANSLATION, MAX_SHIFT = 1 / 8, 1 / 16
# The change of the probability in one batch, for each unit by which the lead exceeds its target.
ADAPTATION_RATE = 0.01


class AdaptiveAugmentation(Component):
    """Augments each image with a probability that keeps the discriminator's lead at a target.

    Attributes:
        probability: a scalar. It stays on the device, so that the host never waits for it.
    """

    def __init__(self, policies: Sequence[str], target: float, device: torch.device):
        self._policies = policies
        self._target = target
        self.probability = torch.zeros((), device=device)

    @property
    def tensors(self) -> dict[str, torch.Tensor]:
        return {AUGMENT_PROBABILITY: self.probability}

    def __call__(self, images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
        """On a CPU, returns `images` itself if none of them is augmented."""
        is_chosen = _uniform(len(images), random, images.device) < self.probability
        # Always drawn, so that the random stream is the same on every device.
        augmented = augment(images, self._policies, random)
        if is_chosen.is_cpu and not is_chosen.any():
            return images
        return torch.where(is_chosen, augmented, images)

    @torch.no_grad()
    def observe(self, real_logits: Logits, fake_logits: Logits) -> None:
        """Adapt the probability to one batch of the discriminator's training. A NaN counts as a tie."""
        leads = []
        for real, fake in zip(scales_of(real_logits), scales_of(fake_logits), strict=True):
            pairs = min(len(real), len(fake))
            real, fake = real[:pairs], fake[:pairs]
            leads.append(((real > fake).float() - (real < fake).float()).mean())
        excess = torch.stack(leads).mean() - self._target
        self.probability.add_(ADAPTATION_RATE * excess).clamp_(0, 1)


def augment(images: torch.Tensor, policies: Sequence[str], random: torch.Generator) -> torch.Tensor:
    """Apply the policies in order.

    Args:
        images: float32 (batch, channels, height, width).
        policies: names from the table above; if empty, the images are returned unchanged.
        random: a generator on the CPU.
    """
    for name in policies:
        images = _POLICIES[name](images, random)
    return images


def _color(images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    brightness, saturation, contrast = (_uniform(len(images), random, images.device) for _ in range(3))
    images = images + (brightness - 0.5)
    grey = images.mean(dim=1, keepdim=True)
    images = grey + 2 * saturation * (images - grey)
    middle = images.mean(dim=(1, 2, 3), keepdim=True)
    return middle + (contrast + 0.5) * (images - middle)


def _translation(images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    for axis in (2, 3):
        last = images.shape[axis] - 1
        positions = _moved_positions(images, axis, MAX_TRANSLATION, random)
        is_inside = (positions >= 0) & (positions <= last)
        images = images.gather(axis, positions.clamp(0, last).expand_as(images)) * is_inside
    return images


def _shift(images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    for axis in (2, 3):
        last = images.shape[axis] - 1
        positions = _moved_positions(images, axis, MAX_SHIFT, random)
        mirrored = last - (last - positions.abs()).abs()
        images = images.gather(axis, mirrored.expand_as(images))
    return images


def _moved_positions(images: torch.Tensor, axis: int, fraction: float, random: torch.Generator) -> torch.Tensor:
    """Where each image's pixels come from along an axis, after a random move. The result broadcasts to `images`."""
    side = images.shape[axis]
    longest = round(side * fraction)
    positions = torch.arange(side, device=images.device) - _randint(-longest, longest + 1, images, random)
    shape = [len(images), 1, 1, 1]
    shape[axis] = side
    return positions.view(shape)


def _cutout(images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    is_cut = torch.ones((), dtype=torch.bool, device=images.device)
    for axis in (2, 3):
        side = images.shape[axis]
        size = side // 2
        # The square may cross the border, as long as its centre is inside.
        centres = _randint(0, side + (1 - size % 2), images, random)
        positions = torch.arange(side, device=images.device) - (centres - size // 2)
        shape = [len(images), 1, 1, 1]
        shape[axis] = side
        is_cut = is_cut & ((positions >= 0) & (positions < size)).view(shape)
    return images * ~is_cut


def _uniform(count: int, random: torch.Generator, device: torch.device) -> torch.Tensor:
    """Numbers between 0 and 1, (count, 1, 1, 1)."""
    return from_host(lambda: torch.rand(count, 1, 1, 1, generator=random), device)


def _randint(low: int, high: int, images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    """A random integer in [low, high) for each image, int64 (count, 1)."""
    shape = len(images), 1
    return from_host(lambda: torch.randint(low, high, shape, generator=random), images.device)


_POLICIES = {"color": _color, "translation": _translation, "shift": _shift, "cutout": _cutout}
