"""The names of the models in the result of a run, and the option that chooses one.

| name | is |
| --- | --- |
| `joint` | the final model that the workers trained together; the student in one_shot, the mixture in cellular |
| `best` | the model of the best round |
| `personal` | the best of a worker's candidates on its own validation data |
| `alone` | the lone model, which the worker trained without its peers |
| `mixture`, `student` | the joint models of cellular and one_shot |

Without a name, a command takes the worker's newest checkpoint, or the model of a given step.
"""

import argparse
from numbers import Integral
from typing import Any, Literal, get_args

from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment

Name = Literal["joint", "best", "personal", "alone", "mixture", "student"]
NAMES: tuple[Name, ...] = get_args(Name)
# Per-worker models. Each is stored under its name in the worker's folder.
PER_WORKER = ("personal", "alone")


def add_option(parser: argparse.ArgumentParser, has_mixture: bool = False, has_step: bool = False) -> None:
    """Add `--model`, its short forms `--best` and `--mixture`, which also set `model`, and `--step` in its place."""
    group = parser.add_mutually_exclusive_group()
    text = f"which model: {', '.join(NAMES)} (default: the final one)"
    group.add_argument("--model", choices=NAMES, metavar="NAME", help=text)
    group.add_argument("--best", action=_ModelSwitch, default=False, nargs=0, help="as --model best")
    if has_mixture:
        group.add_argument("--mixture", action=_ModelSwitch, default=False, nargs=0, help="as --model mixture")
    if has_step:
        group.add_argument("--step", type=int, metavar="N", help="the model of this step; a wrong one lists the steps")


class _ModelSwitch(argparse.Action):
    """A flag `--NAME` that is short for `--model NAME`."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        setattr(namespace, self.dest, True)
        namespace.model = self.dest


def from_arguments(model: str | None, best: bool = False, step: int | None = None) -> Name | None:
    """Resolve the model name from the arguments of a Python API function. Raises UsageError."""
    if step is not None and (isinstance(step, bool) or not isinstance(step, Integral)):
        raise UsageError(f"step={step!r}: expected the number of a step")
    if step is not None and (best or model is not None):
        raise UsageError(f"step={step} and the model {model or 'best'} choose two models; leave one out")
    if best and model not in (None, "best"):
        raise UsageError(f"best=True and name={model!r} choose two models; leave one out")
    known = next((name for name in NAMES if name == model), None)
    if model is not None and known is None:
        raise UsageError(f"name={model!r}: expected one of {', '.join(NAMES)}")
    return "best" if best else known


def default_name(settings: Experiment) -> Name | None:
    """The default model; it is the student in one_shot, because the checkpoints hold only a teacher."""
    return "student" if settings.mode.traits.distils else None


def trains_alone(settings: Experiment) -> bool:
    """Whether no worker has a peer, so that its final model is also its lone and its personal model."""
    return settings.max_workers == 1 or settings.mode.traits.trains_alone


def resolve(settings: Experiment, name: Name | None) -> Name | None:
    """The name under which a run stores a model; None for its newest checkpoint. Raises UsageError if there is none."""
    if name == "joint" and settings.mode.traits.trains_alone and settings.max_workers > 1:
        raise UsageError("the local mode has no joint model, because its workers train alone; use --model alone")
    if name == "joint":
        return "mixture" if settings.mode.traits.evolves else default_name(settings)
    if name == "student" and not settings.mode.traits.distils:
        raise UsageError("only a run with mode.name: one_shot has a student; use --model joint")
    return None if name in PER_WORKER and trains_alone(settings) else name
