"""Lets a generator draw between two of its classes.

A built-in generator looks its class up in tables with a row for each class. So for one forward pass, the row of the
first class is moved towards that of the second. A custom generator has such tables as embeddings, or takes one-hot
labels, which are mixed in the same way.

Source: the interpolation between class embeddings in Brock et al., "Large Scale GAN Training for High Fidelity Natural
Image Synthesis", 2018 (arXiv:1809.11096).
"""

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from degan.models import private_generator, projected
from degan.models.conditional import ConditionalGenerator

# The tables that degan adds to any generator, and those of its own generators.
_OF_WRAPPER = ("places.weight", "class_latents.weight")
_OF_CALIBRATION = ("class_means", "class_scales", "class_image_shifts")
_OF_PROJECTED = ("class_maps", "of_classes")
_OF_PRIVATE = ("means", "roots", "refiner.bias")
_MIXED_ENCODINGS = ("one_hot", "maps")


def can_morph(network: nn.Module) -> bool:
    """False for a custom generator that takes its labels as numbers, and has no embedding of them."""
    if not isinstance(network, ConditionalGenerator) or network.encoding in (None, *_MIXED_ENCODINGS):
        return True
    return bool(_embeddings(network))


@contextlib.contextmanager
def between_classes(network: nn.Module, start: int, end: int, weight: float) -> Iterator[None]:
    """Within the block, the label `start` means the class that lies this share of the way to `end`."""

    def mix_labels(_: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        latents, one_hot = args
        mixed = one_hot.clone()
        mixed[:, end] += weight * one_hot[:, start]
        mixed[:, start] *= 1 - weight
        return latents, mixed

    with contextlib.ExitStack() as stack, torch.no_grad():
        for table in _tables(network):
            stack.callback(table.data[start].copy_, table[start].clone())
            table[start].lerp_(table[end], weight)
        if isinstance(network, ConditionalGenerator) and network.encoding in _MIXED_ENCODINGS:
            stack.enter_context(network.network.register_forward_pre_hook(mix_labels))
        yield


def _tables(network: nn.Module) -> list[torch.Tensor]:
    whole_names = _OF_PRIVATE if isinstance(network, private_generator.Generator) else _OF_WRAPPER
    endings = _OF_CALIBRATION + (_OF_PROJECTED if isinstance(network, projected.Generator) else ())
    tensors = itertools.chain(network.named_parameters(), network.named_buffers())
    tables = [one for name, one in tensors if name in whole_names or name.rpartition(".")[2] in endings]
    return tables + _embeddings(network)


def _embeddings(network: nn.Module) -> list[torch.Tensor]:
    if not isinstance(network, ConditionalGenerator) or network.encoding in (None, *_MIXED_ENCODINGS):
        return []
    layers = [layer for layer in network.network.modules() if isinstance(layer, nn.Embedding)]
    return [layer.weight for layer in layers if layer.num_embeddings == network.classes]
