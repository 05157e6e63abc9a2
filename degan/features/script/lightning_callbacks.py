"""The other callbacks of a Lightning Trainer: their state, and the hooks that a resumed or late site owes them."""

import copy
import os
from collections.abc import Callable
from typing import Any

from degan import user_code
from degan.training.tasks import state_tree

EMA, SWA, FINETUNING = "WeightAveraging", "StochasticWeightAveraging", "BaseFinetuning"
# Lightning calls these after the module's own `on_train_epoch_end`.
MONITORS = "EarlyStopping", "Checkpoint"


def is_a(obj: Any, *names: str) -> bool:
    """`isinstance` by name, because Lightning has each class in two packages."""
    return any(kind.__name__ in names for kind in type(obj).__mro__)


def is_overridden(hook: Callable[..., Any]) -> bool:
    return not hook.__module__.endswith((".callbacks.callback", ".core.hooks"))


def shift(counter: Any, by: int) -> None:
    """Add to all stages of one of the counters that Lightning has in its checkpoints."""
    counter.load_state_dict({stage: count + by for stage, count in counter.state_dict().items()})


def ema_checkpoint(callback: Any, trainer: Any) -> dict[str, Any]:
    """What an EMA adds to a checkpoint. Its `state_dict` has the average's own tensors."""
    checkpoint = {"state_dict": trainer.lightning_module.state_dict()}
    callback.on_save_checkpoint(trainer, trainer.lightning_module, checkpoint)
    return {key: checkpoint[key] for key in ("state_dict", "averaging_state")}


class Callbacks:
    """The callbacks that have a `state_dict`.

    Attributes:
        restored: those whose state is from degan's checkpoint.
        begun: the last epoch whose beginning they have seen.
    """

    def __init__(self, trainer: Any):
        self._trainer, self._module = trainer, trainer.lightning_module
        self._all = [one for one in trainer.callbacks if is_overridden(one.state_dict)]
        self.restored: list[Any] = []
        self.begun = trainer.current_epoch - 1

    def state_dict(self) -> dict[str, Any]:
        states = {}
        for callback in self._all:
            state = callback.state_dict()
            if is_a(callback, SWA) and (scheduler := state["scheduler_state"]):
                state["scheduler_state"] = {key: one for key, one in scheduler.items() if not callable(one)}
            try:
                state_tree.flatten(state, copies=False)
            except TypeError as error:
                user_code.warn(f"a resume will not restore your {type(callback).__name__}, because its state {error}")
                continue
            states[callback.state_key] = state, ema_checkpoint(callback, self._trainer) if is_a(callback, EMA) else None
        return states

    def load(self, states: dict[str, Any], begun: int) -> None:
        """Restore them within or after the epoch `begun`. They change the optimisers, so load those afterwards."""
        # Which layers are frozen is in no state.
        self.begin_epochs(begun, kinds=(FINETUNING,))
        self.restored = [one for one in self._all if one.state_key in states]
        for callback in self.restored:
            state, ema = states[callback.state_key]
            if is_a(callback, "ModelCheckpoint") and os.path.exists(state.get("best_model_path", "")):
                # It forgets the best checkpoint if its folder is a new one, as the default is in each start.
                state = state | {"dirpath": callback.dirpath}
            if state:
                callback.load_state_dict(copy.deepcopy(state))
            if ema:
                weights = {"current_model_state": self._module.state_dict()}
                callback.on_load_checkpoint(self._trainer, self._module, ema | weights)
            if is_a(callback, FINETUNING):
                callback.on_fit_start(self._trainer, self._module)
            if is_a(callback, SWA):
                self.call(callback.on_train_epoch_start, min(begun, callback.swa_end))

    def begin_epochs(self, last: int, kinds: tuple[str, ...] = (FINETUNING, SWA)) -> None:
        """Let the callbacks that act at the beginning of certain epochs catch up."""
        for epoch in range(self.begun + 1, last + 1):
            for callback in [one for one in self._all if is_a(one, *kinds)]:
                self.call(callback.on_train_epoch_start, epoch)
            self.begun = epoch

    def call(self, hook: Callable[[Any, Any], None], epoch: int) -> None:
        """Call a callback's hook as in that epoch."""
        counter, by = self._trainer.fit_loop.epoch_progress.current, epoch - self._trainer.current_epoch
        shift(counter, by)
        try:
            hook(self._trainer, self._module)
        finally:
            shift(counter, -by)
