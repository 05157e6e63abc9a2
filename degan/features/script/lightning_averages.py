"""Lightning's callbacks that average the weights over time: `WeightAveraging` (an EMA) and stochastic weight averaging.

Such a callback replaces the weights by its average when the training ends, and each site has its own average. So a site
sends its average in the last round, in place of its weights. The final model is then the mean of the averages, and it
replaces each site's average.
"""

from __future__ import annotations

from typing import Any

import torch

from degan.features.script.passes import copy_of
from degan.features.script.tensors import Tensors, tensors_of
from degan.training.names import CLASSIFIER

EMA, SWA = "WeightAveraging", "StochasticWeightAveraging"


def kinds_of(obj: Any) -> set[str]:
    """The names of an object's classes; Lightning has each class in two packages."""
    return {kind.__name__ for kind in type(obj).__mro__}


def is_average(callback: Any) -> bool:
    return not kinds_of(callback).isdisjoint({EMA, SWA})


class Averages:
    """The averaging callbacks of a Trainer.

    Attributes:
        callbacks: these callbacks.
    """

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self.callbacks = [one for one in trainer.callbacks if is_average(one)]
        self._swa = [one for one in self.callbacks if SWA in kinds_of(one)]
        # The weights that the average has replaced, from which a prolonged run continues.
        self._trained: Tensors = {}

    @property
    def has_statistics_epoch(self) -> bool:
        """Whether SWA adds an epoch without optimiser steps, for the statistics of batch normalisation."""
        return self._trainer.max_epochs != -1 and any(one._model_contains_batch_norm for one in self._swa)

    @property
    def has_swa(self) -> bool:
        return bool(self._swa)

    @torch.no_grad()
    def replace(self, weights: Tensors) -> None:
        """Replace the weights by the average with which Lightning would end now, if there is one."""
        for callback in self.callbacks:
            if callback in self._swa:
                is_due = self._trainer.current_epoch == callback.swa_end or self._trainer.max_epochs == -1
                has_average = is_due and bool(callback.n_averaged)
                names = [name for name, one in weights.items() if isinstance(one, torch.nn.Parameter)]
            else:
                has_average = bool(callback._average_model.n_averaged)
                names = list(weights)
            if has_average:
                self._trained = self._trained or copy_of(weights)
                average = self._average_of(callback)
                for name in average.keys() & names:
                    weights[name].copy_(average[name])

    @torch.no_grad()
    def undo_replace(self, weights: Tensors) -> None:
        """Called if a finished run is prolonged."""
        for name, one in self._trained.items():
            weights[name].copy_(one)
        self.forget_trained()

    def forget_trained(self) -> None:
        """Called if the last round is repeated, which begins with the shared weights."""
        self._trained = {}

    @torch.no_grad()
    def adopt_final(self) -> None:
        """Make the final weights the average, with which Lightning validates, saves and ends."""
        final = tensors_of({CLASSIFIER: self._trainer.lightning_module})
        for callback in self.callbacks:
            for name, one in self._average_of(callback).items():
                one.copy_(final[name])

    def _average_of(self, callback: Any) -> Tensors:
        return tensors_of(
            {CLASSIFIER: callback._average_model if callback in self._swa else callback._average_model.module}
        )

    def begin_epoch(self) -> None:
        """Let SWA take over the learning rate if it would have by the current epoch. A second call does nothing."""
        groups = self._trainer.optimizers[0].param_groups if self._swa else []
        for callback in self._swa:
            rates = [group["lr"] for group in groups]
            if self._trainer.current_epoch <= callback.swa_end:
                callback.on_train_epoch_start(self._trainer, self._trainer.lightning_module)
            if callback._scheduler_state is not None:
                # Its new scheduler has changed the restored rates.
                for group, rate in zip(groups, rates, strict=True):
                    group["lr"] = rate

    def state_dict(self) -> dict[str, Any]:
        states = {}
        for callback in self.callbacks:
            state = callback.state_dict()
            if state.get("scheduler_state"):
                state["scheduler_state"] = {
                    key: one for key, one in state["scheduler_state"].items() if not callable(one)
                }
            average = None if callback in self._swa else callback._average_model.state_dict()
            states[callback.state_key] = state, average, callback._latest_update_epoch
        return {"callbacks": states, "trained": self._trained}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._trained = saved["trained"]
        for callback in self.callbacks:
            if callback.state_key in saved["callbacks"]:
                state, average, callback._latest_update_epoch = saved["callbacks"][callback.state_key]
                callback.load_state_dict(state)
                if average is not None:
                    callback._average_model.load_state_dict(average)
