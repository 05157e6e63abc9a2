"""A task: a network's loss, its evaluation metrics, and its optimiser.

Classification and ratings are the built-in tasks. The user's `loss`, `metrics` and `optimiser` replace the built-in
ones. `loss` and `metrics` take `(model, batch)` or, in the short form, `(outputs, targets)` for batches of
`(inputs, targets)`.
"""

import contextlib
import functools
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

from degan import user_code
from degan.data.base import Batch, stars
from degan.errors import UsageError
from degan.models import endings, lightning
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import MatrixFactorisation, OwnTask
from degan.training.device.moving import move_to_device
from degan.training.tasks.inner_backward import deduplicate_backward
from degan.user_code import Custom
from degan.utils.signatures import signature_of

# The names of a first parameter that distinguish the two forms.
MODEL_PARAMETER_NAMES = ("model", "net", "network", "module", "m")
OUTPUT_PARAMETER_NAMES = frozenset(
    {"output", "out", "logit", "input", "pred", "prediction", "y_pred", "y_hat", "yhat", "score", "prob"}
    | {"recon", "reconstruction", "x_hat"}
)
# Likewise for the second parameter.
TARGET_PARAMETER_NAMES = ("target", "label", "mask", "y", "t", "y_true", "true", "truth", "gt")
TRAIN_LOSS = "train_loss"

# Called with the model and a batch on its device.
BatchFn = Callable[[nn.Module, Any], Any]


class Task(NamedTuple):
    """What a `TaskLearner` trains.

    Attributes:
        step: returns the loss of a batch, then the step's other metrics.
        figures: the names of the loss and these metrics in stats.jsonl.
        backward: computes the gradient of such a loss.
    """

    step: Callable[[nn.Module, Any], tuple[torch.Tensor, ...]]
    figures: tuple[str, ...]
    backward: Callable[[torch.Tensor], object] = torch.Tensor.backward


def custom_functions(network: nn.Module) -> Custom:
    """The user's functions for this network; a missing one defaults to the network's Lightning method."""
    loss, metrics, optimiser = lightning.functions(network)
    return Custom(
        loss=_user_function_or("loss", loss),
        metrics=_user_function_or("metrics", metrics),
        optimiser=_user_function_or("optimiser", optimiser),
    )


def _user_function_or(name: str, method: Callable[..., Any] | None) -> Callable[..., Any] | None:
    user_fn = user_code.optional_part(name)
    return method if user_fn is None else user_fn


def has_classes(settings: Experiment, sample_shape: tuple[int, ...]) -> bool:
    """Whether the network gives one logit for each class, so that it has an accuracy."""
    return bool(sample_shape) and not isinstance(settings.classifier, OwnTask | MatrixFactorisation)


def task_of(settings: Experiment, network: nn.Module, sample_shape: tuple[int, ...]) -> Task:
    """The task of an experiment. Raises UsageError: a custom model has no loss, or the loss takes other arguments."""
    user_loss = custom_functions(network).loss
    if settings.has_epsilon and (user_loss is not None or custom_functions(network).optimiser is not None):
        raise UsageError("privacy.epsilon: degan cannot account for your loss or optimiser; leave these out")
    if settings.is_discriminant:
        if user_loss is not None or custom_functions(network).optimiser is not None:
            raise UsageError(
                "your loss or optimiser would not be used; set classifier.fine_tune: true, or leave it out"
            )
        return Task(_skip_step, ("c_loss", "accuracy"))
    if user_loss is not None:
        loss = deduplicate_backward(loss_of(settings, user_loss), user_loss)
        backward = functools.partial(_backward, user_loss, itertools.count())
        return Task(lambda model, batch: (loss(model, batch),), (TRAIN_LOSS,), backward)
    if isinstance(settings.classifier, MatrixFactorisation):
        return Task(_ratings_step, ("c_loss", "rmse"))
    if has_classes(settings, sample_shape):
        return Task(_classification_step, ("c_loss", "accuracy"))
    raise UsageError("your model has no loss; add a function loss(model, batch) that returns a scalar tensor")


def _skip_step(model: nn.Module, batch: Batch) -> tuple[torch.Tensor, ...]:
    raise lightning.SkippedBatchError("a discriminant learns from sums, and not from batches")


def _classification_step(model: nn.Module, batch: Batch) -> tuple[torch.Tensor, ...]:
    logits = model(batch.samples)
    is_correct = logits.detach().argmax(dim=1) == batch.labels
    return F.cross_entropy(logits, batch.labels), is_correct.float().mean()


def _ratings_step(model: nn.Module, batch: Batch) -> tuple[torch.Tensor, ...]:
    loss = F.mse_loss(model(batch.samples), stars(batch.labels))
    return loss, loss.detach().sqrt()


def _backward(user_fn: Callable[..., Any], passes: Iterator[int], loss: torch.Tensor) -> None:
    if not loss.requires_grad:
        fix = "compute it from the model's outputs, without detach, argmax, numpy or no_grad"
        raise user_code.result_error("loss", user_fn, f"has no gradient; {fix}")
    if not next(passes) and (warning := endings.loss_input_warning(loss)):
        user_code.warn(warning)
    user_code.call("loss's backward pass", loss.backward)


def loss_of(settings: Experiment, given: Callable[..., Any]) -> BatchFn:
    """Wrap the user's loss in a function that returns a scalar tensor, or raises UsageError."""
    function = as_batch_fn(settings, "loss", given)
    return lambda model, batch: as_scalar("loss", given, function(model, batch))


def as_scalar(name: str, given: Callable[..., Any], result: Any) -> torch.Tensor:
    """The scalar in the result of a user's loss. Raises UsageError: there is none."""
    if isinstance(result, Mapping) and "loss" in result:
        if others := [key for key, one in result.items() if key != "loss" and _is_scalar(one)]:
            user_code.warn(f"degan records your {name} alone; compute {', '.join(map(str, others))} as metrics")
        result = result["loss"]
    elif getattr(result, "loss", None) is not None:
        result = result.loss
    if not isinstance(result, torch.Tensor):
        what = "nothing" if result is None else f"a {type(result).__name__}"
        fix = "return the loss as a tensor, without .item()"
        if isinstance(result, Mapping | tuple | list):
            fix = 'return the loss alone, or as {"loss": loss}; a Hugging Face model needs its labels for a loss'
        raise user_code.result_error(name, given, f"returns {what}, not a scalar tensor; {fix}")
    if result.numel() != 1:
        shape = " x ".join(map(str, result.shape))
        raise user_code.result_error(name, given, f"returns {shape} values, not a scalar; reduce them with .mean()")
    return result.reshape(()) if result.dim() else result


def _is_scalar(value: Any) -> bool:
    return isinstance(value, float) or (isinstance(value, torch.Tensor) and not value.dim())


def as_batch_fn(settings: Experiment, name: str, given: Callable[..., Any]) -> BatchFn:
    """The user's `loss` or `metrics`, in either form, as a function of model and batch. Raises UsageError."""
    function = as_outputs_fn(settings, name, given)
    if function is None:
        return lambda model, batch: user_code.call(name, given, model, batch)

    def short(model: nn.Module, batch: Any) -> Any:
        inputs, targets = inputs_and_targets(name, given, batch)
        return function(user_code.call("model", model, inputs), targets)

    return short


def as_outputs_fn(settings: Experiment, name: str, given: Callable[..., Any]) -> Callable[[Any, Any], Any] | None:
    """The user's `loss` or `metrics` as a function of outputs and targets; None for the `(model, batch)` form.

    Raises:
        UsageError: it has neither signature.
    """
    if name == "metrics" and is_stateful(given):
        call = functools.partial(_update_metric, given)
    elif name == "metrics" and getattr(given, "__module__", "").startswith("sklearn."):
        call = functools.partial(_call_sklearn_metric, given)
    elif _takes_outputs(name, given, is_by_default=not isinstance(settings.classifier, OwnTask)):
        call = functools.partial(user_code.call, name, given)
    else:
        return None
    has_ratings = isinstance(settings.classifier, MatrixFactorisation)

    def function(outputs: Any, targets: Any) -> Any:
        if isinstance(given, nn.Module) and isinstance(targets, torch.Tensor):
            # It may hold class weights.
            given.to(targets.device)
        return call(outputs, stars(targets) if has_ratings else targets)

    return function


def objects_of(function: Any) -> list[Any]:
    """The objects that a user's function may use: itself, its attributes or variables, and their items."""
    found = [function, *getattr(getattr(function, "__self__", function), "__dict__", {}).values()]
    if isinstance(function, functools.partial):
        found += [*function.args, *function.keywords.values()]
    if inspect.isfunction(function):
        with contextlib.suppress(ValueError):  # A variable of its closure has no value yet.
            variables = inspect.getclosurevars(function)
            found += [*variables.nonlocals.values(), *variables.globals.values()]
    for one in list(found):
        if isinstance(one, dict | list | tuple):
            found += one.values() if isinstance(one, dict) else one
    return found


def inputs_and_targets(name: str, given: Callable[..., Any], batch: Any) -> tuple[Any, Any]:
    """Split a batch into inputs and targets. Raises UsageError: it is not such a pair."""
    if not isinstance(batch, tuple | list) or len(batch) != 2:
        why = f"takes (outputs, targets), but a batch is not an (inputs, targets) pair; write {name}(model, batch)"
        raise user_code.result_error(name, given, why)
    return batch[0], batch[1]


def is_stateful(value: Any) -> bool:
    """Whether this is a torchmetrics-style metric, or a collection of them."""
    return isinstance(value, nn.Module) and all(hasattr(value, name) for name in ("update", "compute", "reset"))


def _update_metric(metric: Any, outputs: Any, targets: Any) -> dict[str, Any]:
    """Update the metrics once; returns them by name. Classification metrics need float targets cast to integers."""
    try:
        user_code.call("metrics", metric.update, outputs, targets)
    except UsageError:
        if not (isinstance(targets, torch.Tensor) and targets.is_floating_point() and (targets % 1 == 0).all()):
            raise
        metric.reset()
        user_code.call("metrics", metric.update, outputs, targets.long())
    return dict(metric.items()) if isinstance(metric, nn.ModuleDict) else {type(metric).__name__: metric}


def _call_sklearn_metric(function: Callable[..., Any], outputs: Any, targets: Any) -> dict[str, Any]:
    return {function.__name__: user_code.call("metrics", function, targets, outputs)}


def _takes_outputs(name: str, user_fn: Callable[..., Any], is_by_default: bool) -> bool:
    """Whether a function takes (outputs, targets), judging by its parameter names. Raises UsageError."""
    forms = f"write {name}(model, batch) or {name}(outputs, targets)"
    if not callable(user_fn) or isinstance(user_fn, type):
        what = f"the class {user_fn.__name__}" if isinstance(user_fn, type) else f"a {type(user_fn).__name__}"
        raise UsageError(f"your {name} is {what}, not a function; {forms}")
    try:
        signature = signature_of(user_fn.forward if isinstance(user_fn, nn.Module) else user_fn)
    except TypeError, ValueError:
        return True  # One of torch's functions that are written in C.
    try:
        first, second, *_ = *signature.bind(None, None).arguments, ""
    except TypeError:
        raise user_code.result_error(name, user_fn, f"takes ({', '.join(signature.parameters)}); {forms}") from None
    if first in MODEL_PARAMETER_NAMES or second == "batch":
        return False
    if second in MODEL_PARAMETER_NAMES or first in user_code.TARGET_PARAMS:
        raise user_code.result_error(name, user_fn, f"takes ({first}, {second}) in the wrong order; {forms}")
    is_named = first.removesuffix("s") in OUTPUT_PARAMETER_NAMES or second.removesuffix("s") in TARGET_PARAMETER_NAMES
    return is_by_default or is_named or isinstance(user_fn, nn.Module)


def on_device(batch: Batch, is_raw: bool, device: torch.device) -> Any:
    """A batch as a task gets it: for a raw dataset the collated batch, else `(samples, labels)`."""
    contents = batch.samples if is_raw else batch
    if device.type == "cpu":
        return contents
    try:
        return move_to_device(contents, device)
    except TypeError as error:
        # mps has no float64.
        raise UsageError(
            f"your batch cannot be moved to {device}: {error}; change your dataset or collate_fn"
        ) from None
