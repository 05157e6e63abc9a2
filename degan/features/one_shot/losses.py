"""The loss of images that are synthesised by inverting a trained network.

    L = CE(T(x), y) + tv TV(x) + l2 ||x|| + bn R(x) + compete (1 - J(T(x), S(x)))

T is a teacher, S the student. R is the distance of the batch from the running statistics of T's BatchNorm layers.
J is the disagreement of T and S: this term favours images that the student still gets wrong.

Source: Yin et al., "Dreaming to Distill: Data-free Knowledge Transfer via DeepInversion", CVPR 2020 (arXiv:1912.08795).
"""

from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

TEMPERATURE = 3.0
# The bounds of the probabilities in `disagreement`, as in DeepInversion's released code.
MIN_PROBABILITY, MAX_PROBABILITY = 0.01, 0.99


def total_variation(images: torch.Tensor) -> torch.Tensor:
    """Total variation: the summed norms of the horizontal, vertical and both diagonal pixel differences.

    Args:
        images: float32 (batch, channels, height, width); each norm is over the whole batch.
    """
    differences = (
        images[..., 1:] - images[..., :-1],
        images[..., 1:, :] - images[..., :-1, :],
        images[..., 1:, 1:] - images[..., :-1, :-1],
        images[..., 1:, :-1] - images[..., :-1, 1:],
    )
    return torch.stack([torch.linalg.vector_norm(each) for each in differences]).sum()


def disagreement(one: torch.Tensor, other: torch.Tensor, is_released: bool = True) -> torch.Tensor:
    """The Jensen-Shannon divergence of two networks' outputs at temperature 3, from 0 to 1.

    Args:
        one, other: logits, float32 (batch, classes).
        is_released: follow DeepInversion's released code, with KL(M || P) instead of KL(P || M), and with
            probabilities from 0.01 to 0.99.
    """
    first, second = F.softmax(one / TEMPERATURE, dim=1), F.softmax(other / TEMPERATURE, dim=1)
    mixture = (first + second) / 2
    if is_released:
        first, second, mixture = (each.clamp(MIN_PROBABILITY, MAX_PROBABILITY) for each in (first, second, mixture))
        pairs = ((mixture, first), (mixture, second))
    else:
        pairs = ((first, mixture), (second, mixture))
    kl_one, kl_other = (F.kl_div(q.log(), p, reduction="batchmean") for p, q in pairs)
    return ((kl_one + kl_other) / 2).clamp(0.0, 1.0)


class _BatchNormWithStats(torch.autograd.Function):
    """A BatchNorm layer in evaluation mode, which also returns the variance and the mean of each input channel.

    After the convolutions, these dominate the cost of an update. So each pass over the maps does as much as it can,
    and sums run along the rows in memory: `torch.var_mean` and broadcast products take two to five times as long.
    """

    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, layer: nn.BatchNorm2d) -> tuple[torch.Tensor, ...]:
        maps = inputs.flatten(2)
        ctx.layer = layer
        ctx.count = inputs.numel() // inputs.shape[1]
        mean = maps.mean(dim=2, dtype=torch.float32).mean(dim=0)
        norm = torch.linalg.vector_norm(maps, dim=2, dtype=torch.float32).norm(dim=0)
        ctx.save_for_backward(inputs, mean)
        return nn.BatchNorm2d.forward(layer, inputs), (norm**2 / ctx.count - mean**2).clamp(min=0), mean

    @staticmethod
    def backward(ctx: Any, grad_outputs: torch.Tensor, *others: torch.Tensor) -> tuple[torch.Tensor, None]:
        (inputs, mean), layer = ctx.saved_tensors, ctx.layer
        grad_variance, grad_mean = (gradient / ctx.count for gradient in others)
        scale = torch.rsqrt(layer.running_var + layer.eps)
        grad = _channel_affine(
            grad_outputs, scale if layer.weight is None else scale * layer.weight, torch.zeros_like(mean)
        )
        return grad.add_(_channel_affine(inputs, 2 * grad_variance, grad_mean - 2 * grad_variance * mean)), None


def _channel_affine(maps: torch.Tensor, scale: torch.Tensor, shift: torch.Tensor) -> torch.Tensor:
    """`scale` times the maps plus `shift`, for each channel; `batch_norm` is by far the fastest way."""
    return torch.batch_norm(maps, scale, shift, torch.zeros_like(scale), torch.ones_like(scale), False, 0.0, 0.0, False)


class BatchNormDistance:
    """How far a batch is from the running statistics of a network's BatchNorm layers.

    Forward passes with a gradient record each layer's distance; `take` returns their sum, and clears them.

    Args:
        network: frozen, in evaluation mode.

    Attributes:
        is_on: whether the distances are recorded.
    """

    def __init__(self, network: nn.Module):
        self.is_on = True
        self._distances: list[torch.Tensor] = []
        self.layers = [layer for layer in network.modules() if isinstance(layer, nn.BatchNorm2d)]
        for layer in self.layers:
            layer.forward = partial(self._forward, layer)  # type: ignore[method-assign]

    def _forward(self, layer: nn.BatchNorm2d, inputs: torch.Tensor) -> torch.Tensor:
        if not self.is_on or not inputs.requires_grad:
            return nn.BatchNorm2d.forward(layer, inputs)
        results: tuple[torch.Tensor, ...] = _BatchNormWithStats.apply(inputs, layer)
        outputs, variance, mean = results
        norm = torch.linalg.vector_norm
        assert layer.running_mean is not None and layer.running_var is not None, "the layer keeps statistics"
        self._distances.append(norm(mean - layer.running_mean) + norm(variance - layer.running_var))
        return outputs

    def take(self) -> torch.Tensor:
        """The distances of the last forward pass, added up; 0 for a network without such layers."""
        distances = self._distances
        self._distances = []
        return torch.stack(distances).sum() if distances else torch.zeros(())
