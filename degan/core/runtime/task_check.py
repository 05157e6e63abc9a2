"""A trial run of the user's loss, metrics and optimiser on real batches, to find errors before the workers meet."""

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import nn

from degan import user_code
from degan.data.history import run_of
from degan.data.shard import Shard
from degan.errors import SettingsError, UsageError
from degan.metrics.directions import UnknownDirectionError
from degan.metrics.evaluate import Evaluator
from degan.settings.schema.data import RunData
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import RoundSettings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.protocol import Step
from degan.training.tasks import loss_trial

if TYPE_CHECKING:
    from degan.metrics.task_evaluator import TaskEvaluator

# The guard skips a bad batch; a loss that is not finite on this many in a row will never train.
MAX_TRIAL_BATCHES = 3


def check_task(learner: GradientLearner, shard: Shard, evaluator: Evaluator | TaskEvaluator) -> None:
    """Try the user's functions, if there are any. The learner and the shard are left unchanged.

    Raises:
        UsageError: a function is invalid, or cannot be used in this mode.
    """
    if learner.sample_shape and user_code.optional_part("collate_fn") is not None and learner.settings.model is None:
        raise UsageError("your collate_fn needs your own dataset, network and loss; add these, or leave it out")
    has_trained = _has_trained(learner.settings)
    if any(learner.custom) or learner.settings.loss == "own":
        _check_mode(learner)
        try:
            _try_functions(learner, shard, evaluator)
        except UnknownDirectionError:
            # Only the host that has evaluated a stored run has its records.
            if not has_trained:
                raise
    user_code.raise_objections(has_trained)


def _has_trained(settings: Experiment) -> bool:
    if not isinstance(settings.data, RunData) or not settings.data.history:
        return False
    return any(run_of(Path(settings.data.history)).glob("w[0-9]*/checkpoints/[0-9]*"))


def _try_functions(learner: GradientLearner, shard: Shard, evaluator: Evaluator | TaskEvaluator) -> None:
    restore = learner.stash_state()
    try:
        if learner.custom.loss is not None:
            with learner.passes.trial_mode(), loss_trial.forbid_grad_scaler(), _watching_loss_parameters(learner):
                _check_loss(learner, shard.rewound())
        elif learner.settings.loss == "own":
            with learner.passes.trial_mode(), loss_trial.forbid_grad_scaler():
                learner.gradients((0, learner.size), shard.rewound().next_batch())
        if learner.custom_optimiser is not None:
            learner.custom_optimiser.saved()
            _check_weight_copies(learner)
        run = learner.settings.run
        if not isinstance(evaluator, Evaluator) and (run.evaluate_every or run.has_verdict):
            learner.measure(evaluator.rehearse)
    finally:
        restore()


@contextlib.contextmanager
def _watching_loss_parameters(learner: GradientLearner) -> Iterator[None]:
    """Object to a parameter of the loss that gets a gradient. A module in eval mode, such as a teacher, is fixed."""
    from degan.training.tasks import task

    candidates: set[nn.Parameter] = set()
    for one in task.objects_of(learner.custom.loss):
        if isinstance(one, nn.Parameter):
            candidates.add(one)
        elif isinstance(one, nn.Module):
            candidates.update(own for layer in one.modules() if layer.training for own in layer.parameters(False))
    candidates.difference_update(one for module in learner.modules.values() for one in module.parameters())

    def note(parameter: torch.Tensor) -> None:
        user_code.object_to(
            f"your loss has a parameter of shape {tuple(parameter.shape)} that would never be trained; make it a part "
            "of the model, or freeze it with requires_grad_(False)"
        )

    with contextlib.ExitStack() as hooks:
        for one in candidates:
            if one.requires_grad:
                hooks.callback(one.register_post_accumulate_grad_hook(note).remove)
        yield


def _check_weight_copies(learner: GradientLearner) -> None:
    settings, optimiser = learner.settings, learner.custom_optimiser
    mode = settings.mode
    averages_weights = settings.max_workers > 1 and mode.traits.averages and not mode.traits.exchanges_gradients
    keeps_state = not isinstance(mode, RoundSettings) or mode.optimiser_state in ("keep", "carry")
    if optimiser is not None and averages_weights and keeps_state and optimiser.undoes_means():
        user_code.object_to(
            "your optimiser keeps a copy of the weights, which would undo each mean; set mode.name: federated with "
            "mode.optimiser_state: average, or choose another optimiser"
        )


def _check_loss(learner: GradientLearner, shard: Shard) -> None:
    reached: list[torch.Tensor] = []
    parameters = [one for module in learner.modules.values() for one in module.parameters() if one.requires_grad]
    hooks = [one.register_post_accumulate_grad_hook(reached.append) for one in parameters]
    try:
        for _ in range(MAX_TRIAL_BATCHES):
            gradient, losses = _next_gradient(learner, shard)
            loss = float(losses[learner.losses[0]])
            if math.isfinite(loss) and torch.as_tensor(gradient).isfinite().all():
                break
        else:
            what = (
                f"is {loss}".replace("nan", "NaN") if not math.isfinite(loss) else "has a gradient that is not finite"
            )
            why = f"{what} from the start; look for NaN in the data, and for a log, root or division at zero"
            raise user_code.result_error("loss", learner.custom.loss, why)
    finally:
        for hook in hooks:
            hook.remove()
    if not reached:
        why = "has no gradient for the model's parameters; compute it from the model that it is given"
        raise user_code.result_error("loss", learner.custom.loss, why)


def _next_gradient(learner: GradientLearner, shard: Shard) -> Step:
    """The gradient and losses of the next batch that user code accepts. Raises UsageError: it skips a whole epoch."""
    for _ in range(shard.batches_per_epoch + 1):
        step = learner.gradients((0, learner.size), shard.next_batch())
        if not learner.has_skipped:
            return step
    raise user_code.result_error("loss", learner.custom.loss, "returns nothing for every batch; return the loss")


def _check_mode(learner: GradientLearner) -> None:
    mode, optimiser = learner.settings.mode, learner.custom_optimiser
    if (
        optimiser is not None
        and optimiser.needs_closure
        and isinstance(mode, PartialExchange)
        and not mode.traits.streams
    ):
        raise SettingsError(
            f"mode.name: your optimiser computes gradients of its own, which {mode.__struct_config__.tag} cannot "
            "average; use gossip or federated"
        )
    if optimiser and optimiser.needs_backward and mode.traits.exchanges_gradients:
        raise SettingsError(
            "mode.exchange: your optimiser reads what this worker's backward pass leaves, so it cannot apply averaged "
            "gradients; use parameters"
        )
    if optimiser is not None and isinstance(mode, PartialExchange) and mode.looks_ahead:
        raise SettingsError(
            "mode.own: lookahead takes trial steps, which degan cannot undo in your optimiser; set mode.own: delayed, "
            "or mode.exchange: parameters"
        )
    if not isinstance(mode, RoundSettings):
        return
    if optimiser is not None and mode.optimiser_state == "average" and (mode.codec != "raw" or not optimiser.sizes):
        raise SettingsError(
            "mode.optimiser_state: average needs an optimiser with a state of fixed size, and mode.codec: raw for the "
            "step counts of yours; use keep or reset"
        )
    if optimiser is not None and mode.optimiser_state == "carry" and not optimiser.sizes:
        raise SettingsError("mode.optimiser_state: carry needs an optimiser with a state of fixed size; use keep")
    if not learner.sample_shape and learner.classes == 1 and isinstance(mode, Federated):
        for key, word, value in (("sampling", "balanced", mode.sampling), ("weighting", "kl", mode.weighting)):
            if value == word:
                raise SettingsError(
                    f"mode.{key}: {word} needs class labels, which are read from your dataset only for a data.split by "
                    "classes; use uniform"
                )
