"""The mode in which each layer of a custom network trains.

A layer that its author keeps in `eval()` stays there. But degan itself returns networks in evaluation mode, and such
a network would train again with frozen BatchNorm and without dropout. So each layer remembers its mode for training, in
an attribute that survives copies, and gets it back when it becomes part of another run's network.
"""

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd

TRAINING_MODE = "_degan_trains"


def remember(network: nn.Module) -> None:
    """Record the current modes as the training modes."""
    for layer in network.modules():
        vars(layer)[TRAINING_MODE] = layer.training


def set_default_modes(network: nn.Module) -> None:
    """Mark a network that degan has put into evaluation mode. The layers of a built-in network all train."""
    for layer in network.modules():
        vars(layer).setdefault(TRAINING_MODE, True)


def restore(network: nn.Module) -> None:
    """Restore the training modes of each submodule that comes from an earlier run.

    A submodule is not changed if the user has called `train()` on it since, or has frozen all of its parameters.
    """
    if TRAINING_MODE not in vars(network):
        for child in network.children():
            restore(child)
        return
    is_trained = [parameter.requires_grad for parameter in network.parameters()]
    if network.training or not vars(network)[TRAINING_MODE] or (is_trained and not any(is_trained)):
        return
    network.train()
    for layer in network.modules():
        layer.training = vars(layer).get(TRAINING_MODE, layer.training)


def is_all_in_eval(network: nn.Module) -> bool:
    """Whether the whole network is in evaluation mode, and has a layer for which that matters."""
    layers = list(network.modules())
    return not any(one.training for one in layers) and any(isinstance(one, _BatchNorm | _DropoutNd) for one in layers)
