"""Utility: train a small fixed classifier on labelled samples, and test it on real ones.

This is GAN-train of Shmelkov et al., "How good is my GAN?" (ECCV 2018). The classifier starts from random weights, so
it needs no download and shares no features with any discriminator. Its architecture and schedule are the same for all
data, so that results are comparable. It trains in a few seconds on a CPU, and draws the same numbers on any device.

All random numbers come from the `seed` argument. The global generators are neither read nor changed, so a measurement
never affects training in the same process.
"""

import math

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

from degan.metrics.feature_classifier import reduce
from degan.models.evaluating import device_of
from degan.training.device.moving import move_to_device
from degan.training.device.random_generators import CPU
from degan.training.device.transfers import to_device, to_host
from degan.utils.advancing import counted
from degan.utils.device_backend import in_image_format, without_capture_check

STEPS = 400
BATCH_SIZE = 48

_LEARNING_RATE = 3e-3
_WEIGHT_DECAY = 0.05
_HIDDEN = 128
# An image is shifted by up to one pixel for each 16 of its shorter side.
_PIXELS_PER_SHIFT = 16
_INFERENCE_BATCH = 500

Labels = torch.Tensor | np.ndarray


def train(
    samples: torch.Tensor,
    labels: Labels,
    classes: int,
    seed: int = 0,
    device: torch.device = CPU,
    steps: int | None = None,
) -> nn.Module:
    """Train the classifier for `STEPS` batches of these samples, and return it in evaluation mode.

    Args:
        samples: float `(n, C, H, W)` in [-1, 1], or `(n, values)`; n > 0. A side above 32 pixels is averaged down to
            32. `reduce` does the same in advance, to save memory.
        labels: integers `(n,)` below `classes`. A class may have no samples.
        device: the classifier's device; samples that are elsewhere are moved there batch by batch.
        steps: stop after so many batches, to time the training.
    """
    samples = reduce(samples.detach().float())
    targets = to_host(torch.as_tensor(labels), torch.int64)
    if not 0 < len(samples) == len(targets):
        raise ValueError(f"expected one label for each of one or more samples, got {len(targets)} for {len(samples)}")
    random = torch.Generator().manual_seed(seed)
    if torch.are_deterministic_algorithms_enabled():
        # CUDA has no deterministic gradient of the adaptive pooling.
        device = CPU
        samples = samples.cpu()

    with torch.inference_mode(False), torch.enable_grad():
        network = _build_network(samples, classes, random).to(device)
        optimiser = without_capture_check(
            torch.optim.AdamW(network.parameters(), _LEARNING_RATE, weight_decay=_WEIGHT_DECAY, fused=True)
        )
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, _LEARNING_RATE, total_steps=STEPS)
        for _ in counted(range(STEPS)[:steps], "utility"):
            chosen = torch.randint(len(samples), (BATCH_SIZE,), generator=random)
            batch = _random_shift(samples[to_device(chosen, samples.device)], random)
            batch, batch_labels = move_to_device((batch, targets[chosen]), device)
            loss = F.cross_entropy(network(batch), batch_labels)
            optimiser.zero_grad()
            torch.autograd.backward(loss)
            optimiser.step()
            schedule.step()
    return network.eval().requires_grad_(False)


@torch.no_grad()
def predict(network: nn.Module, samples: torch.Tensor) -> np.ndarray:
    """Predict the class of each sample, int64 `(n,)`; the samples have the same shape as in `train`."""
    device = device_of(network)
    batches = (to_device(reduce(batch.float()), device) for batch in samples.split(_INFERENCE_BATCH))
    return torch.cat([network(batch).argmax(dim=1) for batch in batches]).cpu().numpy()


class _Standardise(nn.Module):
    """Standardises each feature with its mean and standard deviation in the training samples."""

    _mean: torch.Tensor
    _deviation: torch.Tensor

    def __init__(self, samples: torch.Tensor):
        super().__init__()
        deviation = samples.std(dim=0, correction=0)
        self.register_buffer("_mean", samples.mean(dim=0))
        self.register_buffer("_deviation", torch.where(deviation > 0, deviation, 1.0))

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        return (samples - self._mean) / self._deviation


def _build_network(samples: torch.Tensor, classes: int, random: torch.Generator) -> nn.Module:
    """Build three strided convolutions for images, or an MLP for all other samples."""
    is_image = samples.ndim == 4
    layers: list[nn.Module] = []

    # On the meta device the layers draw no initial weights from the global generator.
    with torch.device("meta"):
        if is_image:
            for in_channels, out_channels in (samples.shape[1], 24), (24, 48), (48, 64):
                layers += [nn.Conv2d(in_channels, out_channels, 3, 2, 1), nn.GroupNorm(4, out_channels), nn.ReLU()]
            layers += [nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(64 * 2 * 2, classes)]
        else:
            layers += [nn.Linear(math.prod(samples.shape[1:]), _HIDDEN), nn.ReLU()]
            layers += [nn.Linear(_HIDDEN, _HIDDEN), nn.ReLU(), nn.Linear(_HIDDEN, classes)]

    network = nn.Sequential(*layers).to_empty(device="cpu")
    for layer in network:
        if isinstance(layer, nn.GroupNorm):
            layer.reset_parameters()
        elif isinstance(layer, nn.Conv2d | nn.Linear):
            # The distribution of torch's own initialisation.
            bound = layer.weight[0].numel() ** -0.5
            for parameter in layer.parameters():
                nn.init.uniform_(parameter, -bound, bound, generator=random)
    return network if is_image else nn.Sequential(_Standardise(samples), nn.Flatten(), *network)


def _random_shift(batch: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    """Shift a batch of images by a few pixels. They are not mirrored: that can change the class, as with b and d."""
    if batch.ndim != 4:
        return batch
    height, width = batch.shape[2:]
    max_shift = min(height, width) // _PIXELS_PER_SHIFT
    top, left = torch.randint(2 * max_shift + 1, (2,), generator=random).tolist()
    shifted = F.pad(batch, (max_shift,) * 4, "reflect")[:, :, top : top + height, left : left + width]
    # The convolutions are a fifth faster in this layout.
    return in_image_format(shifted)
