"""The user's `torch.optim` optimiser behind the interface of the built-in ones.

It steps the network's own parameters, which are views of the learner's vector. Its state is exported in two forms:

* for a checkpoint, exactly: tensors, and a JSON tree of all else (`saved`, `restore`), so that nothing is pickled;
* for a peer, such as a worker that joins: one float32 vector of the shared parameters' state (`read`, `write`). A trial
  step reveals its layout. An optimiser with a closure has a growing history, and no such vector. Nor has one that
  cannot take the trial step because it reads the results of a backward pass, such as per-sample gradients.

With a scheduler both forms also have the number of steps taken.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from degan import user_code
from degan.errors import UsageError
from degan.models.lightning import ConfiguredOptimiser
from degan.settings.classifier_defaults import ADAM_BETAS
from degan.settings.schema.models import Optimiser
from degan.training.device.transfers import to_device
from degan.training.learner.flat import Flat
from degan.training.optim.names import CUSTOM_STATE
from degan.training.optim.optimisers import Descent
from degan.training.tasks import copy_trial, state_tree
from degan.training.tasks.custom_schedule import CustomSchedule
from degan.training.tasks.task import MODEL_PARAMETER_NAMES
from degan.utils.device_backend import without_capture_check
from degan.utils.signatures import signature_of

LR_KEY = "lr"
# The options other than the learning rate that torch's schedulers change.
MOMENTUM_KEYS = "momentum", "betas"
# The gradient of the trial step.
TRIAL_GRADIENT = 1e-3
_NO_CONTEXT = contextlib.nullcontext()


class _StateField(NamedTuple):
    """A tensor or a number in the state of the parameter with this index; a tensor's `like` is a meta tensor."""

    index_of_parameter: int
    key: Any
    like: torch.Tensor | float | int
    device: torch.device

    @property
    def size(self) -> int:
        return self.like.numel() if isinstance(self.like, torch.Tensor) else 1


class CustomOptimiser(Descent):
    """The optimiser that the user's function returns, for the shared and the local parameters of a network.

    Args:
        make: takes the trainable parameters, or the model if its first parameter is named like one; also `lr` if
            required.
        flat: the network.
        rate: `optimiser.lr`. The learning rates of the groups are scaled by `self.rate / rate`.
        backward: computes the gradient of the newest batch again, and returns the metrics, the loss first; for L-BFGS.
        before: an earlier optimiser of the same function and network, to avoid another trial step. Its schedule
            continues.

    Attributes:
        needs_closure: whether a step computes more gradients of its own.
        needs_backward: whether a step fails without a backward pass before it.
        taken, epoch_steps: the steps so far, and the steps per epoch; the clock of the schedulers.

    Raises:
        UsageError: the function fails, or does not return an optimiser of this network.
    """

    needs_backward: bool
    taken: int
    epoch_steps: int
    _schedule: CustomSchedule | None

    def __init__(
        self,
        make: Callable[..., Any],
        flat: Flat,
        rate: float,
        backward: Callable[[], list[torch.Tensor]],
        before: Descent | None = None,
    ):
        self._make, self._flat, self._backward = make, flat, backward
        self._base_rate = self.rate = rate
        self._parameters = list(dict.fromkeys(slot.parameter for slot in flat.places))
        self._local = list(dict.fromkeys(slot.parameter for slot in flat.local.places))
        self._begin()
        closure = signature_of(self._inner.step).parameters.get("closure")
        self.needs_closure = closure is not None and closure.default is closure.empty
        self.needs_backward = isinstance(before, CustomOptimiser) and before.needs_backward
        self._backward_gradient: torch.Tensor | None = None
        self._layout: list[_StateField] = (
            before._layout if isinstance(before, CustomOptimiser) else self._probe_state_layout()
        )
        if isinstance(before, CustomOptimiser):
            self.taken, self.epoch_steps = before.taken, before.epoch_steps
            # Workers that share a learner all begin with the same `before`, and each needs its own schedule.
            self._schedule = before._schedule if before.taken else self._schedule

    def _begin(self) -> None:
        make = functools.partial(_build_optimiser, self._make, self._flat.module, self._base_rate)
        self._inner, schedulers = make()
        self._schedule = CustomSchedule(make) if schedulers else None
        self.taken, self.epoch_steps = 0, 1
        self._share = 1.0
        self._is_sparse = isinstance(self._inner, torch.optim.SparseAdam)
        self._rates = [copy.deepcopy(group.get(LR_KEY)) for group in self._inner.param_groups]

    def _probe_state_layout(self) -> list[_StateField]:
        """Take a step and undo it; returns the layout of the state."""
        if self.needs_closure:
            return []
        groups = self._flat, self._flat.local
        weights = [group.values.data.clone() for group in groups]
        for group in groups:
            group.gradient.fill_(TRIAL_GRADIENT)
        self._flat.has_gradient = True
        try:
            self.step()
        except UsageError:
            # If the step has a bug instead, it raises again after the first real pass.
            self.needs_backward = True
            self._inner.state.clear()
        layout = [
            _StateField(index, key, value.to("meta"), value.device)
            if isinstance(value, torch.Tensor)
            else _StateField(index, key, value, parameter.device)
            for index, parameter in enumerate(self._parameters)
            for key, value in self._inner.state.get(parameter, {}).items()
            if isinstance(value, torch.Tensor | float | int)
        ]

        self._flat.has_gradient = False
        for group, saved in zip(groups, weights, strict=True):
            group.values.data.copy_(saved)
            group.gradient.zero_()
        self._begin()
        return layout

    def undoes_means(self) -> bool:
        """Whether it overwrites the weights from a copy (`degan.training.tasks.copy_trial`); only before any step."""
        is_of_torch = type(self._inner).__module__.startswith("torch.optim.")
        if is_of_torch or self.needs_closure or self.needs_backward or not self._flat.places:
            return False
        groups = self._flat, self._flat.local
        had_gradient, epoch_steps = self._flat.has_gradient, self.epoch_steps

        def step() -> None:
            for group in groups:
                group.gradient.fill_(TRIAL_GRADIENT)
            self._flat.has_gradient = True
            self.step()

        try:
            return copy_trial.undoes_means([group.dense_values for group in groups], self._begin, step)
        finally:
            for group in groups:
                group.gradient.zero_()
            self._begin()
            self._flat.has_gradient, self.epoch_steps = had_gradient, epoch_steps

    # --- a step -----------------------------------------------------------------------------------

    @property
    def lr(self) -> float:
        """The learning rate of the first parameter group."""
        self._apply_schedule()
        return self.rate if self._rates[0] is None else float(self._rates[0]) * self.rate / self._base_rate

    def _apply_schedule(self) -> None:
        """Apply the schedulers' options for the next step; they may change the momentum too."""
        if self._schedule is not None:
            groups = self._schedule.groups(self.taken, self.epoch_steps)
            self._rates = [group.get(LR_KEY) for group in groups]
            for inner_group, group in zip(self._inner.param_groups, groups, strict=True):
                inner_group.update({key: group[key] for key in MOMENTUM_KEYS if key in group})

    def before_pass(self) -> None:
        """Call the optimiser's `zero_grad` if it reads the backward pass, as a plain loop does."""
        if self.needs_backward:
            with self._adapted_gradients():
                user_code.call("optimiser's zero_grad", self._inner.zero_grad)

    def after_pass(self) -> None:
        """Record the gradient, to detect that an algorithm changes it."""
        if self.needs_backward:
            self._backward_gradient = self._flat.gradient.clone()

    def step(self) -> None:
        if self._backward_gradient is not None and not torch.equal(self._backward_gradient, self._flat.gradient):
            user_code.warn(
                "your optimiser needs the backward pass, and the algorithm has changed the gradient since; if the "
                "optimiser computes its own gradient, that change is lost, so use an algorithm that averages weights"
            )
        self._apply_schedule()
        self.taken += 1
        if (lr_factor := self.rate / self._base_rate) != self._share or self._schedule is not None:
            self._share = lr_factor
            for group, rate in zip(self._inner.param_groups, self._rates, strict=True):
                if rate is not None:
                    group[LR_KEY] = rate * lr_factor
        uses_views = self._flat.has_gradient and not self.needs_backward and not self._is_sparse
        with _NO_CONTEXT if uses_views else self._adapted_gradients():
            user_code.call("optimiser's step", self._inner.step, *([self._closure()] if self.needs_closure else []))
        self._flat.rebind_parameters()

    @contextlib.contextmanager
    def _adapted_gradients(self) -> Iterator[None]:
        """Present the gradients as the optimiser needs them; local parameters have none once they have stepped."""
        hidden = [] if self._flat.has_gradient else self._local
        sparse = self._parameters + self._local if self._is_sparse else []
        # An optimiser that computes its own gradients replaces the views with them.
        replaced = self._parameters + self._local if self.needs_backward else []
        saved = {parameter: parameter.grad for parameter in (*hidden, *sparse, *replaced)}
        for parameter in sparse:
            parameter.grad = None if parameter.grad is None else parameter.grad.to_sparse(1)
        for parameter in hidden:
            parameter.grad = None
        try:
            yield
        finally:
            for parameter, gradient in saved.items():
                parameter.grad = gradient

    def _closure(self) -> Callable[[], torch.Tensor]:
        """A closure for the loss on the newest batch. It keeps an algorithm's gradient correction, as a linear term."""
        flat = self._flat
        corrected, start = flat.gradient.clone(), flat.values.data.clone()
        added: torch.Tensor | None = None

        def closure() -> torch.Tensor:
            nonlocal added
            loss = self._backward()[0]
            if added is None:
                added = corrected - flat.gradient
            flat.gradient.add_(added)
            return loss + added @ (flat.values.data - start)

        return closure

    # --- the state for a peer ---------------------------------------------------------------------

    @property
    def sizes(self) -> dict[str, int]:
        # The first value is 1 once there is a state.
        size = sum(entry.size for entry in self._layout) + len(self._clock)
        return {CUSTOM_STATE: 1 + size} if size and not (self.needs_closure or self.needs_backward) else {}

    @property
    def _clock(self) -> list[int]:
        return [] if self._schedule is None else [self.taken]

    def read(self, moment: str) -> torch.Tensor:
        states = [self._inner.state.get(parameter, {}) for parameter in self._parameters]
        values = [states[entry.index_of_parameter].get(entry.key) for entry in self._layout]
        if any(value is None for value in values):
            parts = [torch.zeros(self.sizes[moment] - len(self._clock))]
        else:
            parts = [torch.ones(1), *(torch.as_tensor(value).detach().reshape(-1).float().cpu() for value in values)]
        return torch.cat([*parts, torch.tensor(self._clock, dtype=torch.float32)])

    def write(self, moment: str, values: torch.Tensor) -> None:
        # The mean is below 1 if some workers have no state yet.
        has_state, *parts, clock = values.split([1, *(entry.size for entry in self._layout), len(self._clock)])
        self.taken = round(float(clock)) if len(clock) else self.taken
        if not has_state > 0:
            for parameter in self._parameters:
                self._inner.state.pop(parameter, None)
            return
        for entry, part in zip(self._layout, parts, strict=True):
            like = entry.like
            state = self._inner.state[self._parameters[entry.index_of_parameter]]
            if isinstance(like, torch.Tensor):
                state[entry.key] = to_device(part.reshape(like.shape).clone(), entry.device, like.dtype)
            else:
                state[entry.key] = float(part) if isinstance(like, float) else type(like)(round(float(part)))

    # --- the state for a checkpoint ---------------------------------------------------------------

    def saved(self) -> dict[str, torch.Tensor]:
        """The whole state as tensors on the CPU. Raises UsageError: it has an object that only pickle could save."""
        try:
            state = {"kind": type(self._inner).__name__, "taken": self.taken, **self._inner.state_dict()}
            return state_tree.flatten(state)
        except TypeError as error:
            raise user_code.result_error("optimiser", self._make, f"cannot be saved: its state {error}") from None

    def restore(self, tensors: dict[str, torch.Tensor]) -> None:
        """The inverse of `saved`; keeps the user's learning rates. Raises ValueError, KeyError."""
        state = state_tree.unflatten(tensors)
        kind = state.pop("kind")
        rates = [group.get(LR_KEY) for group in self._inner.param_groups]
        if kind != type(self._inner).__name__:
            raise ValueError(f"its optimiser is {kind}, and your function gives {type(self._inner).__name__}")
        self.taken = state.pop("taken", 0)
        self._inner.load_state_dict(state)
        for group, rate in zip(self._inner.param_groups, rates, strict=True):
            if rate is not None:
                group[LR_KEY] = rate


def _build_optimiser(make: Callable[..., Any], network: nn.Module, rate: float) -> ConfiguredOptimiser:
    """Create an optimiser with the user's function. Raises UsageError."""
    fix = "write def optimiser(parameters): return torch.optim.AdamW(parameters)"
    if isinstance(make, torch.optim.Optimizer):
        raise UsageError(f"your optimiser is an instance, which cannot hold the workers' parameters; {fix}")
    if not callable(make):
        raise UsageError(f"your optimiser is a {type(make).__name__}, not a function; {fix}")
    trained = {one: name for name, one in network.named_parameters() if one.requires_grad}
    first = next(iter(signature_of(make).parameters), "")
    argument = network if first in (*MODEL_PARAMETER_NAMES, "self") else list(trained)
    result = user_code.call("optimiser", lambda: make(argument, **({LR_KEY: rate} if _takes_rate(make) else {})))
    is_configured = isinstance(result, ConfiguredOptimiser)
    result, schedulers = result if is_configured else (result, [])

    if not isinstance(result, torch.optim.Optimizer):
        what = "nothing" if result is None else f"a {type(result).__name__}"
        why = f"returns {what}; return one torch.optim optimiser, and set a schedule with optimiser.schedule"
        raise user_code.result_error("optimiser", make, why)
    if not is_configured and any("initial_lr" in group for group in result.param_groups):
        user_code.object_to(
            "degan does not step the scheduler in your optimiser; remove it, and set optimiser.schedule and warm_up"
        )
        # The scheduler has already set the rate of its first step, which is 0 in a warm-up.
        for group in result.param_groups:
            group[LR_KEY] = group.get("max_lr", group.get("initial_lr", group[LR_KEY]))
    stepped = {one for group in result.param_groups for one in group["params"]}
    if not stepped <= set(network.parameters()) or stepped.isdisjoint(trained):
        why = "does not hold the model's trainable parameters; pass its argument on to the optimiser"
        raise user_code.result_error("optimiser", make, why)
    if left := [name for one, name in trained.items() if one not in stepped]:
        user_code.warn(
            f"your optimiser leaves out {len(left)} trainable tensors, such as {left[0]}; they do not learn, and are "
            "still sent. Freeze them with requires_grad_(False)"
        )
    return ConfiguredOptimiser(without_capture_check(result), schedulers)


def _takes_rate(make: Callable[..., Any]) -> bool:
    parameter = signature_of(make).parameters.get(LR_KEY) if callable(make) else None
    return parameter is not None and parameter.default is parameter.empty


def warn_overridden_settings(settings: Optimiser, make: Callable[..., Any]) -> None:
    names = ["algorithm", "betas", "weight_decay", "momentum", "decay_after", *([] if _takes_rate(make) else [LR_KEY])]
    if settings.betas == ADAM_BETAS:
        names.remove("betas")
    if changed := [f"optimiser.{name}" for name in names if getattr(settings, name) != getattr(Optimiser(), name)]:
        user_code.warn(f"your optimiser overrides {', '.join(changed)}")
