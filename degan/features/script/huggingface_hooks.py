"""The hooks of `degan.huggingface_callback`."""

import math
from collections.abc import Sized
from fractions import Fraction
from typing import Any

from torch.utils.data import DataLoader

from degan.features.script.huggingface_labels import labels_of
from degan.features.script.passes import Passes
from degan.features.script.samplers import BatchOrder
from degan.features.script.tensors import SHARDED_ADVICE


class _GlobalStep:
    """Where a Trainer is in its data, for `keep`. Checkpoints identify it by the name of its class.

    Attributes:
        epoch, steps: the current epoch, and its steps so far. The Trainer's own count begins at 0 after a resume.
        is_known: False if a checkpoint has only the global step.
        is_evaluation_due: whether the Trainer evaluates between the checkpoint and its next step.
    """

    def __init__(self, state: Any, loader: Any):
        self._state = state
        self.order = BatchOrder([loader])
        self.epoch = self.steps = 0
        self.is_known = True
        self.is_evaluation_due = False

    def state_dict(self) -> dict[str, Any]:
        position = self.epoch, self.steps, self.is_evaluation_due
        return {"global_step": self._state.global_step, "position": position, "order": self.order.state_dict()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._state.global_step = saved["global_step"]
        self.is_known = "position" in saved
        if self.is_known:
            self.epoch, self.steps, self.is_evaluation_due = saved["position"]
            self.order.load_state_dict(saved["order"])


class HuggingFaceHooks:
    _position: _GlobalStep

    def __init__(self, passes: Passes):
        self._passes = passes
        self._loader: Any = None
        self._steps_per_epoch: int | None = None
        self._moves_data = False

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        passes = self._passes
        loader = self._loader = parts["train_dataloader"]
        scheduler = parts["lr_scheduler"]
        optimiser = parts["optimizer"]
        if args.fsdp or args.deepspeed:
            raise passes.refuse(f"fsdp and deepspeed shard the model; use DDP, {SHARDED_ADVICE}")
        if args.load_best_model_at_end:
            raise passes.refuse("load_best_model_at_end would replace the final model; leave it out")
        if passes.steps is None and args.max_steps > 0:
            raise passes.refuse("with max_steps the sites have different numbers of epochs; add steps=, as steps=100")

        is_sized = isinstance(loader.dataset, Sized)
        self._steps_per_epoch = math.ceil(len(loader) / args.gradient_accumulation_steps) if is_sized else None
        # A Trainer that has resumed by itself also skips the data by itself.
        self._moves_data = passes.steps is None or not state.global_step
        position = self._position = _GlobalStep(state, loader)
        scaler = getattr(optimiser, "scaler", None)
        kept = [optimiser, scheduler, position, *([] if scaler is None else [scaler])]
        if passes.declared.labels is None:
            # Older releases call the processing class a tokenizer.
            sources = parts.get("processing_class"), parts.get("tokenizer"), getattr(loader, "collate_fn", None)
            passes.declared = passes.declared._replace(labels=labels_of(parts["model"], sources))
        passes.join(parts["model"], loader, kept, state.num_train_epochs, state.max_steps)
        pace = passes.steps or self._steps_per_epoch
        passes.start([(scheduler, Fraction(pace))] if pace else [])
        # `evaluate()` calls the same `compute_metrics` as `predict()`.
        passes.loop.evidence.may_repeat = True

        if position.is_evaluation_due:
            # The loader of that evaluation would have drawn its seed from the global generator.
            iter(DataLoader([]))  # type: ignore[arg-type]
        has_missed = self._catch_up(state)
        if passes.steps is None:
            position.epoch, position.steps = passes.loop.index, 0
        elif (has_missed or not position.is_known) and self._steps_per_epoch:
            position.epoch, position.steps = divmod(state.global_step, self._steps_per_epoch)
        passes.resume_at(state.global_step)
        if self._moves_data and hasattr(loader, "set_epoch"):
            set_epoch = loader.set_epoch
            loader.set_epoch = lambda epoch: set_epoch(position.epoch)
        self._stop_if_over(control)

    def _catch_up(self, state: Any) -> bool:
        """Advance the global step over the passes that this site has missed; returns whether it has."""
        passes = self._passes
        missed = passes.loop.index * (passes.steps or self._steps_per_epoch or 0) - state.global_step
        if not passes.skips_missed or passes.is_over or missed <= 0:
            return False
        state.global_step += missed
        passes.resume_at(state.global_step)
        return True

    def _begin(self, state: Any, control: Any) -> None:
        was_open = self._passes.loop.is_open
        self._passes.begin()
        if not was_open:
            self._catch_up(state)
        self._stop_if_over(control)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._begin(state, control)
        position = self._position
        if self._passes.steps is None:
            position.epoch = self._passes.loop.index
        if position.steps and self._moves_data and not self._passes.is_over:
            position.order.rewind(self._passes.is_order_secret)
            self._loader.skip_batches = position.steps * args.gradient_accumulation_steps
        else:
            position.order.begin_epoch()

    def on_step_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        if self._moves_data:
            self._loader.skip_batches = 0
        self._position.order.restore()
        self._begin(state, control)

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        position = self._position
        position.steps += 1
        if self._moves_data and self._steps_per_epoch and self._passes.has_peers:
            state.epoch = position.epoch + position.steps / self._steps_per_epoch
        if self._passes.count(state.global_step, self._steps_per_epoch):
            is_last = getattr(self._loader, "end_of_dataloader", False) or position.steps == self._steps_per_epoch
            within = position.epoch, position.steps
            if is_last:
                position.epoch, position.steps = position.epoch + 1, 0
            position.is_evaluation_due = control.should_evaluate or (is_last and args.eval_strategy == "epoch")
            self._passes.end(state.global_step)
            position.epoch, position.steps = within
        self._stop_if_over(control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        position = self._position
        position.epoch, position.steps = position.epoch + 1, 0
        if self._passes.steps is None:
            position.is_evaluation_due = control.should_evaluate
            self._passes.end(state.global_step)
        self._stop_if_over(control)

    def on_train_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._passes.finish(is_stopped_early=control.should_training_stop and state.global_step < state.max_steps)

    def _stop_if_over(self, control: Any) -> None:
        if self._passes.is_over:
            control.should_training_stop = True
