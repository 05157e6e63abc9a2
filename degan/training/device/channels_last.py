"""Keeps the channels-last memory format of the user's weights in every pass.

The learner's vector has all tensors in row-major order, whatever their format: checkpoints, peers and algorithms rely
on that. So such a weight and its gradient have a second buffer, which replaces the view of the vector during forward
and backward passes.
"""

import contextlib
from collections.abc import Iterable, Iterator

import torch
from torch import nn
from torch.nn.parameter import is_lazy

FORMATS = {4: torch.channels_last, 5: torch.channels_last_3d}


class ChannelsLast:
    """The channels-last weights of some networks; falsy if there are none.

    Args:
        networks: the networks, already on their device, before their parameters become views of a vector.
    """

    def __init__(self, networks: Iterable[nn.Module]):
        parameters = [one for network in networks for one in network.parameters() if one.requires_grad]
        self._buffers = {
            one: (torch.empty_like(one.data), torch.empty_like(one.data))
            for one in parameters
            if _is_channels_last(one)
        }

    def __bool__(self) -> bool:
        return bool(self._buffers)

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """A context in which these weights and their gradients are channels-last. Writes to them persist."""
        views = {parameter: (parameter.data, parameter.grad) for parameter in self._buffers}
        for parameter, (values, gradient) in self._buffers.items():
            parameter.data = values.copy_(parameter.data)
            if parameter.grad is not None:
                parameter.grad = gradient.copy_(parameter.grad).detach()
        try:
            yield
        finally:
            for parameter, (values, view) in views.items():
                # If the shape has changed, `Flat` raises an error later.
                if parameter.shape == values.shape:
                    new_grad, parameter.grad = parameter.grad, None
                    parameter.data = values.copy_(parameter.data)
                    parameter.grad = new_grad if new_grad is None or view is None else view.copy_(new_grad.detach())


def _is_channels_last(weight: torch.Tensor) -> bool:
    if is_lazy(weight) or weight.dim() not in FORMATS:
        return False
    # A 1 x 1 kernel is contiguous in both formats, and only its strides distinguish them.
    row_major = torch.empty(weight.shape, device="meta").stride()
    return weight.is_contiguous(memory_format=FORMATS[weight.dim()]) and weight.stride() != row_major
