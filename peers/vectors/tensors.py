"""Copies a network's tensors into one flat float32 vector, and back.

This module does not import torch; it only calls the tensors' methods. A tensor may be on any device and have any
floating-point dtype. Values are written in place, so parameters and optimiser state remain the same objects.
"""

import hashlib
import itertools
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from peers.errors import SetupError
from peers.types import Slice


class Tensors:
    """The floating-point tensors of a network or collection. Integer tensors, such as batch counts, are skipped.

    Args:
        module: a `torch.nn.Module`, whose parameters and persistent buffers are used, or a list or dict of tensors.

    Attributes:
        values: the flat float32 (size,) vector, as of the last `read` or `write`.
        dtypes: the size and the dtype's name of each tensor in it, as of the start.

    Raises:
        SetupError: there is nothing to average, or a tensor cannot be averaged.
    """

    def __init__(self, module: Any):
        self._module = as_container(module)
        tensors = self._tensors()
        sizes = [tensor.numel() for tensor in tensors.values()]
        if not sum(sizes):
            raise SetupError("`module` has no floating-point values, so there is nothing to average")
        self.dtypes = [(tensor.numel(), str(tensor.dtype).removeprefix("torch.")) for tensor in tensors.values()]
        # A tensor on the CPU and an array that share their memory.
        first = next(iter(tensors.values()))
        flat = (first.to_local() if is_sharded(first) else first).new_empty(sum(sizes), device="cpu").float()
        self.values: np.ndarray = flat.numpy()
        pieces = zip(tensors.items(), flat.split(sizes), strict=True)
        self._parts = {name: piece.view(tensor.shape) for (name, tensor), piece in pieces}
        self.read()
        for name, part in self._parts.items():
            if not part.isfinite().all():
                raise SetupError(
                    f"`module`: {name} has infinite or NaN values, which cannot be averaged; register a mask with "
                    "persistent=False, or pass a list of the tensors to average"
                )

    def __str__(self) -> str:
        """Return a description that is equal for equal names and shapes."""
        shapes = [(name, tuple(part.shape)) for name, part in self._parts.items()]
        checksum = hashlib.sha256(repr(shapes).encode()).hexdigest()[:8]
        return f"{self.values.size:,} values in {len(shapes)} tensors (checksum of names and shapes {checksum})"

    def spans(self) -> list[tuple[Slice, bool]]:
        """The consecutive spans of `values`, and whether each holds a module's buffers instead of its parameters."""
        named = self._module.named_buffers(remove_duplicate=False) if _is_module(self._module) else ()
        buffers = {name for name, _ in named}
        spans: list[tuple[Slice, bool]] = []
        for is_buffer, names in itertools.groupby(self._parts, buffers.__contains__):
            start = spans[-1][0].stop if spans else 0
            spans.append((Slice(start, start + sum(self._parts[name].numel() for name in names)), is_buffer))
        return spans

    def parameter_spans(self) -> list[Slice]:
        """The spans of `values` that are known to hold weights. A `state_dict` does not tell them from buffers."""
        spans: list[Slice] = []
        start = 0
        for tensor in float_tensors(self._module).values():
            # A frozen parameter may be trained later.
            if tensor.requires_grad or any(kind.__name__ == "Parameter" for kind in type(tensor).__mro__):
                first = spans.pop().start if spans and spans[-1].stop == start else start
                spans.append(Slice(first, start + tensor.numel()))
            start += tensor.numel()
        return spans

    def originals(self) -> list[Any]:
        """The tensors that are averaged."""
        return list(float_tensors(self._module).values())

    def constants(self) -> dict[str, str]:
        """A digest of each persistent buffer that is not averaged, such as a permutation, except for counters."""
        named = self._module.state_dict() if _is_module(self._module) else {}
        return {
            name: hashlib.sha256(one.cpu().numpy().tobytes()).hexdigest()[:16]
            for name, one in named.items()
            if _is_tensor(one) and not (one.is_floating_point() or one.is_quantized or one.is_sparse or is_sharded(one))
            if one.numel() > 1 and not name.endswith("_extra_state")
        }

    def read(self) -> np.ndarray:
        """Copy the current values into `values`, and return that array.

        Raises:
            SetupError: a tensor's shape has changed.
        """
        for name, tensor in self._checked_tensors().items():
            self._parts[name].copy_(copyable(tensor, self._parts[name]))
        return self.values

    def write(self, values: np.ndarray) -> None:
        """Copy float32 (size,) into the tensors, rounding to each dtype. Raises the same errors as `read`."""
        np.copyto(self.values, values)
        for name, tensor in self._checked_tensors().items():
            tensor.copy_(copyable(self._parts[name], tensor))

    def tensor_of(self, values: np.ndarray) -> Any:
        """Return a float32 tensor on the CPU with a copy of the values."""
        return next(iter(self._parts.values())).new_tensor(values)

    def _checked_tensors(self) -> dict[str, Any]:
        tensors = self._tensors()
        for name in sorted(tensors.keys() | self._parts.keys()):
            before, now = (tuple(found[name].shape) if name in found else "absent" for found in (self._parts, tensors))
            if before != now:
                raise SetupError(
                    f"`module`: the shape of {name} was {before} at the start and is {now} now; all workers average "
                    "the same tensors, so shapes must not change"
                )
        return tensors

    def _tensors(self) -> dict[str, Any]:
        return {name: tensor.detach() for name, tensor in float_tensors(self._module).items()}


def copyable(source: Any, target: Any) -> Any:
    """Return the source such that `target.copy_` changes its device or its dtype, but not both.

    On MPS, a copy that does both can give wrong values (pytorch/pytorch#194344). So the host converts.
    """
    if source.dtype == target.dtype or source.device == target.device:
        return source
    return source.cpu() if target.is_cpu else source.cpu().to(target.dtype)


def as_container(module: Any) -> Any:
    """A `module` that can be read again, unlike the iterator `net.parameters()`. Raises SetupError."""
    is_container = _is_module(module) or isinstance(module, Mapping)
    if not is_container and (not isinstance(module, Iterable) or _is_tensor(module)):
        kind = type(module).__name__
        raise SetupError(f"`module` must be a torch.nn.Module, or a list or dict of tensors, but is of type {kind}")
    if _is_module(module) and any(hasattr(one, "_fsdp_flattened") for _, one in module.named_parameters()):
        raise SetupError(
            "`module` uses FullyShardedDataParallel, whose weights cannot be averaged in place; use "
            "torch.distributed.fsdp.fully_shard (FSDP2)"
        )
    return module if is_container else list(module)


def float_tensors(module: Any) -> dict[str, Any]:
    """Return the floating-point tensors by name. A shared tensor appears under its first name.

    They are looked up on every call, because moving a module to another device or dtype replaces its buffers.
    """
    if _is_module(module):
        # A state dict may also hold values that are not tensors.
        named = {name: one for name, one in module.state_dict(keep_vars=True).items() if _is_tensor(one)}
    elif isinstance(module, Mapping):
        named = {str(name): one for name, one in module.items()}
    else:
        named = {f"tensor {index}": one for index, one in enumerate(module)}
    tensors = {}
    seen_ids = set()
    for name, tensor in named.items():
        _check_tensor(name, tensor)
        if tensor.is_floating_point() and id(tensor) not in seen_ids:
            seen_ids.add(id(tensor))
            tensors[name] = tensor
    return tensors


def is_sharded(value: Any) -> bool:
    return _is_tensor(value) and hasattr(value, "device_mesh")


def _check_tensor(name: str, tensor: Any) -> None:
    """Raise SetupError for a non-tensor, an unmaterialised tensor, or a complex tensor."""
    if not _is_tensor(tensor):
        raise SetupError(
            f"`module`: {name} is not a tensor but of type {type(tensor).__name__}; pass arrays as `values`"
        )
    # The parameters of lazy layers can be materialised later.
    if tensor.is_meta or hasattr(tensor, "materialize"):
        raise SetupError(
            f"`module`: {name} has no values yet (on the device meta, or in a lazy layer); load the weights first"
        )
    if tensor.is_complex():
        raise SetupError(
            f"`module`: {name} has complex numbers; pass a list of tensors that includes its .real and .imag"
        )


def _is_module(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "named_parameters")


def _is_tensor(value: Any) -> bool:
    return hasattr(value, "is_floating_point") and hasattr(value, "detach")
