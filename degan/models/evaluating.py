"""Context managers that restore a network's state after use.

The training mode and `requires_grad` are restored per module and per tensor: an author may keep a BatchNorm layer in
`eval()` and freeze some layers, while the rest trains.
"""

import contextlib
import itertools
from collections.abc import Iterator

import torch
from torch import nn

# Frozen parameters beyond this total size are not backed up during an evaluation.
_MAX_FROZEN_BYTES = 2**29
_BUILT_ON = "_degan_built_on"


def device_of(network: nn.Module) -> torch.device:
    """Return the device of a network's first parameter, where its inputs belong."""
    first = next(network.parameters(), None)
    return torch.device("cpu") if first is None else first.device


def to_cpu(network: nn.Module) -> nn.Module:
    """Move the network to the CPU, and record its previous device for `on_original_device`."""
    if (device := device_of(network)).type != "cpu":
        vars(network)[_BUILT_ON] = device
    return network.cpu()


@contextlib.contextmanager
def on_original_device(network: nn.Module) -> Iterator[torch.device]:
    """Temporarily move the network to its original device, where it may have tensors that `to` does not move."""
    device = device_of(network)
    try:
        yield device_of(network.to(vars(network).get(_BUILT_ON, device)))
    finally:
        network.to(device)


@contextlib.contextmanager
def evaluating(network: nn.Module) -> Iterator[nn.Module]:
    """Put the network in evaluation mode, and restore its modes afterwards."""
    with preserve_modes(network):
        yield network.eval()


@contextlib.contextmanager
def preserve_modes(network: nn.Module) -> Iterator[None]:
    """Restore the modes, dtypes and devices of modules and tensors afterwards; new values persist."""
    modes = {module: module.training for module in network.modules()}
    tensors = {name: (tensor.data, tensor.requires_grad) for name, tensor in _tensors(network)}
    try:
        yield
    finally:
        # Call `train` first: custom layers may override it to do more than set the flag.
        network.train(modes[network])
        for module, is_training in modes.items():
            module.training = is_training
        for name, tensor in _tensors(network):
            if name in tensors:
                before, needs_gradient = tensors[name]
                if (tensor.dtype, tensor.device) != (before.dtype, before.device):
                    # Such as `network.half()`. A mere cast does not count as new values.
                    tensor.grad = None
                    values = tensor.detach().cpu()
                    is_cast = torch.equal(before.cpu().to(values.dtype), values)
                    tensor.data = before if is_cast else values.to(before.dtype).to(before.device)
                if tensor.requires_grad != needs_gradient:
                    tensor.requires_grad_(needs_gradient)


@contextlib.contextmanager
def preserve_state(network: nn.Module) -> Iterator[None]:
    """Like `preserve_modes`, but also restore the values of parameters and buffers."""
    frozen_bytes = sum(one.nbytes for one in network.parameters() if not one.requires_grad)
    copied = [one for one in network.parameters() if one.requires_grad or frozen_bytes <= _MAX_FROZEN_BYTES]
    values = [(one, one.data, one.detach().clone()) for one in (*copied, *network.buffers())]
    # A module may replace a buffer or a parameter instead of writing into it.
    owners = [(owned, dict(owned.items())) for one in network.modules() for owned in (one._buffers, one._parameters)]
    try:
        with preserve_modes(network):
            yield
    finally:
        for owned, before in owners:
            for name, tensor in before.items():
                if name not in owned or owned[name] is not tensor:
                    owned[name] = tensor  # type: ignore[assignment]
        for tensor, memory, value in values:
            tensor.data = memory
            # An expanded buffer can be compared, but not written.
            if value.layout != torch.strided or not torch.equal(memory, value):
                memory.copy_(value)


def _tensors(network: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    return itertools.chain(network.named_parameters(), network.named_buffers())
