"""Refuses an optimiser that may write the weights from its own copy, unless `weight_copies` is declared.

Such a copy undoes each mean. No behaviour tells it apart from ordinary training on unlike data, so the user must say.
"""

from collections.abc import Iterable
from typing import Any

import torch

from degan.errors import UsageError
from degan.features.script.live_objects import instances
from degan.features.script.tensors import Networks, tensors_of

# The optimisers of these modules hold no copy, or only wrap another optimiser, which is checked by itself.
WITHOUT_COPIES = ("torch.", "accelerate.", "lightning", "pytorch_lightning.", "opacus.", "transformers.optimization")
FIX = (
    "declare the copy, as weight_copies=masters or weight_copies=lambda p: optimiser.state[p][KEY], or that there is "
    "none by weight_copies=False"
)


def parameters_of(optimiser: Any) -> set[torch.Tensor]:
    return {one for group in getattr(optimiser, "param_groups", ()) for one in group["params"]}


def optimisers_of(networks: Networks, kind: Any) -> list[Any]:
    """The live optimisers of a class that train a parameter of these networks."""
    weights = set(tensors_of(networks).values())
    return [one for one in instances(kind) if weights & parameters_of(one)]


def check_no_copies(networks: Networks, shared: Iterable[str]) -> None:
    """Raises UsageError: an optimiser of the shared parameters with these names may keep a copy of them."""
    tensors = tensors_of(networks)
    weights = {tensors[name] for name in shared}
    optimisers = [(one, parameters_of(one)) for one in instances(torch.optim.Optimizer)]
    for optimiser, parameters in optimisers:
        if weights & parameters and not type(optimiser).step.__module__.startswith(WITHOUT_COPIES):
            raise UsageError(
                f"weight_copies: {type(optimiser).__name__} is not from torch.optim, so it may keep a copy of the "
                f"weights, which would undo the averaging; {FIX}"
            )

    for name, network in networks.items():
        own = weights & set(network.parameters())
        if not own or any(own & parameters for _, parameters in optimisers):
            continue
        for optimiser, parameters in optimisers:
            if parameters.isdisjoint(tensors.values()) and _count_values(parameters) == _count_values(own):
                raise UsageError(
                    f"weight_copies: no optimiser has the parameters of {name!r}, but your {type(optimiser).__name__} "
                    f"has as many other values, such as master weights, which would undo the averaging; {FIX}"
                )


def _count_values(tensors: Iterable[torch.Tensor]) -> int:
    return sum(one.numel() for one in tensors if not torch.nn.parameter.is_lazy(one))
