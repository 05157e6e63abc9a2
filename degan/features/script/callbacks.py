"""`degan.rounds` for a Trainer, which owns the loop: a callback each for Lightning and Hugging Face.

A round is an epoch, or some optimiser steps. The weights are exchanged at its end, and the run decides when the Trainer
stops. degan imports neither library; a callback derives from the class of the library that the script has imported.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from typing import Any

from degan import user_code
from degan.errors import UsageError
from degan.features.script import rounds
from degan.features.script.loop import Rounds


def lightning_callback(*, samples: int | None = None, steps: int | None = None, keep: Sequence[Any] = ()) -> Any:
    """A callback that makes each epoch of a Lightning `Trainer` a round.

    Args:
        samples: the weight of this site; by default the length of the training dataset.
        steps: the optimiser steps of a round, instead of an epoch.
        keep: more objects with a `state_dict`; optimisers, schedulers and the gradient scaler are kept anyway.
    """
    loaded = [sys.modules[name] for name in ("lightning.pytorch", "pytorch_lightning") if name in sys.modules]
    if not loaded:
        raise UsageError("degan.lightning_callback: Lightning is not imported; import it first")
    bases = (_Lightning, *(one.Callback for one in loaded))
    return type("DeganCallback", bases, {})(_Passes("degan.lightning_callback", samples, steps, keep))


def huggingface_callback(*, samples: int | None = None, steps: int | None = None, keep: Sequence[Any] = ()) -> Any:
    """A callback that makes each epoch of a Hugging Face `Trainer` a round; the arguments are as for Lightning."""
    if "transformers" not in sys.modules:
        raise UsageError("degan.huggingface_callback: transformers is not imported; import it first")
    bases = (_HuggingFace, sys.modules["transformers"].TrainerCallback)
    return type("DeganCallback", bases, {})(_Passes("degan.huggingface_callback", samples, steps, keep))


class _Passes:
    """The loop of `degan.rounds`, driven by a Trainer's events."""

    def __init__(self, name: str, samples: int | None, steps: int | None, keep: Sequence[Any]):
        if steps is not None and (type(steps) is not int or steps < 1):
            raise UsageError(f"{name}: steps={steps!r}; expected a number of optimiser steps, 1 or more")
        self._name = name
        self._samples = samples
        self.steps = steps
        self._keep = list(keep)
        self._loop: Rounds | None = None
        self._final: dict[str, Any] | None = None
        self._ended_at_step = -1

    def refuse(self, why: str) -> UsageError:
        return UsageError(f"{self._name}: {why}")

    def start(self, model: Any, loader: Any, kept: Sequence[Any], epochs: float | None, steps: float | None) -> None:
        """Join the peers, and open the first pass. `epochs` and `steps` are the Trainer's limits, or None."""
        planned = epochs if self.steps is None else None if steps is None else steps / self.steps
        planned = None if planned is None else math.ceil(planned)
        self._model = model
        self._loop = rounds.rounds(
            model, samples=self._count_samples(loader), rounds=planned, keep=[*kept, *self._keep]
        )

        if planned is not None and planned < len(self._loop):
            unit = "epochs" if self.steps is None else f"times {self.steps} steps"
            raise self.refuse(
                f"the run has {len(self._loop)} rounds, but the Trainer stops after {planned} {unit}; let it train "
                "longer, or lower run.steps"
            )
        self.begin()

    def _count_samples(self, loader: Any) -> int:
        try:
            return len(loader.dataset) if self._samples is None else self._samples
        except (AttributeError, TypeError):
            raise self.refuse("the training data has no length; add samples=, its number of samples") from None

    @property
    def loop(self) -> Rounds:
        assert self._loop is not None, "the Trainer has started"
        return self._loop

    @property
    def is_over(self) -> bool:
        return self.loop.is_finished

    def begin(self) -> None:
        """Before the Trainer trains: open a pass, unless one is open."""
        if not self.loop.is_open and not self.is_over:
            self.loop.begin()
        if self.is_over and self._final is None:
            # A Trainer may take a step before it honours the request to stop.
            self._final = {name: one.detach().to("cpu", copy=True) for name, one in self._model.state_dict().items()}

    def end_epoch(self) -> None:
        if self.steps is None and self.loop.is_open:
            self.loop.end()

    def end_step(self, step: int) -> None:
        """Called after each batch; `step` counts optimiser steps, and stays the same while gradients accumulate."""
        if self.steps is not None and self.loop.is_open and step // self.steps > self._ended_at_step // self.steps:
            self._ended_at_step = step
            self.loop.end()

    def resume_at(self, step: int) -> None:
        """Set the number of steps that the Trainer has taken before the first pass."""
        self._ended_at_step = step

    def finish(self, is_stopped_early: bool) -> None:
        """Called when the Trainer ends. After an early stop the site leaves; otherwise it gets the final weights."""
        if self._final is not None:
            self._model.load_state_dict(self._final)
        if self.loop.is_open:
            self.loop.end()
        while not is_stopped_early and not self.is_over and self.loop.begin() is not None:
            user_code.warn("a round was repeated, so the Trainer has ended early; this site sends unchanged weights")
            self.loop.end()
        self.loop.finish()

    def leave(self) -> None:
        if self._loop is not None:
            self._loop.leave()


class _Lightning:
    def __init__(self, passes: _Passes):
        self._passes = passes

    def __reduce__(self) -> Any:
        raise self._passes.refuse('it cannot be copied to another process; use strategy="ddp"')

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if (loop := rounds.current()) is not None:
            loop.evidence.is_validating = stage == "validate"
        kinds = {kind.__name__ for kind in type(trainer.strategy).__mro__}
        if sharded := kinds & {"FSDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy"}:
            raise self._passes.refuse(f'{min(sharded)} shards the model; use strategy="ddp"')
        if getattr(trainer.strategy, "_start_method", "popen") != "popen":
            raise self._passes.refuse('this strategy trains in other processes only; use strategy="ddp"')

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if (loop := rounds.current()) is not None:
            loop.evidence.is_validating = False

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        passes, epoch_loop = self._passes, trainer.fit_loop.epoch_loop
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        # These two counters make up `trainer.global_step`.
        counters = epoch_loop.automatic_optimization.optim_progress, epoch_loop.manual_optimization.optim_step_progress
        epochs = None if trainer.max_epochs in (None, -1) else trainer.max_epochs
        steps = trainer.estimated_stepping_batches if passes.steps or trainer.max_steps != -1 else None
        if passes.steps is None and trainer.max_steps != -1:
            raise passes.refuse("with max_steps the sites have different numbers of epochs; add steps=, as steps=100")

        kept = [*trainer.optimizers, *schedulers, trainer.precision_plugin, *counters]
        passes.start(pl_module, trainer.train_dataloader, kept, epochs, steps if steps not in (-1, math.inf) else None)
        passes.resume_at(trainer.global_step)
        if passes.steps is None and not passes.is_over:
            progress = trainer.fit_loop.epoch_progress.current
            progress.ready = progress.started = progress.processed = progress.completed = passes.loop.index
        self._stop_if_over(trainer)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        self._passes.begin()

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        self._passes.begin()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        self._passes.end_step(trainer.global_step)
        self._stop_if_over(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        self._passes.end_epoch()
        self._stop_if_over(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._passes.finish(is_stopped_early=trainer.should_stop)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._passes.leave()

    def _stop_if_over(self, trainer: Any) -> None:
        if self._passes.is_over:
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None


class _GlobalStep:
    """The step of a Hugging Face Trainer, for `keep`."""

    def __init__(self, state: Any):
        self._state = state

    def state_dict(self) -> dict[str, int]:
        return {"global_step": self._state.global_step}

    def load_state_dict(self, saved: dict[str, int]) -> None:
        self._state.global_step = saved["global_step"]


class _HuggingFace:
    def __init__(self, passes: _Passes):
        self._passes = passes

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        passes = self._passes
        loader = parts["train_dataloader"]
        optimiser = parts["optimizer"]
        if args.fsdp or args.deepspeed:
            raise passes.refuse("fsdp and deepspeed shard the model; leave them out")
        if args.load_best_model_at_end:
            raise passes.refuse("load_best_model_at_end would replace the final model; leave it out")
        if passes.steps is None and args.max_steps > 0:
            raise passes.refuse("with max_steps the sites have different numbers of epochs; add steps=, as steps=100")

        scaler = getattr(optimiser, "scaler", None)
        kept = [optimiser, parts["lr_scheduler"], _GlobalStep(state), *([] if scaler is None else [scaler])]
        passes.start(parts["model"], loader, kept, state.num_train_epochs, state.max_steps)
        passes.resume_at(state.global_step)
        # `evaluate()` calls the same `compute_metrics` as `predict()`.
        passes.loop.evidence.may_repeat = True
        if passes.steps is None and hasattr(loader, "set_epoch"):
            # The Trainer counts from 0 after a resume, and would repeat the order of its first epochs.
            set_epoch: Callable[[int], None] = loader.set_epoch
            loader.set_epoch = lambda epoch: set_epoch(passes.loop.index or 0)
        self._stop_if_over(control)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._passes.begin()
        self._stop_if_over(control)

    on_step_begin = on_epoch_begin

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._passes.end_step(state.global_step)
        self._stop_if_over(control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._passes.end_epoch()
        self._stop_if_over(control)

    def on_train_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._passes.finish(is_stopped_early=control.should_training_stop and state.global_step < state.max_steps)

    def _stop_if_over(self, control: Any) -> None:
        if self._passes.is_over:
            control.should_training_stop = True
