"""The tensors that `keep_local` names: they are trained and checkpointed at their worker, and never sent.

A pattern is matched against the names in a checkpoint, `NETWORK.TENSOR`, with shell wildcards. It also matches
everything below a name, so `discriminator` is that whole network and `classifier.head` one layer. The network of any
task is `classifier` or `model`. `last_layer` stands for the last layer with trained parameters in the task's network,
or in a GAN's discriminator.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import torch
from torch import nn

from degan.errors import SettingsError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.training.optim.names import CLASSIFIER, DISCRIMINATOR, GENERATOR, MODEL

MAX_LISTED_LAYERS = 8
LAST_LAYER = "last_layer"


def local_tensors(patterns: Sequence[str], networks: Mapping[str, nn.Module]) -> dict[str, frozenset[str]]:
    """The names of each network's local tensors. A tied tensor is local under all of its names.

    Raises:
        SettingsError: a pattern matches nothing.
    """
    tensors = {f"{network}.{path}": one for network, module in networks.items() for path, one in _tensors(module)}
    local: set[torch.Tensor] = set()
    for pattern in patterns:
        if pattern == LAST_LAYER:
            searched = [networks[CLASSIFIER]] if CLASSIFIER in networks else networks.values()
            layers = [list(layer.parameters(recurse=False)) for one in searched for layer in one.modules()]
            local.update(next((some for some in reversed(layers) if any(one.requires_grad for one in some)), []))
            continue
        first, dot, rest = pattern.partition(".")
        resolved = f"{CLASSIFIER}{dot}{rest}" if first == MODEL and CLASSIFIER in networks else pattern
        matches = [
            one for name, one in tensors.items() if fnmatchcase(name, resolved) or fnmatchcase(name, f"{resolved}.*")
        ]
        if not matches:
            raise SettingsError(
                f"keep_local: {pattern!r} matches no tensor; name a network ({', '.join(networks)}) or its layers, "
                f"with * as a wildcard: {_format_layers(list(tensors))}"
            )
        local.update(matches)
    return {
        network: frozenset(path for path, one in _tensors(module) if one in local)
        for network, module in networks.items()
    }


def check(settings: Experiment, networks: Mapping[str, nn.Module]) -> None:
    """Refuse patterns that match nothing, or that match tensors which the mode must send. Raises SettingsError."""
    local = local_tensors(settings.keep_local, networks)
    mode = settings.mode
    if not isinstance(mode, MultiDiscriminator):
        return
    if local[GENERATOR]:
        raise SettingsError(
            f"keep_local: names generator.{min(local[GENERATOR])}, but multi_discriminator has one generator, which "
            "every leader needs in full; keep only tensors of the discriminator local"
        )
    if mode.swap_every and local[DISCRIMINATOR]:
        raise SettingsError(
            "mode.swap_every: swaps the discriminator, but keep_local keeps it local; remove one of the two"
        )


def _tensors(module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    parameters = module.named_parameters(remove_duplicate=False)
    buffers = module.named_buffers(remove_duplicate=False)
    return itertools.chain(parameters, buffers)


def _format_layers(tensors: list[str]) -> str:
    """The first and the last layers that hold these tensors, for a message."""
    layers = list(dict.fromkeys(name.rpartition(".")[0] for name in tensors))
    if len(layers) > MAX_LISTED_LAYERS:
        layers = [*layers[: MAX_LISTED_LAYERS // 2], "...", *layers[-MAX_LISTED_LAYERS // 2 :]]
    return ", ".join(layers)
