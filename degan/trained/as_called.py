"""Wraps a custom model as a function of tensors. Only the user's loss knows how to call it, so that call is traced."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import keystr, tree_flatten, tree_flatten_with_path, tree_leaves, tree_unflatten

from degan.data.data_set import Reader
from degan.errors import UsageError
from degan.storage.artifacts.description import Input
from degan.trained.saved import Saved
from degan.training.device.random_generators import CPU
from degan.training.tasks import task
from degan.utils.signatures import signature_of

TRACE_BATCH_SIZE = 5
OUTPUTS = "outputs"


class TracedCall(nn.Module):
    """Wraps a model so that it takes only the tensor arguments of a traced call; the other arguments are fixed.

    `forward` returns the model's `main_output`.

    Attributes:
        inputs: the tensors of that call by name.
    """

    def __init__(self, network: nn.Module, arguments: tuple[Any, ...], kwargs: dict[str, Any]):
        super().__init__()
        self.network = network
        # Drop `labels`, which a Hugging Face model uses only to compute its loss.
        kwargs = {name: value for name, value in kwargs.items() if name != "labels" or not hasattr(network, "config")}
        self._leaves, self._structure = tree_flatten((arguments, kwargs))
        self._places = [index for index, leaf in enumerate(self._leaves) if isinstance(leaf, torch.Tensor)]

        parameters = list(signature_of(network.forward).parameters)
        names = [*parameters[: len(arguments)], *kwargs]
        if len(names) != len(self._leaves):
            names = [f"input_{index}" for index in range(len(self._leaves))]
        self.inputs = {names[index]: self._leaves[index].detach() for index in self._places}

    def forward(self, *tensors: torch.Tensor) -> torch.Tensor:
        return main_output(self.whole(*tensors))

    def whole(self, *tensors: torch.Tensor) -> Any:
        """Call the model and return all of its outputs."""
        replacements = dict(zip(self._places, tensors, strict=True))
        leaves = [replacements.get(index, leaf) for index, leaf in enumerate(self._leaves)]
        args, kwargs = tree_unflatten(leaves, self._structure)
        return self.network(*args, **kwargs)


def main_output(outputs: Any) -> torch.Tensor:
    """A model's `logits`, or else the first tensor of its outputs that is not a scalar. Raises UsageError."""
    tensors = [one for one in tree_leaves(getattr(outputs, "logits", outputs)) if isinstance(one, torch.Tensor)]
    if not tensors:
        raise UsageError(f"your model returns a {type(outputs).__name__}; return a tensor, or a tuple or dict of them")
    return next((one for one in tensors if one.dim()), tensors[0])


def named_outputs(outputs: Any) -> dict[str, torch.Tensor]:
    """Name the output tensors: `outputs` for the main one, else `outputs_1` or `outputs_KEY`. Raises UsageError."""
    main = main_output(outputs)
    named = {OUTPUTS: main}
    for path, leaf in tree_flatten_with_path(outputs)[0]:
        if isinstance(leaf, torch.Tensor) and leaf is not main:
            named["_".join([OUTPUTS, *(keystr((key,)).strip("[].'") for key in path)])] = leaf
    return named


class _CallCapturedError(UsageError):
    """Aborts a loss at its first call of the model. It is a UsageError because `user_code.call` does not wrap those."""


def capture_call(step: Callable[[nn.Module, Any], Any], network: nn.Module, batch: Any) -> TracedCall:
    """Capture a loss's first call of the model, and abort the loss there, because the targets may be missing.

    Raises:
        UsageError: the loss fails before that call, or makes none.
    """
    calls = []

    def stop(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        calls.append((args, kwargs))
        raise _CallCapturedError

    with network.register_forward_pre_hook(stop, with_kwargs=True, prepend=True):
        try:
            step(network, batch)
        except _CallCapturedError:
            return TracedCall(network, *calls[0]).eval()
    raise UsageError(
        "your loss does not call model(...), so its inputs are unknown; call it there, or export the tensors alone, "
        "to a file that ends with .safetensors"
    )


def tensors_of(batch: Any) -> list[torch.Tensor]:
    """The tensors of a batch, in the order that `Input.of_batch` indexes."""
    tree = dict(batch) if hasattr(batch, "keys") else batch
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def trace_call(read: Reader, saved: Saved) -> tuple[TracedCall, tuple[Input, ...]]:
    """Trace how the loss calls the saved network, and describe its inputs. Raises UsageError without data or a call."""
    settings, network = saved.settings, saved.network
    step = task.task_of(settings, network, saved.sample_shape).step
    data_set = read(settings.data)
    test = (data_set.read("test") or data_set.read("train")).resized(settings.image_size)
    batch = task.on_device(test.batch(range(min(TRACE_BATCH_SIZE, len(test)))), not saved.sample_shape, CPU)

    versions = [(one, one._version) for one in tensors_of(batch)]
    traced = capture_call(step, network, batch)

    def place_of(tensor: torch.Tensor) -> int | None:
        """Match by storage, not by value: a loss's preprocessing may happen to leave this batch's values equal."""
        same = (tensor.is_set_to(one) and one._version == version for one, version in versions)
        return next((index for index, is_same in enumerate(same) if is_same), None)

    return traced, tuple(describe_input(name, one, place_of(one)) for name, one in traced.inputs.items())


def describe_input(name: str, tensor: torch.Tensor, of_batch: int | None = 0) -> Input:
    return Input(name, str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape[1:]), of_batch)
