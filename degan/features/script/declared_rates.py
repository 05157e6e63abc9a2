"""The rates and schedules that a script declares, against those of its checkpoint.

A resume loads the saved ones, as `load_state_dict` does in any script. A worker without a checkpoint has the declared
ones, so a difference is worth a warning. A fork takes the declared ones, at the saved position.
"""

import copy
from collections.abc import Iterable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from degan.errors import UsageError
from degan.features.script.schedules import position_of, step_quietly, unwrap_scheduler
from degan.utils.signatures import signature_of

# A parameter group may also hold the optimiser's own counts, which stay.
GROUP_OPTIONS = (
    *("lr", "initial_lr", "max_lr", "min_lr", "swa_lr"),
    *("betas", "momentum", "base_momentum", "max_momentum", "weight_decay", "eps"),
)
# Constructor arguments of torch's schedulers that are kept under another name.
DERIVED_OPTIONS = ("base_lrs", "max_lrs", "total_size", "_milestones")


class DeclaredRates:
    """Records them from the objects of `keep`, before a checkpoint is loaded."""

    def __init__(self, kept: Iterable[Any]):
        objects = list({id(one): one for one in map(unwrap_scheduler, kept)}.values())
        schedulers = [one for one in objects if hasattr(one, "optimizer") and not isinstance(one, Optimizer)]
        nested = {id(inner) for one in schedulers for inner in getattr(one, "_schedulers", ())}
        self._options = [(one, _options(one)) for one in schedulers if id(one) not in nested]
        self._states = [(one, copy.deepcopy(one.state_dict())) for one, _ in self._options if _can_restart(one)]
        optimisers = [one for one in (*objects, *(one.optimizer for one in schedulers)) if isinstance(one, Optimizer)]
        self._groups = [
            (
                one,
                [
                    copy.deepcopy({key: group[key] for key in GROUP_OPTIONS if key in group})
                    for group in one.param_groups
                ],
            )
            for one in optimisers
        ]

    def warning(self) -> str:
        """After a checkpoint was loaded: names an option that it has replaced; "" if there is none."""
        for scheduler, declared in self._options:
            for name, saved in _options(scheduler).items():
                if saved != declared.get(name, saved):
                    return (
                        f"warning: {name} is {declared[name]} in the script, but this worker continues with {saved} "
                        "from its checkpoint, while a new worker follows the script; to give all the script's "
                        "schedule, stop, and continue in a fork: degan fork RUN --out NEW"
                    )
        return ""

    def apply(self) -> None:
        """After a checkpoint was loaded: restore the declared ones. Raises UsageError: a schedule is too short."""
        positions = [_position(one) for one, _ in self._states]
        for optimiser, groups in self._groups:
            for group, declared in zip(optimiser.param_groups, groups, strict=False):
                group.update(copy.deepcopy(declared))
        for scheduler, state in self._states:
            scheduler.load_state_dict(copy.deepcopy(state))

        # Schedulers of one optimiser build on each other's rates, so they take turns as in the script.
        missing = [(one, position - _position(one)) for (one, _), position in zip(self._states, positions, strict=True)]
        ticks = max((steps for _, steps in missing), default=0)
        for tick in range(ticks):
            for scheduler, steps in missing:
                try:
                    step_quietly(scheduler, steps * (tick + 1) // ticks - steps * tick // ticks)
                except (ValueError, TypeError) as error:
                    raise UsageError(
                        f"keep: your {type(scheduler).__name__} cannot reach step {steps} of the fork: {error}; "
                        "give it the length of the whole run"
                    ) from None


def _can_restart(scheduler: Any) -> bool:
    """Its position is a count, a metric, or an argument of each step. Of any other, only the saved state has it."""
    is_counted = isinstance(scheduler, LRScheduler) and position_of(scheduler) is not None
    return is_counted or isinstance(scheduler, ReduceLROnPlateau) or hasattr(scheduler, "step_update")


def _position(scheduler: Any) -> int:
    is_counted = isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)
    return int(position_of(scheduler) or 0) if is_counted else 0


def _options(scheduler: Any) -> dict[str, str]:
    """The plain attributes that its constructor's arguments have set, also of the schedulers within it."""
    names = [*signature_of(type(scheduler).__init__).parameters, *DERIVED_OPTIONS]
    values = {name: getattr(scheduler, name, None) for name in names if name != "last_epoch"}
    plain = {name: sorted(one, key=str) if isinstance(one, dict) else one for name, one in values.items()}
    options = {
        f"{type(scheduler).__name__}.{name.lstrip('_')}": str(one)
        for name, one in plain.items()
        if all(isinstance(number, int | float) for number in (one if isinstance(one, list | tuple) else [one]))
    }
    for index, inner in enumerate(getattr(scheduler, "_schedulers", ())):
        options |= {f"{name} (scheduler {index + 1})": one for name, one in _options(inner).items()}
    return options
