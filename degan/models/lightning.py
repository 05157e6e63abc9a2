"""A Lightning-style module as a task, without a `Trainer`; degan does not import Lightning.

This adapter is maintained, but gets no new features. `degan.lightning_callback` runs a real Trainer.

| method | becomes |
| --- | --- |
| `training_step` | the loss; None skips the batch |
| `validation_step`, else `test_step` | the metrics: what it logs, else what it returns |
| `on_validation_epoch_end`, `on_test_epoch_end` | more metrics, in a module that has torchmetrics objects |
| `configure_optimizers` | the optimiser and its schedulers |

The user's functions `loss`, `metrics` and `optimiser` take precedence over these methods. Each method of the module
that is ignored gets a warning: when the network is built, or in the trial of the loss before the first step. A `model`
or `classifier` that needs more than this is refused, and so is a hook that replaces a part of the training step.
"""

import contextlib
import dis
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from degan import user_code
from degan.errors import UsageError
from degan.models.evaluating import evaluating
from degan.utils.signatures import signature_of

TRAINING, VALIDATION, TEST, OPTIMISERS = "training_step", "validation_step", "test_step", "configure_optimizers"
LIBRARIES = "lightning", "pytorch_lightning", "lightning_fabric", "torch", "builtins"
# The methods that a `Trainer` calls, besides those that begin with `on_`.
HOOKS = frozenset(
    {"setup", "teardown", "prepare_data", "configure_model", "configure_callbacks", "configure_gradient_clipping"}
    | {"backward", "optimizer_step", "optimizer_zero_grad", "lr_scheduler_step", "transfer_batch_to_device"}
    | {f"{part}_dataloader" for part in ("train", "val", "test")}
    | {f"{part}_{unit}_end" for part in ("training", "validation", "test") for unit in ("step", "epoch")}
)
# Those that exist only to change the training.
TRAINING_HOOKS = frozenset(
    {"configure_model", "configure_gradient_clipping", "backward", "optimizer_step", "lr_scheduler_step"}
    | {"on_before_batch_transfer", "on_after_batch_transfer"}
)
# The values of a module's attributes without a `Trainer`.
CONSTANTS = {"current_epoch": "0", "global_step": "0", "logger": "None"}
# The attribute that marks a classifier whose Lightning methods cannot be used.
UNUSABLE_FLAG = "_degan_plain"

Function = Callable[..., Any]


class SkippedBatchError(UsageError):
    """`training_step` has returned None. Training skips the batch; if a loss is needed, it is an error."""


class TimedScheduler(NamedTuple):
    """A scheduler that steps once every `frequency` epochs or optimiser steps."""

    scheduler: LRScheduler
    is_by_epoch: bool
    frequency: int


class ConfiguredOptimiser(NamedTuple):
    """The result of `configure_optimizers`."""

    optimiser: torch.optim.Optimizer
    schedulers: list[TimedScheduler]


def functions(network: nn.Module) -> tuple[Function | None, Function | None, Function | None]:
    """Return a module's loss, metrics and optimiser functions; None for each that it does not define."""
    methods = _user_methods(network)
    if TRAINING not in methods or UNUSABLE_FLAG in vars(network):
        return None, None, None
    eval_step = next((name for name in (VALIDATION, TEST) if name in methods), None)
    return (
        _wrap_loss(methods[TRAINING]),
        _wrap_metrics(eval_step, methods[eval_step], methods.get(_epoch_end(network, methods))) if eval_step else None,
        _wrap_optimiser(methods[OPTIMISERS]) if OPTIMISERS in methods else None,
    )


def _epoch_end(network: nn.Module, methods: Mapping[str, Function]) -> str:
    """Return the name of the hook that computes the module's torchmetrics objects; "" if it has none."""
    if not any(hasattr(one, "update") and hasattr(one, "compute") for one in network.modules() if one is not network):
        return ""
    return "on_validation_epoch_end" if VALIDATION in methods else "on_test_epoch_end"


def _user_methods(network: nn.Module) -> dict[str, Function]:
    """Return the methods that the user's classes define."""
    classes = [one for one in reversed(type(network).__mro__) if one.__module__.partition(".")[0] not in LIBRARIES]
    return {name: one for owner in classes for name, one in vars(owner).items() if inspect.isfunction(one)}


def check(role: str, network: nn.Module, batch: Any = None) -> None:
    """Try a module's methods, and warn about everything that a `Trainer` would use and degan does not.

    Args:
        role: the name of the user's function that has made the network.
        batch: a batch on which to try `training_step`, if the batch format is known.

    Raises:
        UsageError: a `model` cannot be trained by its methods.
    """
    methods = _user_methods(network)
    if role not in ("model", "classifier") or TRAINING not in methods:
        if unused := [name for name in (TRAINING, VALIDATION, OPTIMISERS) if name in methods]:
            why = "it is a part of a GAN" if TRAINING in methods else f"it has no {TRAINING}"
            user_code.warn(f"degan does not call {' and '.join(unused)} of your {role}, because {why}")
        return

    vars(network).pop(UNUSABLE_FLAG, None)
    try:
        _try_methods(network, methods, batch)
    except UsageError as error:
        if role == "model":
            raise
        vars(network)[UNUSABLE_FLAG] = True
        cause = str(error).splitlines()[0]
        user_code.object_to(f"{cause}. To train without your {TRAINING} and {OPTIMISERS}, remove them")
    else:
        _warn_unused({name: one for name, one in methods.items() if name != _epoch_end(network, methods)})


def _try_methods(network: nn.Module, methods: Mapping[str, Function], batch: Any) -> None:
    loss, _, optimiser = functions(network)
    with torch.random.fork_rng(devices=[]), evaluating(network), torch.no_grad():
        if loss is not None and user_code.optional_part("loss") is None:
            if not getattr(network, "automatic_optimization", True):
                fix = "return the loss and leave the step to degan; for a GAN give generator and discriminator"
                why = f"optimises manually (automatic_optimization); {fix}"
                raise user_code.result_error(TRAINING, methods[TRAINING], why)
            if batch is not None:
                with contextlib.suppress(SkippedBatchError):
                    loss(network, batch)
        if optimiser is not None and user_code.optional_part("optimiser") is None:
            optimiser(network)


def _warn_unused(methods: Mapping[str, Function]) -> None:
    for part, name in (("loss", TRAINING), ("metrics", VALIDATION), ("optimiser", OPTIMISERS)):
        if name in methods and user_code.optional_part(part) is not None:
            user_code.warn(f"your {part} overrides your module's {name}")
    hooks = [name for name in methods if name.startswith("on_") or name in HOOKS]
    hooks += [TEST] if TEST in methods and VALIDATION in methods else []
    if needed := [name for name in hooks if name in TRAINING_HOOKS]:
        user_code.object_to(
            f"degan has no Trainer, and would train without your module's {', '.join(needed)}; remove that, or keep "
            "your Trainer with degan.lightning_callback"
        )
    if hooks := [name for name in hooks if name not in needed]:
        user_code.warn(f"degan has no Trainer, and does not call your module's {', '.join(hooks)}")
    read = {
        name for one in methods.keys() - {*hooks, *needed} for name in inspect.unwrap(methods[one]).__code__.co_names
    }
    for name in sorted(read & CONSTANTS.keys()):
        user_code.warn(f"degan has no Trainer, so your module's {name} is always {CONSTANTS[name]}")
    if _reads_index(methods[TRAINING]):
        user_code.warn(f"degan has no epochs: the batch index of your {TRAINING} counts from the worker's last start")


def _reads_index(step: Function) -> bool:
    index = list(signature_of(step).parameters)[2:3]
    loads = [one.argval for one in dis.get_instructions(inspect.unwrap(step)) if one.opname.startswith("LOAD_FAST")]
    # Newer versions of Python load two names at once.
    return any(name in index for loaded in loads for name in (loaded if isinstance(loaded, tuple) else (loaded,)))


def _wrap_step(name: str, method: Function) -> Callable[[nn.Module, Any], tuple[Any, dict[str, Any]]]:
    """Wrap a step method as a function of model and batch, which returns the step's result and its logged values."""
    parameters = list(signature_of(method).parameters.values())[2:]
    takes_index = bool(parameters) and parameters[0].kind is not inspect.Parameter.VAR_KEYWORD
    indices = itertools.count()

    def step(model: nn.Module, batch: Any) -> tuple[Any, dict[str, Any]]:
        with _capture_logs(model) as logged:
            return user_code.call(name, method, model, batch, *([next(indices)] if takes_index else [])), logged

    return step


@contextlib.contextmanager
def _capture_logs(model: nn.Module) -> Iterator[dict[str, Any]]:
    """Within this context, collect the values of `self.log` and `self.log_dict`."""
    logged: dict[str, Any] = {}

    def log(name: str, value: Any, *_: Any, **__: Any) -> None:
        logged[name] = value

    def log_dict(dictionary: Mapping[str, Any], *_: Any, **options: Any) -> None:
        for name, value in dictionary.items():
            log(name, value, **options)

    patches = {name: one for name, one in (("log", log), ("log_dict", log_dict)) if _is_replaceable(model, name)}
    vars(model).update(patches)
    try:
        yield logged
    finally:
        for name in patches:
            del vars(model)[name]


def _is_replaceable(model: nn.Module, name: str) -> bool:
    """Whether an attribute is missing or Lightning's own."""
    attribute = getattr(model, name, None)
    return attribute is None or (inspect.ismethod(attribute) and "lightning" in attribute.__module__.partition(".")[0])


def _attribute_errors_to(method: Function, function: Function) -> Function:
    """Make errors about a function show the line of the user's method."""
    vars(function).update(__signature__=signature_of(function), __wrapped__=method)
    return function


def _wrap_loss(method: Function) -> Function:
    step = _wrap_step(TRAINING, method)

    def loss(model: nn.Module, batch: Any) -> Any:
        result, logged = step(model, batch)
        value = result.get("loss") if isinstance(result, Mapping) else result
        if result is None:
            raise SkippedBatchError(
                f"your {TRAINING} returns None for the test data; add a {VALIDATION} for the metrics"
            )
        if others := [name for name, one in logged.items() if one is not value]:
            user_code.warn(f"degan records only the loss of your {TRAINING}; log {', '.join(others)} in {VALIDATION}")
        return result

    return _attribute_errors_to(method, loss)


def _wrap_metrics(name: str, method: Function, epoch_end: Function | None) -> Function:
    """Wrap a validation step as `metrics`. Each call is a one-batch validation epoch, so values cover the batch."""
    step = _wrap_step(name, method)

    def metrics(model: nn.Module, batch: Any) -> Any:
        result, logged = step(model, batch)
        returned = result if isinstance(result, Mapping) else {"val_loss": result}
        if epoch_end is not None:
            with _capture_logs(model) as at_end:
                try:
                    user_code.call(epoch_end.__name__, epoch_end, model)
                except UsageError as error:
                    # It may then try to use the Trainer.
                    user_code.warn(f"{str(error).splitlines()[0]}; what it logs after that is not measured")
            logged |= at_end
        values = logged or {key: one for key, one in returned.items() if _is_number(one)}
        if values:
            return values
        user_code.warn(f"your {name} logs no value, so the loss is the metric; call self.log in it")
        result = _wrap_step(TRAINING, _user_methods(model)[TRAINING])(model, batch)[0]
        return {"loss": result["loss"] if isinstance(result, Mapping) else result}

    return _attribute_errors_to(method, metrics)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, torch.Tensor) and not value.dim())


def _wrap_optimiser(method: Function) -> Function:
    def optimiser(model: nn.Module) -> ConfiguredOptimiser:
        configured = list(_leaves(user_code.call(OPTIMISERS, method, model), {}))
        optimisers = [one for one, _ in configured if isinstance(one, torch.optim.Optimizer)]
        if len(optimisers) != 1:
            fix = "return one, with a parameter group for each part; for a GAN give generator and discriminator"
            raise user_code.result_error(OPTIMISERS, method, f"returns {len(optimisers)} optimisers; {fix}")

        schedulers = []
        for one, options in ((one, options) for one, options in configured if hasattr(one, "optimizer")):
            interval, frequency = options.get("interval", "epoch"), options.get("frequency", 1)
            if one.optimizer is not optimisers[0]:
                raise user_code.result_error(
                    OPTIMISERS, method, "has a scheduler for an optimiser that it does not return"
                )
            if interval not in ("step", "epoch") or not isinstance(frequency, int) or frequency < 1:
                why = f'has interval {interval!r} and frequency {frequency!r}; use "step" or "epoch", and 1 or more'
                raise user_code.result_error(OPTIMISERS, method, why)
            if isinstance(one, LRScheduler) and not isinstance(one, ReduceLROnPlateau):
                schedulers.append(TimedScheduler(one, interval == "epoch", frequency))
                continue
            user_code.object_to(
                f"degan does not step the {type(one).__name__} of your {OPTIMISERS}; use a scheduler of torch that "
                "needs no metric, or set optimiser.schedule"
            )
            # It may have set the rate of its first step, which is 0 in a warm-up.
            for group in optimisers[0].param_groups:
                group["lr"] = group.get("initial_lr", group["lr"])
        return ConfiguredOptimiser(optimisers[0], schedulers)

    return _attribute_errors_to(method, optimiser)


def _leaves(value: Any, options: Mapping[str, Any]) -> Iterator[tuple[Any, Mapping[str, Any]]]:
    """Yield the values in nested lists and dicts, each with the dict whose `scheduler` it is."""
    if isinstance(value, Mapping):
        for key, one in value.items():
            yield from _leaves(one, value if key == "scheduler" else {})
        if unread := [key for key in ("interval", "frequency") if key in value and "scheduler" not in value]:
            user_code.warn(f"the {unread[0]} of your {OPTIMISERS} is not used; put it into the dict with `scheduler`")
    elif isinstance(value, list | tuple):
        for one in value:
            yield from _leaves(one, {})
    else:
        yield value, options
