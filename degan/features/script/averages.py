"""What a script declares about its networks: their EMA copies (`ema=`), and toggled parameters (`trained=`).

| an EMA is given as | its tensors | for example |
| --- | --- | --- |
| a copy of a network | its own | `G_ema` |
| an object that holds such a copy | the copy's | `AveragedModel`, timm's `ModelEmaV3`, ema-pytorch |
| a list of tensors, or an object with `shadow_params` | named after the network that they fit | diffusers' `EMAModel` |

An EMA outside the model becomes one more network. Its tensors are paired with a network's by their order and shapes.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from degan.errors import UsageError
from degan.features.script.kept_state import as_list
from degan.features.script.tensors import Networks, Shadow, networks_of, tensors_of, unwrap

EMA = "ema"
# The attributes in which the EMA classes of common libraries hold their copy, and count their updates.
COPY_ATTRIBUTES = ("ema_model", "module", "ema")
COUNT_ATTRIBUTES = ("n_averaged", "optimization_step", "num_updates", "updates", "step")


class UpdateCount:
    """The number of updates of an EMA object, on which its decay depends. It has a `state_dict`, for a resume."""

    def __init__(self, owner: Any, attribute: str):
        self._owner = owner
        self._attribute = attribute

    @property
    def value(self) -> int:
        return int(getattr(self._owner, self._attribute))

    def state_dict(self) -> dict[str, int]:
        return {"updates": self.value}

    def load_state_dict(self, state: dict[str, int]) -> None:
        _assign(self._owner, self._attribute, state["updates"])
        # Without this flag, ema-pytorch would replace its copy by the model.
        if hasattr(self._owner, "initted"):
            _assign(self._owner, "initted", state["updates"] > 0)


def _assign(owner: Any, attribute: str, value: int) -> None:
    if isinstance(current := getattr(owner, attribute), torch.Tensor):
        current.fill_(value)
    else:
        setattr(owner, attribute, value)


def declare(model: object, ema: Any = None, trained: Any = None, copies: Collection[str] | None = None) -> Networks:
    """The networks of `degan.rounds`, with its arguments `ema` and `trained`.

    Args:
        copies: the networks that are EMAs without a declaration; by default each frozen network that equals a trained
            one.

    Raises:
        UsageError: an argument cannot be used.
    """
    given = networks_of(model)
    networks = dict(given)
    toggled = _toggled_parameters(given, trained)
    modules: list[nn.Module] = []
    counts: list[UpdateCount] = []
    for name, obj in by_name(ema).items():
        module = as_network(obj, given)
        modules.append(module)
        if module is not unwrap(obj):
            counts += [UpdateCount(obj, one) for one in COUNT_ATTRIBUTES if _is_count(getattr(obj, one, None))][:1]
        if not any(module is one for one in _submodules(networks)):
            if name in networks:
                raise UsageError(f"ema: the model has a network {name!r} too; give a dict with another name")
            networks |= networks_of({name: module})

    if copies is None:
        copies = [name for name, one in given.items() if one not in modules and _is_frozen_copy(one, given, toggled)]
    copies = [name for name in copies if name in given]
    modules += [given[name] for name in copies]
    return Networks(networks, toggled, _sources(networks, modules, toggled), copies, counts)


def as_network(obj: Any, networks: Mapping[str, nn.Module]) -> nn.Module:
    """The network with the tensors of an EMA of one of `networks`. Raises UsageError: the object is not an EMA."""
    obj = unwrap(obj)
    if type(obj) not in {type(one) for one in networks.values() if one is not obj}:
        for attribute in COPY_ATTRIBUTES:
            if isinstance(inner := getattr(obj, attribute, None), nn.Module):
                return unwrap(inner)
    if isinstance(obj, nn.Module):
        return obj

    if not _are_tensors(shadows := Shadow.tensors_in(obj)):
        raise UsageError(
            "ema: expected a copy of a network, an object that holds one, or a list of tensors, "
            f"found a {type(obj).__name__}"
        )
    for source in _submodules(networks):
        parameters = list(source.parameters())
        saved = list(source.state_dict(keep_vars=True).values())
        for tensors in (parameters, [one for one in parameters if one.requires_grad], saved):
            if _shapes(tensors) == _shapes(shadows):
                return Shadow(obj, source, tensors)
    raise UsageError(
        f"ema: its {len(shadows)} tensors do not have the shapes of a network's parameters; give degan.rounds the "
        "network that it averages"
    )


def by_name(ema: Any) -> dict[str, Any]:
    """The EMAs of the argument `ema`, by the names of their networks."""
    if _are_tensors(Shadow.tensors_in(ema)):
        return {EMA: ema}
    if isinstance(ema, Mapping):
        return {name: one for name, one in ema.items() if one is not None}
    return {f"{EMA}_{index}" if index else EMA: one for index, one in enumerate(as_list(ema))}


def _are_tensors(values: Sequence[Any]) -> bool:
    return bool(values) and all(isinstance(one, torch.Tensor) for one in values)


def _is_count(value: Any) -> bool:
    return type(value) is int or (isinstance(value, torch.Tensor) and value.numel() == 1)


def _submodules(networks: Mapping[str, nn.Module]) -> Iterator[nn.Module]:
    return (module for network in networks.values() for module in network.modules())


def _shapes(tensors: Any) -> list[torch.Size | None]:
    return [one.shape if isinstance(one, torch.Tensor) and not is_lazy(one) else None for one in tensors]


def _toggled_parameters(networks: Mapping[str, nn.Module], trained: Any) -> set[int]:
    """The ids of the parameters that `trained` names."""
    known = {id(one) for network in networks.values() for one in network.parameters()}
    toggled: set[int] = set()
    for obj in as_list(trained):
        if isinstance(obj, nn.Module):
            parameters = list(obj.parameters())
        elif isinstance(obj, torch.optim.Optimizer):
            parameters = [one for group in obj.param_groups for one in group["params"]]
        elif isinstance(obj, nn.Parameter):
            parameters = [obj]
        else:
            raise UsageError(f"trained: expected networks, parameters or optimisers, found a {type(obj).__name__}")
        if not known.issuperset(map(id, parameters)):
            raise UsageError(f"trained: your {type(obj).__name__} has values outside the model; add them to the model")
        toggled.update(map(id, parameters))
    return toggled


def _is_trained(parameter: torch.Tensor, toggled: Collection[int]) -> bool:
    return parameter.requires_grad or id(parameter) in toggled


def _is_frozen_copy(network: nn.Module, networks: Mapping[str, nn.Module], toggled: Collection[int]) -> bool:
    own = list(network.parameters())
    if any(_is_trained(one, toggled) for one in own):
        return False
    return any(
        any(_is_trained(one, toggled) for one in others)
        and _shapes(others) == _shapes(own)
        and all(map(Networks.are_equal, own, others, strict=False))
        for others in (list(other.parameters()) for other in networks.values())
    )


def _sources(
    networks: Mapping[str, nn.Module], modules: Sequence[nn.Module], toggled: Collection[int]
) -> dict[str, list[str]]:
    """For each tensor of these EMAs, the names of the tensors that it may be the average of."""
    tensors = tensors_of(networks)
    name_of = {id(one): name for name, one in reversed(tensors.items())}
    inside = {id(one) for module in modules for one in module.modules()}
    sources: dict[int, list[str]] = {}
    for module in modules:
        own = list(tensors_of({"": module}).values())
        sources |= {id(one): [] for one in own}
        for other in [module.source] if isinstance(module, Shadow) else _submodules(networks):
            if id(other) in inside or not any(_is_trained(one, toggled) for one in other.parameters()):
                continue
            others = list(tensors_of({"": other}).values())
            if _shapes(others) == _shapes(own):
                for one, source in zip(own, others, strict=True):
                    if one is source:
                        sources.pop(id(one), None)
                    else:
                        sources[id(one)].append(name_of[id(source)])
    return {name: sources[id(one)] for name, one in tensors.items() if id(one) in sources}
