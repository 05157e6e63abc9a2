"""Keeps the singular vectors of torch's spectral normalisation fitted to weights that degan has averaged.

In evaluation mode such a layer divides its weight W by u' W v, where the buffers u and v estimate W's first singular
vectors. A mean of unit vectors is shorter than 1 and belongs to no weight, so the layer would scale by any factor.

| weights | their vectors |
| --- | --- |
| an EMA | follow the EMA's own weights by power iteration (`SpectralLayer.iterate`) |
| a mean of workers, or an EMA that an earlier version stored | are computed again (`refit`) |

Both `torch.nn.utils.parametrizations.spectral_norm` and the older hook are covered. Weight normalisation has only
parameters, which may be averaged.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from degan.utils.device_backend import aligned

# The power iterations for a weight that has changed entirely.
ITERATIONS = 30
# A vector whose length is further from 1 has been averaged.
LENGTH_TOLERANCE = 1e-4


class SpectralLayer(NamedTuple):
    """One normalised weight.

    Attributes:
        owner, u_key, v_key: the module that has the vectors, and their names there.
        matrix: returns the weight before its normalisation, (len(u), len(v)).
    """

    owner: nn.Module
    u_key: str
    v_key: str
    matrix: Callable[[], torch.Tensor]

    @property
    def u(self) -> torch.Tensor:
        return self.owner.get_buffer(self.u_key)

    @property
    def v(self) -> torch.Tensor:
        return self.owner.get_buffer(self.v_key)

    @property
    def is_averaged(self) -> bool:
        tolerance = max(LENGTH_TOLERANCE, torch.finfo(self.u.dtype).eps)
        return any(abs(float(one.float().norm()) - 1) > tolerance for one in (self.u, self.v))

    @torch.no_grad()
    def iterate(self, start: torch.Tensor, iterations: int, dtype: torch.dtype = torch.float32) -> None:
        """Set the vectors by power iteration from `start`, an estimate of v."""
        matrix = self.matrix().to(dtype)
        # Vectors of opposite signs have cancelled; the longest row is never orthogonal to all rows.
        longest_row = matrix.index_select(0, matrix.norm(dim=1).argmax()[None])[0]
        v = torch.where(start.norm() > 0.5, start.to(dtype), longest_row)
        for _ in range(iterations):
            u = F.normalize(matrix @ v, dim=0)
            v = F.normalize(u @ matrix, dim=0)
        self.u.data.copy_(u)
        self.v.data.copy_(v)


def normalised_weights(layers: Sequence[nn.Module]) -> dict[nn.Module, torch.Tensor]:
    """The `weight` of layers that have only `parametrizations.spectral_norm`, and in training its power iteration.

    Weights of one shape are normalised together, in float32. Each by itself would take over twenty small operators.
    """
    groups: dict[tuple[torch.Size, bool], list[nn.Module]] = defaultdict(list)
    chains: dict[nn.Module, Any] = {layer: layer.get_submodule("parametrizations.weight") for layer in layers}
    for layer, chain in chains.items():
        groups[chain.original.shape, chain.training].append(layer)

    weights: dict[nn.Module, torch.Tensor] = {}
    for (shape, is_training), group in groups.items():
        matrices = torch.stack([chains[layer].original for layer in group]).flatten(2)  # (layers, outputs, inputs)
        with torch.autocast(matrices.device.type, enabled=False):
            u, v = _singular_vectors(matrices.detach(), [chains[layer][0] for layer in group], is_training)
            normalised = matrices / torch.bmm(u, torch.bmm(matrices, v.mT))
        weights.update(zip(group, map(aligned, normalised.view(-1, *shape)), strict=True))
    return weights


def _singular_vectors(
    matrices: torch.Tensor, norms: Sequence[_SpectralNorm], iterates: bool
) -> tuple[torch.Tensor, torch.Tensor]:
    """Copies of the vectors, (layers, 1, outputs) and (layers, 1, inputs)."""
    v = torch.stack([norm._v for norm in norms])[:, None]
    if not iterates:
        return torch.stack([norm._u for norm in norms])[:, None], v
    u = F.normalize(torch.bmm(matrices, v.mT).mT, dim=2)
    v = F.normalize(torch.bmm(u, matrices), dim=2)
    torch._foreach_copy_([norm._u for norm in norms] + [norm._v for norm in norms], [*u[:, 0], *v[:, 0]])
    return u, v


def layers_of(network: nn.Module) -> list[SpectralLayer]:
    """The weights of a network that have spectral normalisation."""
    layers = []
    for module in network.modules():
        if isinstance(module, ParametrizationList):
            # A weight of one dimension is normalised exactly, and has no vectors.
            layers += [
                SpectralLayer(one, "_u", "_v", functools.partial(_parametrized_matrix, module, one))
                for one in module
                if isinstance(one, _SpectralNorm) and hasattr(one, "_u")
            ]
        layers += [
            SpectralLayer(module, f"{hook.name}_u", f"{hook.name}_v", functools.partial(_hooked_matrix, module, hook))
            for hook in module._forward_pre_hooks.values()
            if isinstance(hook, SpectralNorm)
        ]
    return layers


def _parametrized_matrix(chain: ParametrizationList, norm: _SpectralNorm) -> torch.Tensor:
    names = ["original"] if chain.is_tensor else [f"original{index}" for index in range(chain.ntensors)]
    inputs = [getattr(chain, name) for name in names]
    for earlier in chain:
        if earlier is norm:
            break
        inputs = [earlier(*inputs)]
    return norm._reshape_weight_to_matrix(inputs[0])


def _hooked_matrix(module: nn.Module, hook: SpectralNorm) -> torch.Tensor:
    return hook.reshape_weight_to_matrix(getattr(module, f"{hook.name}_orig"))


def refit(layers: Iterable[SpectralLayer]) -> None:
    """Compute the vectors that have been averaged again; all others stay bitwise as they are."""
    for layer in layers:
        if layer.is_averaged:
            # In float64, so that workers with different CPUs round to the same values. mps has none.
            layer.iterate(layer.v, ITERATIONS, torch.float32 if layer.v.is_mps else torch.float64)


@torch.no_grad()
def refit_loaded(network: nn.Module) -> None:
    """Like `refit`, for a network that is handed out. The older hooks renew `weight` only in a pass, so renew it."""
    refit(layers_of(network))
    for module in network.modules():
        for hook in module._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm):
                setattr(module, hook.name, hook.compute_weight(module, do_power_iteration=False))
            elif isinstance(hook, WeightNorm):
                setattr(module, hook.name, hook.compute_weight(module))
