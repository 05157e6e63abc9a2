"""Fits the weights of a smaller generator into a wider or a larger one, which then computes the same images.

    wider    The old channels come first in each tensor, and read the new ones with weights of zero. The new channels
             keep their random weights, so those zeros get a gradient in the first step.
    larger   The old last layer becomes a skip (`degan.models.skips`). The new levels keep their random weights, and
             the new last layer is zero.

Both hold in training and in evaluation mode, because no old channel gets other inputs or other statistics. Values are
only copied, so all workers get the same bits.

The upsampler of `model.two_stages` cannot keep its detail at another size. It keeps its layers at 64 pixels, and starts
again as bilinear upsampling.

Source: Chen et al., "Net2Net: Accelerating Learning via Knowledge Transfer", ICLR 2016. Departure: new channels are
random, and not copies, whose symmetry would have to be broken.
"""

import re
from typing import NamedTuple

import torch
from torch import nn

from degan.models import dcgan, projected
from degan.models.conditional import unwrapped
from degan.training.learner.protocol import State


class Layout(NamedTuple):
    """The axes of a tensor that follow the width. `outputs` runs through all channels `repeats` times."""

    outputs: int | None = 0
    inputs: int | None = None
    repeats: int = 1


CONVOLUTION, TRANSPOSED = Layout(0, 1), Layout(1, 0)
# By the first pattern that matches a tensor's name. The colours of an output layer do not follow the width.
PROJECTED = {
    r"dense\.weight": Layout(0, repeats=16),
    r"class_maps": Layout(1, repeats=16),
    r".*\.of_(latents|classes)": Layout(1, repeats=2),
    r"(last\.|skips\.\d+\.|upsampler\.last_)weight": Layout(None, 1),
    r"upsampler\.first\.weight|.*\.batch\.(weight|bias|running_\w+)|.*gains|gates\..*\.bias": Layout(),
    r"(.*convolutions|gates|upsampler)\..*\.weight": CONVOLUTION,
}


def grown(saved: State, generator: nn.Module, prefix: str) -> State:
    """The saved tensors, with those of one network grown to fit a new generator; unchanged if it cannot grow so.

    Args:
        prefix: what the names of the generator's tensors begin with in `saved`, such as "ema.".
    """
    network = unwrapped(generator)
    if not isinstance(network, projected.Generator | dcgan.Generator):
        return saved
    if network is not generator:
        prefix += "network."
    old = {name.removeprefix(prefix): tensor for name, tensor in saved.items() if name.startswith(prefix)}
    fresh = {name: tensor.cpu() for name, tensor in network.state_dict().items()}

    old_levels, levels = _levels(old), _levels(fresh)
    if old_levels < levels and str(old_levels - 1) in network.skips:
        old = _with_more_levels(old, fresh, isinstance(network, dcgan.Generator))
    elif old_levels != levels:
        return saved
    if 0 < _count(old, r"upsampler\.finer\.\d+\.weight") < _count(fresh, r"upsampler\.finer\.\d+\.weight"):
        old |= {name: tensor for name, tensor in fresh.items() if re.match(r"upsampler\.(finer|last)", name)}

    for name in old.keys() & fresh.keys():
        old[name] = _widened(old[name], fresh[name], _layout(network, name))
    others = {name: tensor for name, tensor in saved.items() if not name.startswith(prefix)}
    return others | {prefix + name: tensor for name, tensor in old.items()}


def _count(tensors: State, pattern: str) -> int:
    return sum(re.fullmatch(pattern, name) is not None for name in tensors)


def _levels(tensors: State) -> int:
    """The resolutions with feature maps; each has one of these normalisations."""
    return _count(tensors, r"norms\.\d+\.batch\.weight|body\.\d+\.running_mean")


def _with_more_levels(old: State, fresh: State, is_dcgan: bool) -> State:
    def last_layer(tensors: State) -> str:
        # A DCGAN has three modules for each level.
        return f"body.{3 * _levels(tensors)}" if is_dcgan else "last"

    result = dict(old)
    for kind in ("weight", "bias"):
        result[f"skips.{_levels(old) - 1}.{kind}"] = result.pop(f"{last_layer(old)}.{kind}")
        result[f"{last_layer(fresh)}.{kind}"] = torch.zeros_like(fresh[f"{last_layer(fresh)}.{kind}"])
    # The new levels keep their random values. The tensors of the classes are matched later.
    return {name: tensor for name, tensor in fresh.items() if not name.startswith("class_")} | result


def _layout(network: nn.Module, name: str) -> Layout:
    if isinstance(network, projected.Generator):
        return next((one for pattern, one in PROJECTED.items() if re.fullmatch(pattern, name)), Layout(None))

    path, _, kind = name.rpartition(".")
    layer = network.get_submodule(path)
    if isinstance(layer, nn.BatchNorm2d):
        return Layout()
    if kind != "weight":
        return Layout(None)
    if name == "body.0.weight":
        return Layout(1)
    # Only an output layer has a bias.
    return TRANSPOSED if layer.bias is None else Layout(None, 0)


def _widened(old: torch.Tensor, fresh: torch.Tensor, layout: Layout) -> torch.Tensor:
    """The old tensor with the new channels of a fresh one; unchanged if that has fewer, or another layout."""
    axes = [axis for axis in (layout.outputs, layout.inputs) if axis is not None]
    if old.dim() != fresh.dim() or not old.dim() or any(old.shape[axis] > fresh.shape[axis] for axis in axes):
        return old

    result = old
    if layout.inputs is not None:
        result = _extended(result, fresh.shape[layout.inputs], layout.inputs)
    if (axis := layout.outputs) is None:
        return result

    result, fresh = (tensor.unflatten(axis, (layout.repeats, -1)) for tensor in (result, fresh))
    kept = result.shape[axis + 1]
    result = _extended(result, fresh.shape[axis + 1], axis + 1)
    # With other classes the shapes still differ. Their weights begin at zero.
    if result.shape == fresh.shape:
        result.movedim(axis + 1, 0)[kept:] = fresh.movedim(axis + 1, 0)[kept:]
    return result.flatten(axis, axis + 1)


def _extended(tensor: torch.Tensor, length: int, axis: int) -> torch.Tensor:
    """A copy with zeros at the end of an axis."""
    shape = list(tensor.shape)
    shape[axis] = length - shape[axis]
    return torch.cat([tensor, tensor.new_zeros(shape)], dim=axis)
