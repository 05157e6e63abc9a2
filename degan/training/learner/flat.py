"""The one place that converts between modules and flat vectors.

`Flat` moves the parameters that a module trains into one tensor, and the module's own tensors become views of it. So
an optimiser works on a single tensor, and the exchange sees plain float32 numpy arrays. `degan.training.device.layout`
aligns the views, and leaves the padding out of those arrays.

The tensors that `keep_local` names form a second vector, `Flat.local`, which no exchange sees.

A module may be user code, which replaces tensors: in `forward`, in a callback, by `module.half()`. So a tensor is
looked up by its name, in the module as it is now. Invariants:

| tensor of a module | |
| --- | --- |
| a parameter that needs a gradient | is a view of `values`; a replaced one becomes a view again, with its new values |
| a running statistic: a buffer of floats that is saved | is read by `statistics` and written by `load_statistics` |
| any other: a frozen parameter, integers, infinities | stays at this worker; `others` lists it |

A module that breaks these invariants is refused with an error that names the tensor.
"""

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parameter import is_lazy

from degan.errors import UsageError
from degan.models import spectral
from degan.models.evaluating import preserve_modes
from degan.training.device.host_inputs import Scalar, on_host
from degan.training.device.layout import Layout
from degan.training.device.transfers import to_device


@dataclass(slots=True)
class _ParameterSlot:
    """A slot of a module that holds a trained parameter.

    Attributes:
        owner, key: the submodule's `_parameters` dict, and the parameter's key in it.
        parameter: the parameter that was last seen there.
        values, gradient: the parameter's slices of the flat tensors.
    """

    name: str
    owner: dict[str, nn.Parameter | None]
    key: str
    parameter: nn.Parameter
    values: torch.Tensor
    gradient: torch.Tensor

    def connect(self, parameter: nn.Parameter) -> None:
        """Make the parameter and its gradient views of the vectors."""
        parameter.grad = None
        parameter.data = self.values
        # An alias, because `module.half()` changes the gradient in place.
        parameter.grad = self.gradient.detach()
        self.parameter = parameter


class Group:
    """Some tensors of a module: the parameters as views of one vector, and the running statistics.

    Args:
        module: its parameters are replaced in place; move the module to its device first.
        parameters: the trainable parameters of this group.
        statistics: the names of the buffers of this group.
        values, gradient: memory to use, for several modules in one vector; allocated if omitted. Its padding is zeros.

    Attributes:
        values: float32 (layout.padded_size,), a leaf whose `.grad` collects the module's gradients.
        gradient: that `.grad`.
        dense_values, dense_gradient: the same without the padding, float32 (size,).
        layout: the parameters' places, in module order.
        places: the module slots that hold the parameters; a tied parameter has several, which share one slice.
        spectral_layers: the spectrally normalised weights whose singular vectors are among the statistics.
    """

    def __init__(
        self,
        module: nn.Module,
        parameters: list[nn.Parameter],
        statistics: list[str],
        values: torch.Tensor | None = None,
        gradient: torch.Tensor | None = None,
    ):
        self.layout = Layout(one.shape for one in parameters)
        if values is None:
            values = torch.zeros(self.layout.padded_size, device=next(module.parameters()).device)
        for view, parameter in zip(self.layout.views(values), parameters, strict=True):
            view.copy_(parameter.detach())
        self.values = nn.Parameter(values)
        self.gradient = torch.zeros_like(values) if gradient is None else gradient.zero_()
        self.values.grad = self.gradient
        self.dense_values = self.layout.dense(self.values.data)
        self.dense_gradient = self.layout.dense(self.gradient)
        self.places = list(self._make_slots(module, parameters))
        for slot in self.places:
            slot.connect(slot.parameter)

        self.buffers = {path: _owner(module, path) for path in statistics}
        self._statistics_sizes = [_buffer(owner, key).numel() for owner, key in self.buffers.values()]
        held = set(self.buffers.values())
        self.spectral_layers = [one for one in spectral.layers_of(module) if (one.owner, one.v_key) in held]

    def _make_slots(self, module: nn.Module, parameters: list[nn.Parameter]) -> Iterator[_ParameterSlot]:
        pairs = zip(self.layout.views(self.values.data), self.layout.views(self.gradient), strict=True)
        views = dict(zip(parameters, pairs, strict=True))
        for path, parameter in module.named_parameters(remove_duplicate=False):
            if parameter in views:
                owner, key = _owner(module, path)
                values, gradient = views[parameter]
                yield _ParameterSlot(path, owner._parameters, key, parameter, values, gradient)

    @functools.cached_property
    def size(self) -> int:
        """Number of trained parameters."""
        return self.layout.size

    @property
    def statistics_size(self) -> int:
        return sum(self._statistics_sizes)

    @functools.cached_property
    def is_empty(self) -> bool:
        return not self.places and not self.buffers

    @torch.no_grad()
    def statistics(self) -> torch.Tensor:
        """BatchNorm's running statistics and similar buffers, in module order: float32 (statistics,); a copy."""
        buffers = [_buffer(owner, key) for owner, key in self.buffers.values()]
        # Most have one dimension already, and a view takes longer than its copy.
        parts = [one if one.dim() == 1 else one.reshape(-1) for one in buffers]
        return torch.cat(parts).float() if parts else self.values.new_zeros(0)

    @torch.no_grad()
    def load_statistics(self, values: torch.Tensor) -> None:
        """The inverse of `statistics`."""
        buffers = []
        for owner, key in self.buffers.values():
            buffer = _buffer(owner, key)
            if not buffer.is_contiguous():
                # The elements of an expanded tensor share memory.
                buffer.data = buffer.contiguous()
            # `data`, to bypass the version counter: a pending graph has saved the buffer, but does not need its values.
            buffers.append(buffer.data)
        if buffers:
            parts = zip(to_device(values, self.values.device).split(self._statistics_sizes), buffers, strict=True)
            torch._foreach_copy_(buffers, [one if to.dim() == 1 else one.view(to.shape) for one, to in parts])

    @torch.no_grad()
    def ema_update(self, other: Group, weight: Scalar) -> None:
        """One step of an EMA, over parameters and running statistics; singular vectors follow the new weights."""
        starts = [layer.v.clone() for layer in self.spectral_layers]
        self.values.data.lerp_(other.values.data, weight)
        self.load_statistics(self.statistics().lerp_(other.statistics(), weight))
        for layer, start in zip(self.spectral_layers, starts, strict=True):
            layer.iterate(start, max(1, math.ceil(weight * spectral.ITERATIONS)))


class Flat(Group):
    """A module whose parameters and gradients are views of flat tensors; calling it calls the module.

    As a `Group` it is the tensors that workers share.

    Args:
        module, values, gradient: as in `Group`.
        name: the module's name, for messages.
        local: the names of the tensors that stay at this worker.

    Attributes:
        local: the group of the local tensors.
        has_gradient: whether a backward pass has begun since the last step of the local parameters.
        call_fn: calls the module with its inputs; a learner adds its precision here.
        backs_up_frozen: whether `lent` copies the frozen parameters, to undo a change; they may be very large.

    Raises:
        UsageError: a tensor of the module cannot be trained or saved.
    """

    def __init__(
        self,
        module: nn.Module,
        values: torch.Tensor | None = None,
        gradient: torch.Tensor | None = None,
        name: str = "network",
        local: Collection[str] = (),
    ):
        self.module, self._name, self.local_names = module, name, local
        parameters = {path: one for path, one in module.named_parameters() if one.requires_grad}
        for path, parameter in parameters.items():
            self._check_trained(path, parameter)
        self._check_registered()
        self._initial_shapes = self._saved_shapes()
        self._has_trained = self.has_gradient = False
        self.backs_up_frozen = True
        self.call_fn: Callable[..., Any] = lambda module, *inputs: module(*inputs)

        statistics = [path for path, one in module.named_buffers() if self._is_statistic(path, one)]
        shared = [one for path, one in parameters.items() if path not in local]
        super().__init__(module, shared, [path for path in statistics if path not in local], values, gradient)
        local_parameters = [one for path, one in parameters.items() if path in local]
        self.local = Group(module, local_parameters, [path for path in statistics if path in local])
        self._slots, self._statistics = self.places + self.local.places, self.buffers | self.local.buffers

    # --- validation -------------------------------------------------------------------------------

    def _check_trained(self, path: str, parameter: nn.Parameter) -> None:
        if is_lazy(parameter):
            raise self._refusal(
                path, "has no shape yet; call its lazy layer in every forward pass, or use a layer with an input size"
            )
        if not parameter.is_leaf:
            # As in a copy that torch has made of a ScriptModule.
            parameter.detach_().requires_grad_()
        if parameter.grad is not None:
            raise self._refusal(path, "has a gradient already; return a new network in each call of your function")
        if parameter.dtype != torch.float32:
            raise self._refusal(path, f"is {_describe(parameter.dtype)}, and only float32 is trained; cast in forward")
        if not parameter.isfinite().all():
            raise self._refusal(path, "has values that are not finite; only a buffer may have them")

    def _check_registered(self) -> None:
        """Refuse trainable tensors that are not registered: a plain tensor, or layers in a plain list."""
        known = set(self.module.parameters())
        for path, submodule in self.module.named_modules():
            for attribute, value in vars(submodule).items():
                if any(one.is_leaf and one.requires_grad and one not in known for one in _tensors_in(value)):
                    why = "requires a gradient but is not a parameter; use nn.Parameter or nn.ModuleList, or freeze it"
                    raise self._refusal(f"{path}.{attribute}".strip("."), why)

    def check(self) -> None:
        """Refuse a module whose saved tensors have changed since the start: they could not be loaded or averaged.

        Raises:
            UsageError: names a tensor that was added, removed or reshaped.
        """
        now = self._saved_shapes()
        for path in sorted(now.keys() | self._initial_shapes.keys()):
            before, after = (_describe(shapes.get(path)) for shapes in (self._initial_shapes, now))
            if before != after:
                why = f"was {before} at the start, and now it is {after}; a network must keep the shapes of its tensors"
                raise self._refusal(path, why)

    def _saved_shapes(self) -> dict[str, tuple[int, ...]]:
        tensors = self.module.state_dict()
        for path, one in tensors.items():
            if not isinstance(one, torch.Tensor):
                raise self._refusal(path, f"is a {type(one).__name__}, and only tensors are saved")
        return {path: tuple(one.shape) for path, one in tensors.items()}

    def _refusal(self, path: str, why: str) -> UsageError:
        return UsageError(f"{self._name}.{path} {why}")

    # --- trained parameters -----------------------------------------------------------------------

    def __call__(self, *inputs: torch.Tensor | None) -> torch.Tensor:
        outputs: torch.Tensor = self.run(self.call_fn, *inputs)
        return outputs

    def run[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call `function(module, *arguments)`, which runs the module, and restore the views afterwards."""
        self._detach_statistics()
        outputs = function(self.module, *arguments)
        self.rebind_parameters()
        if self.module.training and not self._has_trained:
            self._has_trained = True
            self.check()
        return outputs

    def _detach_statistics(self) -> None:
        """Detach running statistics that were assigned with a graph, which would grow with each pass."""
        for owner, key in self._statistics.values():
            if (buffer := _buffer(owner, key)).requires_grad:
                owner._buffers[key] = buffer.detach()

    @contextlib.contextmanager
    def lent(self) -> Iterator[nn.Module]:
        """Lend the module to user code. Only changes to the weights persist, and with them changes to the buffers.

        Raises:
            UsageError: a tensor was removed or reshaped.
        """
        self._detach_statistics()
        guarded = self.untrained() if self.backs_up_frozen else dict(self.module.named_buffers())
        weights = self._weights()
        untrained = {path: one.detach().clone() for path, one in guarded.items()}
        with preserve_modes(self.module):
            yield self.module
        self.check()
        self.rebind_parameters()
        if torch.equal(self._weights(), weights):
            # A pass in training mode changes BatchNorm's statistics.
            for path, one in self.untrained().items():
                one.data = untrained.get(path, one.data)

    def _weights(self) -> torch.Tensor:
        return torch.cat([self.values.data, self.local.values.data])

    def rebind_parameters(self) -> None:
        """Turn all parameters back into views of the flat tensor, after user code has run.

        Raises:
            UsageError: a parameter was removed or reshaped.
        """
        for slot in self._slots:
            # A ScriptModule's mapping has no `get`.
            current = slot.owner[slot.key] if slot.key in slot.owner else None
            if current is not slot.parameter or current.data_ptr() != slot.values.data_ptr():
                self._rebind(slot, current)

    @torch.no_grad()
    def _rebind(self, slot: _ParameterSlot, current: nn.Parameter | None) -> None:
        if current is None or current.shape != slot.values.shape:
            self.check()
            raise self._refusal(slot.name, "is no longer a parameter; change a copy of the network")
        slot.values.copy_(current)
        current.requires_grad_(slot.parameter.requires_grad)
        slot.connect(current)

    def clear_gradient(self) -> None:
        """Zero the gradient in place, and let the module's passes add to it."""
        self.gradient.zero_()
        if self.local.size:
            self.local.gradient.zero_()
        on_host(functools.partial(self.note_gradient, True))
        for slot in self._slots:
            # `module.zero_grad()` sets it to None.
            if slot.parameter.grad is None:
                slot.parameter.grad = slot.gradient.detach()

    def note_gradient(self, has_gradient: bool) -> None:
        self.has_gradient = has_gradient

    @property
    def gradients(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The gradients of the shared and of the local parameters."""
        return self.gradient, self.local.gradient

    def rebind_gradients(self) -> None:
        """Turn all gradients back into views, after user code that may have called `zero_grad` and `backward`."""
        for slot in self._slots:
            current = slot.parameter.grad
            if current is None or current.is_sparse or current.data_ptr() != slot.gradient.data_ptr():
                slot.gradient.zero_()
                if current is not None:
                    slot.gradient.add_(current.detach())
                slot.parameter.grad = slot.gradient.detach()

    def freeze(self, is_frozen: bool) -> None:
        """Set whether backward passes leave this module's gradients unchanged."""
        for slot in self._slots:
            slot.parameter.requires_grad_(not is_frozen)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        self.freeze(True)
        try:
            yield
        finally:
            self.freeze(False)

    # --- running statistics and the rest ----------------------------------------------------------

    def _is_statistic(self, path: str, buffer: torch.Tensor) -> bool:
        # A mean or a variance starts with small values. A buffer beyond float16's range is a constant mask.
        owner, key = _owner(self.module, path)
        is_saved = key not in getattr(owner, "_non_persistent_buffers_set", ())
        return is_saved and buffer.is_floating_point() and bool(buffer.half().isfinite().all())

    def untrained(self) -> dict[str, torch.Tensor]:
        """All frozen parameters and buffers by name."""
        trained = {slot.name for slot in self._slots}
        tensors = itertools.chain(self.module.named_parameters(), self.module.named_buffers())
        return {path: one for path, one in tensors if path not in trained}

    def others(self) -> dict[str, torch.Tensor]:
        """The tensors by name that are neither trained nor running statistics."""
        return {path: one for path, one in self.untrained().items() if path not in self._statistics}

    @torch.no_grad()
    def copy_others(self, source: Flat) -> None:
        """Copy the tensors of `others` from another module of the same kind."""
        own = self.others()
        for path, one in source.others().items():
            if path in own:
                own[path].data = one.detach().clone()


def layout_of(module: nn.Module, but: Collection[str] = ()) -> Layout:
    """That of the trainable parameters as vectors, excluding the names in `but`."""
    return Layout((one.numel(),) for path, one in module.named_parameters() if one.requires_grad and path not in but)


def count_parameters(module: nn.Module) -> int:
    """Number of trainable parameters."""
    return layout_of(module).size


def _owner(module: nn.Module, path: str) -> tuple[nn.Module, str]:
    """The submodule that has a tensor, and the tensor's name there."""
    *submodules, key = path.split(".")
    return functools.reduce(getattr, submodules, module), key


def _buffer(owner: nn.Module, key: str) -> torch.Tensor:
    """A running statistic as it is now."""
    buffer = owner._buffers[key]
    assert buffer is not None, "a running statistic stays a tensor"
    return buffer


def _tensors_in(value: object) -> Iterator[torch.Tensor]:
    """The tensors of an attribute: itself, the parameters of a layer, and the same in a plain list or dict."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, nn.Module):
        yield from value.parameters()
    elif isinstance(value, dict | list | tuple):
        for one in value.values() if isinstance(value, dict) else value:
            if isinstance(one, torch.Tensor | nn.Module):
                yield from _tensors_in(one)


def to_numpy(values: torch.Tensor | np.ndarray) -> np.ndarray:
    """A float32 numpy array of the same values; on the CPU a view, not a copy."""
    return values if isinstance(values, np.ndarray) else values.detach().cpu().numpy()


def _describe(value: object) -> str:
    """Format a shape or a dtype for a message."""
    if isinstance(value, tuple):
        return " x ".join(map(str, value)) or "a single number"
    return "not there" if value is None else str(value).removeprefix("torch.")
