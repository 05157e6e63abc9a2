"""Lightning's callbacks that average the weights over time: `WeightAveraging` (an EMA) and stochastic weight averaging.

Such a callback replaces the weights by its average when the training ends, and each site has its own average. So a site
sends its average in the last round, in place of its weights. The final model is then the mean of the averages, and it
replaces each site's average.
"""

from typing import Any

import torch

from degan.features.script.lightning_callbacks import EMA, SWA, ema_checkpoint, is_a
from degan.features.script.passes import copy_of
from degan.features.script.tensors import Tensors
from degan.training.device.transfers import assign


@torch.no_grad()
def replace_weights(trainer: Any, weights: Tensors) -> Tensors:
    """Replace these weights by the average with which Lightning would end now, if any; returns them as they were."""
    trained: Tensors = {}
    for callback in [one for one in trainer.callbacks if is_a(one, EMA, SWA)]:
        if is_a(callback, SWA):
            is_due = callback.n_averaged and (trainer.current_epoch == callback.swa_end or trainer.max_epochs == -1)
            replaced = {id(one) for one in weights.values() if isinstance(one, torch.nn.Parameter)}
        else:
            is_due = ema_checkpoint(callback, trainer)["averaging_state"]["n_averaged"]
            replaced = {id(one) for one in weights.values()}
        for weight, average in _pairs(callback, trainer) if is_due else ():
            trained = trained or copy_of(weights)
            if id(weight) in replaced:
                assign(weight, average)
    return trained


@torch.no_grad()
def adopt_final(trainer: Any) -> None:
    """Make the final weights the average, with which Lightning validates, saves and ends."""
    for callback in [one for one in trainer.callbacks if is_a(one, EMA, SWA)]:
        for weight, average in _pairs(callback, trainer):
            assign(average, weight)


def _pairs(callback: Any, trainer: Any) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Each tensor of the module with its average; neither is a copy."""
    is_swa = is_a(callback, SWA)
    average = (
        callback.state_dict()["average_model_state"] if is_swa else ema_checkpoint(callback, trainer)["state_dict"]
    )
    weights = trainer.lightning_module.state_dict(keep_vars=True)
    return [(one, average[name]) for name, one in weights.items() if torch.is_tensor(one) and name in average]
