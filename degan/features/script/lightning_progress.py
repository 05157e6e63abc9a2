"""Where a Lightning Trainer is in its epochs and its schedule: saved with each round, and set after a resume or a gap.

Within an epoch the data is shuffled as it was, and the batches that are done are skipped.
"""

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

import torch

from degan import user_code
from degan.features.script.lightning_callbacks import MONITORS, SWA, Callbacks, is_a, is_overridden, shift
from degan.features.script.live_objects import instances, loaded_class
from degan.features.script.samplers import BatchOrder
from degan.features.script.schedules import step_quietly
from degan.features.script.tensors import Tensors
from degan.migrations import lightning_state

PACKAGES = "lightning.pytorch", "pytorch_lightning"


class Progress:
    """The state of a Trainer besides its optimisers, schedulers and automatic steps. `steps` is as in `Passes`.

    Attributes:
        epoch, batches: the epoch in which the next pass begins, and how many of its batches are done.
        has_epoch_hook: whether the module may step its schedulers after each epoch.
        trained: the weights that an average has replaced in the last round, from which a prolonged run continues.
    """

    def __init__(self, trainer: Any, steps: int | None):
        self._trainer, self._loop, self._steps = trainer, trainer.fit_loop.epoch_loop, steps
        self._is_manual = not trainer.lightning_module.automatic_optimization
        self._has_swa = any(is_a(one, SWA) for one in trainer.callbacks)
        # With manual optimisation Lightning counts each optimiser's steps, whose number in an epoch is unknown.
        # So a step is a batch, unless `max_steps` ends the training.
        epochs = math.inf if trainer.max_epochs in (None, -1) else trainer.max_epochs
        self._all_batches = epochs * trainer.num_training_batches
        ends_by_steps = 0 <= trainer.max_steps < self._all_batches * len(trainer.optimizers)
        self._counts_batches = self._is_manual and not ends_by_steps
        loaders = trainer.train_dataloader
        loaders = list(loaders.values()) if isinstance(loaders, Mapping) else loaders
        self._order = BatchOrder(loaders if isinstance(loaders, list | tuple) else [loaders])
        self._metrics: dict[str, float] = {}
        self._is_known = True
        self._skipped = 0

        self.callbacks = Callbacks(trainer)
        self.epoch, self.batches = trainer.current_epoch, 0
        self.has_epoch_hook = self._is_manual and is_overridden(trainer.lightning_module.on_train_epoch_end)
        self.trained: Tensors = {}

    @property
    def step(self) -> int:
        return int(self._loop.batch_progress.total.ready if self._counts_batches else self._trainer.global_step)

    @property
    def last_step(self) -> int | None:
        """The step at which the Trainer stops; None if it has no limit."""
        if self._is_manual:
            steps = self._all_batches if self._counts_batches else self._trainer.max_steps
        else:
            steps = self._trainer.estimated_stepping_batches
        return None if steps in (-1, math.inf) else int(steps)

    @property
    def _batches_per_step(self) -> float:
        if self._is_manual:
            return 1 if self._counts_batches else 1 / len(self._trainer.optimizers)
        return int(self._trainer.accumulate_grad_batches)

    @property
    def steps_per_epoch(self) -> int | None:
        batches = self._trainer.num_training_batches
        return None if batches == math.inf else math.ceil(batches / self._batches_per_step)

    def note(self) -> None:
        """Record the position at the end of a pass."""
        trainer, batches = self._trainer, self._loop.batch_progress.current.ready
        has_ended = self._steps is None or trainer.is_last_batch or batches == trainer.num_training_batches
        self.epoch = trainer.current_epoch + has_ended
        self.batches = 0 if has_ended else batches
        if self._steps is None:
            metrics = trainer.callback_metrics.items()
            self._metrics = {name: float(one) for name, one in metrics if torch.is_tensor(one) and one.numel() == 1}

    def state_dict(self) -> dict[str, Any]:
        own = {
            "position": (self.epoch, self.batches, self._metrics),
            "counters": (self._loop.batch_progress.total.ready, self._loop.on_save_checkpoint()),
            "order": self._order.state_dict(),
            "callbacks": self.callbacks.state_dict() if self.step else {},
            "trained": self.trained,
        }
        return {**self._loop.manual_optimization.optim_step_progress.state_dict(), "degan": own}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._loop.manual_optimization.optim_step_progress.load_state_dict(saved)
        self._is_known = "degan" in saved
        if not self._is_known:
            return
        own = lightning_state.upgraded(saved["degan"])
        self.epoch, self.batches, self._metrics = own["position"]
        self.trained = own["trained"]
        batches, loop = own["counters"]
        shift(self._loop.batch_progress.total, batches - self._loop.batch_progress.total.ready)
        self._loop.on_load_checkpoint(loop)
        self._order.load_state_dict(own["order"])
        self.callbacks.load(own["callbacks"], begun=self.epoch if self.batches else self.epoch - 1)

    def end_epoch(self, ours: Any) -> None:
        """If the checkpoint's pass has ended an epoch, do what has followed the hook of `ours`, degan's callback."""
        trainer = self._trainer
        trainer.callback_metrics.update({name: torch.tensor(one) for name, one in self._metrics.items()})
        for callback in [] if self.batches else self.callbacks.restored:
            is_later = trainer.callbacks.index(callback) > trainer.callbacks.index(ours)
            # A pass by steps ends before the validation, whose metrics a monitor needs.
            is_due = self._steps is None if is_a(callback, *MONITORS) else is_later or self._steps is not None
            try:
                if is_due:
                    self.callbacks.call(callback.on_train_epoch_end, self.epoch - 1)
            except Exception as error:
                user_code.warn(f"your {type(callback).__name__} has missed the end of the resumed epoch: {error!r}")
        for config in [] if self._is_manual else trainer.lr_scheduler_configs:
            is_due = config.reduce_on_plateau and config.interval == "epoch" and self.epoch % config.frequency == 0
            if is_due and config.monitor in self._metrics:
                trainer.lightning_module.lr_scheduler_step(config.scheduler, self._metrics[config.monitor])

    def resume(self, index: int, skips_missed: bool) -> None:
        """Go to the top of the first pass, `index`: to the checkpoint's position, and then over missed passes."""
        if not self._is_known:
            self._jump(index)
        elif self._steps is None:
            self.epoch = min(self.epoch, index)
        if skips_missed:
            self.catch_up(index, is_start=True)
        shift(self._trainer.fit_loop.epoch_progress.current, self.epoch - self._trainer.current_epoch)
        if self.batches:
            shift(self._loop.batch_progress.current, self.batches)
            self._loop.restarting = True
            self._skipped = self.batches
        for config in self._trainer.lr_scheduler_configs if self.has_epoch_hook else ():
            # The module's own hook follows the callbacks'. A scheduler that it steps is one epoch behind.
            if not config.reduce_on_plateau and getattr(config.scheduler, "last_epoch", None) == self.epoch - 1:
                step_quietly(config.scheduler, 1)

    def _combined_loaders(self) -> list[Any]:
        """Lightning's iterator over the training data, to which it has no public reference."""
        kinds = (loaded_class(f"{package}.utilities.combined_loader", "CombinedLoader") for package in PACKAGES)
        return [one for kind in kinds for one in instances(kind) if one.iterables is self._trainer.train_dataloader]

    def iterate_again(self) -> None:
        """Lightning has begun to iterate before the training's first hook."""
        for loader in self._combined_loaders():
            iter(loader)

    def begin_epoch(self, is_secret: bool) -> None:
        """Record the order of the data. In a resumed epoch, restore it instead, and skip the batches that are done."""
        if not self._skipped:
            self._order.begin_epoch()
            return

        self._order.rewind(is_secret)
        if self._trainer.current_epoch:
            self.iterate_again()
            # Lightning has fetched one batch ahead if the data has no length.
            self._skipped += self.steps_per_epoch is None
        for loader in self._combined_loaders():
            for _ in range(self._skipped):
                next(loader, None)
        self._skipped = 0
        self._order.restore()

    def catch_up(self, index: int, is_start: bool = False) -> bool:
        """Advance the counters over missed passes, up to pass `index`; returns whether there are any."""
        if (self.epoch >= index) if self._steps is None else (self.step >= index * self._steps):
            return False

        first_epoch = self.epoch
        self._jump(index)
        # An epoch that has begun runs to its end.
        if is_start or self._steps is None:
            for epoch in range(first_epoch, self.epoch):
                self.callbacks.begin_epochs(epoch)
                # SWA replaces the scheduler at the beginning of an epoch, so `paces` has left it where it was.
                for config in self._trainer.lr_scheduler_configs if self._has_swa else ():
                    step_quietly(config.scheduler, self._scheduler_steps(config, epoch))
            shift(self._trainer.fit_loop.epoch_progress.current, self.epoch - self._trainer.current_epoch)
        return True

    def _jump(self, index: int) -> None:
        """Set the position and the steps to the top of a pass. Data without a length stays in its epoch."""
        loop, per_epoch = self._loop, self.steps_per_epoch
        step = index * (self._steps or per_epoch or 0)
        if self._steps is None:
            self.epoch = index
        elif per_epoch:
            self.epoch, self.batches = step // per_epoch, self._batches_until(step % per_epoch)
        manual, automatic = loop.manual_optimization, loop.automatic_optimization
        counter = manual.optim_step_progress if self._is_manual else automatic.optim_progress.optimizer.step
        global_step = step * (len(self._trainer.optimizers) if self._counts_batches else 1)
        shift(counter.total, max(0, global_step - self._trainer.global_step))
        shift(loop.batch_progress.total, max(0, self._batches_until(step) - loop.batch_progress.total.ready))

    def _batches_until(self, step: int) -> int:
        epochs, within = divmod(step, self.steps_per_epoch) if self.steps_per_epoch else (0, step)
        return int((epochs and epochs * self._trainer.num_training_batches) + within * self._batches_per_step)

    def paces(self) -> list[tuple[Any, Fraction]]:
        """The schedulers whose steps in a pass are known or assumed, with that number. The loop counts the others'."""
        steps, per_epoch = self._steps, self.steps_per_epoch
        epochs = Fraction(1) if steps is None else Fraction(steps, per_epoch) if per_epoch else Fraction(0)
        paces = []
        for config in [] if self._is_manual and not self.has_epoch_hook else self._trainer.lr_scheduler_configs:
            if self._has_swa:
                paces.append((config.scheduler, Fraction(0)))
            elif self._is_manual or config.interval == "epoch":
                paces.append((config.scheduler, epochs / config.frequency))
            elif per_epoch:
                paces.append((config.scheduler, epochs * self._scheduler_steps(config, 0)))
            elif steps:
                paces.append((config.scheduler, Fraction(steps, config.frequency)))
        return paces

    def _scheduler_steps(self, config: Any, epoch: int) -> int:
        """How often Lightning steps a scheduler in an epoch, unless it follows a metric."""
        if config.reduce_on_plateau or config.interval == "epoch":
            return int(not config.reduce_on_plateau and (epoch + 1) % config.frequency == 0)
        steps = range(1, (self.steps_per_epoch or 0) + 1)
        return sum(self._batches_until(step) % config.frequency == 0 for step in steps)
