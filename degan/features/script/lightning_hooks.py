"""The hooks of `degan.lightning_callback`."""

from typing import Any

from degan import user_code
from degan.features.script import rounds
from degan.features.script.lightning_averages import adopt_final, replace_weights
from degan.features.script.lightning_callbacks import EMA, FINETUNING, MONITORS, SWA, is_a, is_overridden
from degan.features.script.lightning_progress import Progress
from degan.features.script.passes import Passes
from degan.features.script.tensors import SHARDED_ADVICE

# The modes whose final model is the mean of what the sites send. An outer optimiser would overshoot the averages.
MEAN_MODES = ("federated", "gossip", "partial_exchange")


class _Progress(Progress):
    """Checkpoints identify it by this name."""


class LightningHooks:
    _progress: Progress

    def __init__(self, passes: Passes):
        self._passes = passes
        self._sends_average = self._has_trained = False
        # The Trainer's callbacks, while some of them are left out.
        self._all_callbacks: list[Any] = []

    def __reduce__(self) -> Any:
        raise self._passes.refuse('it cannot be copied to another process; use strategy="ddp"')

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if (loop := rounds.current()) is not None:
            loop.evidence.is_validating = stage == "validate"
        if is_a(trainer.strategy, "FSDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy"):
            raise self._passes.refuse(
                f'{type(trainer.strategy).__name__} shards the model; use strategy="ddp", {SHARDED_ADVICE}'
            )
        # It forks. A launcher that spawns has copied this callback.
        if getattr(trainer.strategy.launcher, "is_interactive_compatible", False):
            raise self._passes.refuse('this strategy trains in other processes only; use strategy="ddp"')

        place = trainer.callbacks.index(self)
        after = sorted(trainer.callbacks[place:], key=lambda callback: not self._must_precede(callback))
        trainer.callbacks = [*trainer.callbacks[:place], *after]

    def _must_precede(self, callback: Any) -> bool:
        """An average or a state must include a round's last step before the round ends."""
        has_state = is_overridden(callback.state_dict) and not is_a(callback, *MONITORS)
        return is_a(callback, EMA, SWA, FINETUNING) or (has_state and self._passes.steps is not None)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if (loop := rounds.current()) is not None:
            loop.evidence.is_validating = False

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        passes = self._passes
        progress = self._progress = _Progress(trainer, passes.steps)
        if passes.steps is None and trainer.max_steps != -1:
            raise passes.refuse("with max_steps the sites have different numbers of epochs; add steps=, as steps=100")
        has_norm = any(is_a(one, SWA) and one.pl_module_contains_batch_norm(pl_module) for one in trainer.callbacks)
        if passes.steps is not None and has_norm and trainer.max_epochs != -1:
            raise passes.refuse(
                "SWA ends with an epoch without steps, for batch normalisation; leave steps= and seconds= out"
            )

        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        automatic_steps = trainer.fit_loop.epoch_loop.automatic_optimization.optim_progress
        kept = [*trainer.optimizers, *schedulers, trainer.precision_plugin, automatic_steps, progress]
        epochs = None if trainer.max_epochs in (None, -1) else trainer.max_epochs
        # A Trainer that has resumed by itself decides where the steps continue.
        is_placed = passes.steps is not None and trainer.global_step > 0
        passes.join(pl_module, trainer.train_dataloader, kept, epochs, progress.last_step if passes.steps else None)
        passes.start(progress.paces(), is_assumed=progress.has_epoch_hook)
        self._has_trained = True
        self._decide_on_average(trainer)

        if passes.is_over:
            adopt_final(trainer)
        else:
            passes.load(progress.trained)
            progress.trained = {}
        if passes.steps is None or not (is_placed or passes.is_over):
            progress.end_epoch(self)
        if not is_placed and not passes.is_over:
            self._resume(trainer)
        if passes.is_order_secret:
            progress.iterate_again()
        passes.resume_at(progress.step)
        self._stop_if_over(trainer)

    def _resume(self, trainer: Any) -> None:
        self._progress.resume(self._passes.loop.index, self._passes.skips_missed)
        callbacks = self._progress.callbacks
        if callbacks.begun == trainer.current_epoch:
            # Lightning is about to begin this epoch, which their state includes.
            self._all_callbacks = trainer.callbacks
            begun = [one for one in callbacks.restored if not is_a(one, *MONITORS)]
            trainer.callbacks = [one for one in trainer.callbacks if one not in begun]

    def _decide_on_average(self, trainer: Any) -> None:
        if (average := next((one for one in trainer.callbacks if is_a(one, EMA, SWA)), None)) is None:
            return
        site = self._passes.loop.site
        mode = None if site is None else type(site.settings.mode).__struct_config__.tag
        self._sends_average = trainer.strategy.broadcast(mode is None or mode in MEAN_MODES)
        if not self._sends_average and site is not None:
            site.reject(
                f"the final model of {mode} is not the average of {type(average).__name__}; for that, set mode.name to "
                f"one of {', '.join(MEAN_MODES)}"
            )
            if site.rejection is not None:
                site.fail(site.rejection)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        self._begin_pass(trainer)
        self._progress.begin_epoch(self._passes.is_order_secret)

    def _begin_pass(self, trainer: Any) -> None:
        if self._all_callbacks:
            trainer.callbacks, self._all_callbacks = self._all_callbacks, []
        passes, progress = self._passes, self._progress
        progress.callbacks.begun = trainer.current_epoch
        was_open = passes.loop.is_open
        passes.begin()
        is_new = passes.loop.is_open and not was_open
        if is_new and passes.skips_missed and progress.catch_up(passes.loop.index):
            progress.callbacks.begin_epochs(trainer.current_epoch)
            passes.resume_at(progress.step)

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        self._begin_pass(trainer)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if self._passes.count(self._progress.step, self._progress.steps_per_epoch):
            self._end_pass(trainer)
        self._stop_if_over(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if self._passes.steps is None and self._passes.loop.is_open:
            self._end_pass(trainer)
        elif self._passes.is_over:
            adopt_final(trainer)
        self._stop_if_over(trainer)

    def _end_pass(self, trainer: Any) -> None:
        passes, loop, progress = self._passes, self._passes.loop, self._progress
        progress.note()
        is_replaced = self._sends_average and loop.index == loop.rounds - 1
        progress.trained = replace_weights(trainer, loop.evidence.tensors()) if is_replaced else {}
        passes.end(progress.step)
        if passes.is_over:
            self._hold_final(trainer)

    def _hold_final(self, trainer: Any) -> None:
        adopt_final(trainer)
        # A declared EMA is the same at all sites, so a hook may copy it into the model.
        if not self._passes.is_plain and self._passes.declared.ema is None:
            self._passes.hold_final()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._restore_final()
        self._passes.finish(is_stopped_early=trainer.should_stop)
        if self._passes.is_over:
            self._hold_final(trainer)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        if self._has_trained:
            self._restore_final()
            self._passes.release_final()

    def _restore_final(self) -> None:
        changed = self._passes.restore_final()
        # A hook that only samples in training mode moves the running statistics.
        if parameters := [name for name in changed if name in self._passes.loop.networks.trained]:
            user_code.warn(
                f"a hook such as on_train_end has changed the final weights ({parameters[0]}), so degan has restored "
                "them; to give this site a model of its own, change it after fit(), and for an EMA use WeightAveraging "
                "or ema="
            )

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._passes.leave()

    def _stop_if_over(self, trainer: Any) -> None:
        if self._passes.is_over:
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
