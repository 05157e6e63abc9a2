"""A custom model for export. Only its loss knows how to call it, so one call on a test batch is observed."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from degan.data.sources import load
from degan.errors import UsageError
from degan.storage.artifacts.saved import Saved
from degan.training import task
from degan.training.random_generators import CPU

SAMPLES = 5


class AsCalled(nn.Module):
    """A model as a function of the tensors of one call, in their order; all other arguments stay as they were there.

    Its result is the model's `logits`, or else the first tensor of its outputs that is no scalar.

    Attributes:
        inputs: the tensors of that call by name.
    """

    def __init__(self, network: nn.Module, arguments: tuple[Any, ...], named: dict[str, Any]):
        super().__init__()
        self.network = network
        # A Hugging Face model computes its loss from these.
        named = {name: value for name, value in named.items() if name != "labels" or not hasattr(network, "config")}
        self._leaves, self._structure = tree_flatten((arguments, named))
        self._places = [place for place, leaf in enumerate(self._leaves) if isinstance(leaf, torch.Tensor)]

        parameters = list(inspect.signature(network.forward).parameters)
        names = [*parameters[: len(arguments)], *named]
        if len(names) != len(self._leaves):
            names = [f"input_{place}" for place in range(len(self._leaves))]
        self.inputs = {names[place]: self._leaves[place].detach() for place in self._places}

    def forward(self, *tensors: torch.Tensor) -> torch.Tensor:
        given = dict(zip(self._places, tensors, strict=True))
        leaves = [given.get(place, leaf) for place, leaf in enumerate(self._leaves)]
        arguments, named = tree_unflatten(leaves, self._structure)
        outputs = self.network(*arguments, **named)
        found = [one for one in tree_leaves(getattr(outputs, "logits", outputs)) if isinstance(one, torch.Tensor)]
        return next((one for one in found if one.dim()), found[0])


def as_called(saved: Saved) -> AsCalled:
    """The network of a checkpoint as its loss calls it. Raises UsageError: there is no data, or no such call."""
    settings, network, calls = saved.settings, saved.network, []
    step = task.task_of(settings, network, saved.sample_shape).step
    test = load(settings.data, settings.image_size, "test") or load(settings.data, settings.image_size, "train")
    batch = task.on_device(test.batch(range(min(SAMPLES, len(test)))), not saved.sample_shape, CPU)
    with network.register_forward_pre_hook(lambda _, *call: calls.append(call), with_kwargs=True):
        step(network, batch)
    if not calls:
        raise UsageError(
            "your loss does not call model(...), so its inputs are unknown; use a file that ends with .safetensors"
        )
    return AsCalled(network, *calls[0]).eval()
