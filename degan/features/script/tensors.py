"""The tensors of a script's networks, by their names in a checkpoint: which are shared, and whether they still fit.

| tensor | |
| --- | --- |
| a parameter that needs a gradient at the start | shared |
| a saved buffer of floats, such as a running mean | shared |
| BatchNorm's count of batches | shared as a counter |
| a parameter that is frozen at the start | never sent; the same at all sites, and must not change |
| one that `keep_local` names, and any other buffer | local to this site |

A tensor is looked up by its name each time, because a script may move or cast its networks.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import torch
from torch import nn
from torch.nn.parameter import is_lazy

from degan.errors import SettingsError, UsageError
from degan.training.frozen import digest_of
from degan.training.keep_local import local_tensors
from degan.training.names import CLASSIFIER

Tensors = dict[str, torch.Tensor]

# By module and class, the attribute in which a wrapper holds its network.
WRAPPERS = {
    ("torch.nn.parallel", "DistributedDataParallel"): "module",
    ("torch.nn.parallel", "DataParallel"): "module",
    ("torch._dynamo.eval_frame", "OptimizedModule"): "_orig_mod",
    ("opacus.grad_sample.gsm_base", "AbstractGradSampleModule"): "_module",
}
BATCH_COUNT = "num_batches_tracked"
# All counters are sent in one message header.
MAX_COUNTERS = 200
# A buffer with larger values is a mask, whose mean may not be finite.
MAX_STATISTIC = 1e19
# How many values a checksum adds at a time.
SUM_BLOCK = 2**21
# Bounds of a layout that comes from another machine.
MAX_LAYOUT_BYTES, MAX_VALUES = 2**24, 2**36


class SharedTensor(NamedTuple):
    """A shared tensor: its names, several if it is tied, its shape, and its dtype name, such as `float32`."""

    names: tuple[str, ...]
    shape: tuple[int, ...]
    dtype: str

    @property
    def size(self) -> int:
        """Its number of float32 values."""
        return math.prod(self.shape) * (2 if self.dtype.startswith("complex") else 1)


class Layout(NamedTuple):
    """The shared tensors in the order of their vectors, and the digest of the frozen ones ("" for none)."""

    trained: tuple[SharedTensor, ...]
    statistics: tuple[SharedTensor, ...]
    counters: tuple[str, ...]
    frozen: str

    @property
    def digest(self) -> str:
        """The digest of the names and shapes; sites may use different dtypes."""
        entries = [[(one.names, one.shape) for one in group] for group in (self.trained, self.statistics)]
        return hashlib.sha256(repr((entries, self.counters)).encode()).hexdigest()[:16]

    def packed(self) -> bytes:
        """Compress the layout, to be sent with the final model."""
        return zlib.compress(msgspec.json.encode(self))

    @classmethod
    def unpacked(cls, data: bytes) -> Layout:
        """The inverse of `packed`. Raises ValueError: the data is invalid."""
        try:
            layout = msgspec.json.decode(zlib.decompressobj().decompress(data, MAX_LAYOUT_BYTES), type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise ValueError(f"invalid layout of a script's tensors: {error}") from None
        entries = (*layout.trained, *layout.statistics)
        are_tensors = all(
            one.names and min(one.shape, default=0) >= 0 and isinstance(vars(torch).get(one.dtype), torch.dtype)
            for one in entries
        )
        if not are_tensors or sum(one.size for one in entries) > MAX_VALUES:
            raise ValueError("invalid layout of a script's tensors")
        return layout


def networks_of(model: object) -> dict[str, nn.Module]:
    """The networks of `degan.rounds` by name, without their wrappers. Raises UsageError."""
    networks: Mapping[Any, Any] = model if isinstance(model, Mapping) else {CLASSIFIER: model}
    if not networks:
        raise UsageError("model: the dict is empty; give at least one network")
    for name, network in networks.items():
        if not isinstance(network, nn.Module):
            raise UsageError(f"model: expected a torch.nn.Module or a dict of them, found {type(network).__name__}")
        if not isinstance(name, str) or not name.isidentifier():
            raise UsageError(f"model: the name {name!r} of a network must be an identifier, such as 'generator'")
    return {name: unwrap(network) for name, network in networks.items()}


def unwrap(module: nn.Module) -> nn.Module:
    """The network inside DistributedDataParallel, `torch.compile` and similar wrappers."""
    while (inner := _inner_name(module)) is not None:
        module = getattr(module, inner)
    return module


def _inner_name(module: nn.Module) -> str | None:
    for (module_name, name), inner in WRAPPERS.items():
        # A wrapper whose module was never imported is not in use.
        if isinstance(module, getattr(sys.modules.get(module_name), name, ())):
            return inner
    return None


def _walk(module: nn.Module, name: str, path: str = "") -> Iterator[tuple[str, str, torch.Tensor]]:
    """Yield each saved tensor with its name, which leaves out the wrappers, and with its path in the network."""
    if (inner := _inner_name(module)) is not None:
        yield from _walk(getattr(module, inner), name, f"{path}{inner}.")
        return
    unsaved = getattr(module, "_non_persistent_buffers_set", ())
    for key, tensor in (*module._parameters.items(), *module._buffers.items()):
        # A sparse constant, such as a graph, can be neither averaged nor saved.
        if tensor is not None and key not in unsaved and (tensor.layout == torch.strided or tensor.requires_grad):
            yield f"{name}.{key}", path + key, tensor
    for key, child in module._modules.items():
        if child is not None:
            yield from _walk(child, f"{name}.{key}", f"{path}{key}.")


def tensors_of(networks: Mapping[str, nn.Module]) -> Tensors:
    """All saved tensors as NETWORK.TENSOR; no copies."""
    return {name: tensor for network, module in networks.items() for name, _, tensor in _walk(module, network)}


def local_names(networks: Mapping[str, nn.Module], patterns: Sequence[str], is_strict: bool = True) -> set[str]:
    """The names of the tensors that `keep_local` names. Raises SettingsError: a pattern matches none, if strict."""
    names: set[str] = set()
    for pattern in patterns:
        with contextlib.nullcontext() if is_strict else contextlib.suppress(SettingsError):
            paths = local_tensors([pattern], networks)
            for network, module in networks.items():
                names.update(name for name, path, _ in _walk(module, network) if path in paths[network])
    return names


def _check_usable(name: str, tensor: torch.Tensor) -> None:
    if is_lazy(tensor) or tensor.is_meta:
        raise UsageError(f"{name} has no values yet; call the model once, or load its weights, before degan.rounds")
    if tensor.layout != torch.strided:
        raise UsageError(f"{name} is a sparse parameter, and only dense ones are shared; make it dense, or freeze it")
    if hasattr(tensor, "device_mesh") or hasattr(tensor, "_fsdp_flattened") or hasattr(tensor, "ds_id"):
        raise UsageError(f"{name} is sharded over the ranks, and rank 0 needs all of it; use DistributedDataParallel")


class ScriptTensors:
    """The tensors of a script's networks, as they are when its loop begins.

    Args:
        networks: as from `networks_of`; also an attribute.
        keep_local: the patterns of the setting.

    Attributes:
        layout: the layout of the shared tensors.
        frozen: the names of the frozen parameters that are not local.

    Raises:
        UsageError: a tensor cannot be shared, nothing is trained, or a pattern matches nothing.
    """

    def __init__(self, networks: dict[str, nn.Module], keep_local: Sequence[str] = ()):
        self.networks = networks
        tensors = tensors_of(networks)
        for name, tensor in tensors.items():
            _check_usable(name, tensor)
        local = local_names(networks, keep_local)

        parameters = {id(one) for module in networks.values() for one in module.parameters()}
        if not any(one.requires_grad for one in tensors.values() if id(one) in parameters):
            raise UsageError("all parameters of the model are frozen; call requires_grad_(True) before degan.rounds")
        shared = {name: one for name, one in tensors.items() if name not in local}
        weights = {name: one for name, one in shared.items() if id(one) in parameters}
        buffers = {name: one for name, one in shared.items() if name not in weights}

        self.frozen = [name for name, one in weights.items() if not one.requires_grad]
        self.layout = Layout(
            trained=_shared_tensors({name: one for name, one in weights.items() if one.requires_grad}),
            statistics=_shared_tensors({name: one for name, one in buffers.items() if _is_statistic(one)}),
            counters=tuple(name for name in buffers if name.endswith(f".{BATCH_COUNT}"))[:MAX_COUNTERS],
            frozen=digest_of({name: tensors[name] for name in self.frozen}),
        )
        self._shapes = {name: tuple(one.shape) for name, one in tensors.items()}
        self._frozen_checksums = bit_checksums([tensors[name] for name in self.frozen])

    def now(self) -> Tensors:
        """As `tensors_of`. Raises UsageError: a tensor was added, removed or reshaped."""
        tensors = tensors_of(self.networks)
        shapes = {name: tuple(one.shape) for name, one in tensors.items()}
        if shapes != self._shapes:
            name = min(one for one in shapes.keys() | self._shapes.keys() if shapes.get(one) != self._shapes.get(one))
            before, after = (str(one.get(name, "not there")) for one in (self._shapes, shapes))
            raise UsageError(
                f"{name} was {before} when the loop began, and now it is {after}; build the whole model before the loop"
            )
        return tensors

    def check_frozen(self, tensors: Tensors) -> None:
        """Refuse frozen parameters that have changed: the sites would silently diverge. Raises UsageError."""
        sums = zip(
            self.frozen, bit_checksums([tensors[name] for name in self.frozen]), self._frozen_checksums, strict=True
        )
        changed = [name for name, now, before in sums if now != before]
        if changed:
            raise UsageError(
                f"{changed[0]} was frozen when the loop began, so it is not shared, and it has changed since; unfreeze "
                "or cast it before the loop, or name it in keep_local"
            )


def _shared_tensors(tensors: Tensors) -> tuple[SharedTensor, ...]:
    names: dict[int, list[str]] = {}
    for name, tensor in tensors.items():
        names.setdefault(id(tensor), []).append(name)
    return tuple(
        SharedTensor(tuple(group), tuple(tensors[group[0]].shape), str(tensors[group[0]].dtype).removeprefix("torch."))
        for group in names.values()
    )


def _is_statistic(buffer: torch.Tensor) -> bool:
    return buffer.is_floating_point() and bool((buffer.float().abs() < MAX_STATISTIC).all())


@torch.no_grad()
def bit_checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """The sum of each tensor's bits, as integers. It is computed where the tensor is, and detects nearly any change."""
    widths = {1: torch.int8, 2: torch.int16}
    bits = (one.detach().reshape(-1).contiguous().view(widths.get(one.element_size(), torch.int32)) for one in tensors)
    # In blocks, because the sum first converts its input.
    sums = [sum(block.sum(dtype=torch.int64) for block in one.split(SUM_BLOCK)) for one in bits]
    return [int(one) for one in sums]
