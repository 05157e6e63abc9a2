"""The option `--code FILE`: which hooks (definitions that degan calls) the file has, and the settings they imply.

| the file has | settings |
| --- | --- |
| `generator` and `discriminator` | `model.name: own` |
| `classifier` | `classifier.name: own` |
| `model` with its loss, and no generator or classifier | `classifier.name: task` |
| such a `model`, and `discriminator` | `classifier.adversarial: true` as well |
| `generator_loss` and `discriminator_loss` | `loss: own` |
| `dataset` | `data.name: own` |
| a class of `degan.algorithms` | `mode.name`, the name of the class |
| `loss`, `metrics`, `optimiser`, `collate_fn`, `at_sync` | unchanged |

A function may have another name: `--code my.py:generator=G,discriminator=D,algorithm=Mine`. Only the listed names are
then used. The names are read without running the file; `degan.user_code` runs it.

`--script FILE` is passed on as the value `FILE:script`. A script has no hooks; only its algorithm classes are used.
"""

import argparse
import itertools
from collections.abc import Collection, Sequence
from typing import Any

from degan.errors import UsageError
from degan.parsing.hook_names import GAN, GAN_LOSSES, HOOKS, bound_in, ordinary_names
from degan.parsing.syntax_trees import SUFFIX
from degan.settings import algorithms
from degan.settings.schema.experiment import Experiment

HELP = (
    "a Python file with your own algorithm, networks, data or callback: a class of degan.algorithms, which trains "
    "unless --set mode.name=NAME names another one; generator, discriminator, generator_loss, discriminator_loss, "
    "classifier, model, loss, metrics, optimiser, dataset, collate_fn, at_sync"
)
# Overrides that reset the GAN settings when a classifier replaces the GAN.
RESET_GAN_OVERRIDES = ("loss=non_saturating", "regularisation={}", "conditional=false")
ALGORITHM = "algorithm"
SCRIPT_SUFFIX = ":script"
SCRIPT_HELP = "your own training script, whose loop over epochs is degan.rounds(...); its arguments follow --"


def as_script(file: str) -> str:
    """The value that stands for `--script FILE`."""
    return file + SCRIPT_SUFFIX


def is_script(given: str | None) -> bool:
    return given is not None and given.endswith(SCRIPT_SUFFIX)


def to_args(given: str | None) -> list[str]:
    """The command-line arguments for this `--code` or `--script` value; empty for None."""
    if given is None:
        return []
    return ["--script", given.removesuffix(SCRIPT_SUFFIX)] if is_script(given) else ["--code", given]


def add_options(parser: argparse.ArgumentParser, text: str = HELP) -> None:
    """Add `--code` and `--script`, which both set `code`."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--code", metavar="FILE", help=text)
    group.add_argument("--script", dest="code", metavar="FILE", type=as_script, help=SCRIPT_HELP)


def split_script_args(given: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments into the command's and, with `--script`, the script's (those after `--`)."""
    command_args = list(itertools.takewhile(lambda word: word != "--", given))
    has_script = any(word.partition("=")[0] == "--script" for word in command_args)
    return (command_args, list(given[len(command_args) + 1 :])) if has_script else (list(given), [])


def parse_option(given: str) -> tuple[str, dict[str, str]]:
    """Split a `--code` value into its file and a map from each hook to its name in that file."""
    if is_script(given):
        return given.removesuffix(SCRIPT_SUFFIX), {}
    file, colon, pairs_text = given.rpartition(f"{SUFFIX}:")
    if not colon:
        return given, {name: name for name in HOOKS}
    pairs = [pair.partition("=") for pair in pairs_text.split(",")]
    known = (*HOOKS, ALGORITHM)
    if wrong := [name for name, _, user_name in pairs if name not in known or not user_name.isidentifier()]:
        raise UsageError(f"--code {given}: expected PART=NAME with a PART of {', '.join(known)}, found {wrong[0]!r}")
    return file + SUFFIX, {name: user_name for name, _, user_name in pairs}


def with_file(given: str, file: str) -> str:
    """The same `--code` value for another file."""
    return file + given[len(parse_option(given)[0]) :]


def overrides(given: str | None) -> list[str]:
    """The `--set` overrides that a `--code` file implies; empty without a file.

    Raises:
        UsageError: the file cannot be read, is not valid Python, or defines no hook and no algorithm.
    """
    if given is None:
        return []
    file, hooks = parse_option(given)[0], hooks_in(given)
    if is_script(given):
        return ["classifier.name=script", "model=null", "data.name=own", *RESET_GAN_OVERRIDES]
    missing = [name for name in GAN if name not in hooks]
    if not hooks and not algorithms_in(given):
        raise UsageError(
            f"--code {file}: defines none of {', '.join(HOOKS)}, and no class that derives from one of degan.algorithms"
        )
    if len(missing) == 1 and not is_paired(hooks):
        paired = "; for paired images, define model and loss" if missing == ["generator"] else ""
        raise UsageError(f"--code {file}: a GAN needs both networks, and the function {missing[0]} is missing{paired}")
    if problem := gan_losses_problem(hooks):
        raise UsageError(f"--code {file}: {problem}")
    if not missing and "classifier" in hooks:
        raise UsageError(f"--code {file}: has a GAN and a classifier, and a run trains one of them; use two files")
    changes = ["model.name=own", "classifier=null"] if not missing else []
    changes += ["classifier.name=own", "model=null", *RESET_GAN_OVERRIDES] if "classifier" in hooks else []
    if is_task(hooks):
        changes += ["classifier.name=task", "model=null"]
        changes += ["classifier.adversarial=true", "conditional=false"] if is_paired(hooks) else RESET_GAN_OVERRIDES
    changes += ["loss=own"] if GAN_LOSSES[0] in hooks else []
    return changes + (["data.name=own"] if "dataset" in hooks else [])


def is_task(names: Collection[str]) -> bool:
    """Whether `model` is the network to train. Beside a generator or a classifier it is an ordinary variable."""
    return "model" in names and "model" not in ordinary_names(names)


def is_paired(names: Collection[str]) -> bool:
    """Whether `model` trains against the discriminator."""
    return is_task(names) and "discriminator" in names


def gan_losses_problem(names: Collection[str]) -> str:
    """Why the GAN losses among these hooks cannot be used; "" if they can, or if there are none."""
    missing = [name for name in GAN_LOSSES if name not in names]
    if len(missing) == 1:
        return f"a GAN needs both losses, and the function {missing[0]}(gan) is missing"
    if not missing and ("classifier" in names or is_task(names)) and not is_paired(names):
        return f"{' and '.join(GAN_LOSSES)} need a discriminator; add one to a model, or leave them out"
    return ""


def algorithms_in(given: str) -> algorithms.CustomSettings:
    """The settings of the algorithms in a `--code` file, by name; with a PART=NAME list, only the listed one.

    Raises:
        UsageError: as `degan.settings.algorithms.settings_in_file`.
    """
    file, names = parse_option(given)
    custom = algorithms.settings_in_file(file)
    return (
        custom
        if file == given or is_script(given)
        else {tag: one for tag, one in custom.items() if one.__name__ == names.get(ALGORITHM)}
    )


def algorithm_override(given: str, own: algorithms.CustomSettings, mode: Any) -> list[str]:
    """The `--set` override that selects the file's algorithm, if the user has not set a mode.

    Args:
        own: the algorithms of the file.
        mode: the name of the mode in the experiment.

    Raises:
        UsageError: the file has several algorithms.
    """
    if not own or str(mode) in own:
        return []
    first, *others = own
    if others:
        raise UsageError(f"--code {given}: has the algorithms {', '.join(own)}; choose one: --set mode.name={first}")
    return [f"mode.name={first}"]


def for_workers(given: str | None, experiment: Experiment) -> str | None:
    """The `--code` value for a run's workers. It omits the file's algorithms if the settings select none of them."""
    if given is None or is_script(given) or experiment.mode.is_own or not algorithms_in(given):
        return given
    file, names = parse_option(given)
    pairs_text = ",".join(f"{name}={names[name]}" for name in sorted(hooks_in(given)) if name != ALGORITHM)
    return f"{file}:{pairs_text}" if pairs_text else None


def hooks_in(given: str) -> set[str]:
    """The hooks that a file defines, found without running it; with a PART=NAME list, the listed ones.

    Raises:
        UsageError: the file cannot be read, or is not valid Python.
    """
    file, names = parse_option(given)
    bound = bound_in(file)
    if file != given:
        return set(names)
    return bound - ordinary_names(bound)
