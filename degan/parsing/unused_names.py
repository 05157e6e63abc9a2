"""Warns of unused names in a `--code` file that look like misnamed hooks, such as `optimizer`, `criterion`.

The file is parsed, not run. A name is used if it is reachable from a hook, an algorithm or a top-level statement.
"""

import ast
import difflib
from collections.abc import Iterable, Iterator, Mapping, Set
from pathlib import Path

from degan.parsing import syntax_trees
from degan.parsing.hook_names import GAN_LOSSES, TASK

# The names that each hook has in tutorials and other frameworks.
SYNONYMS = {
    "loss": ("criterion", "loss_fn", "loss_func", "loss_function", "compute_loss", "training_step", "train_step"),
    "metrics": ("metric", "compute_metrics", "metrics_fn", "validation_step"),
    "optimiser": ("optimizer", "configure_optimizers", "get_optimizer", "make_optimizer", "optimizer_fn"),
    "collate_fn": ("collate", "collator", "data_collator"),
    "dataset": ("get_dataset", "load_data"),
    "at_sync": (),
}
SCHEDULERS = "scheduler", "lr_scheduler"
MIN_SIMILARITY = 0.8
GAN_HINT = (
    "a GAN takes its loss, metrics and optimiser from the settings, or its losses from generator_loss(gan) and "
    "discriminator_loss(gan)"
)


def warnings(file: str, hooks: Mapping[str, str], algorithms: Iterable[str], is_listed: bool) -> Iterator[str]:
    """Yield a warning for each unused name that looks like a hook.

    Args:
        hooks: the hooks that the file provides, each mapped to its name there.
        algorithms: the names of its algorithms' classes.
        is_listed: whether the hooks were named in a PART=NAME list, or the file is a script.
    """
    is_gan = "generator" in hooks
    roots = {name for hook, name in hooks.items() if not (is_gan and hook in TASK)}
    roots.update(algorithms)
    for name in _unused_names(syntax_trees.parse_file(file), roots, is_script=is_listed):
        hook = _intended_hook(name)
        if name in SCHEDULERS:
            fix = "set optimiser.schedule and optimiser.warm_up instead"
        elif name in GAN_LOSSES:
            fix = f"give it as {name}={name}"
        elif hook is None:
            continue
        elif is_gan and hook in TASK:
            fix = GAN_HINT
        elif hook in hooks:
            fix = f"your {hook} is {hooks[hook]}"
        elif is_listed:
            fix = f"give it as {hook}={name}"
        else:
            fix = f"name it {hook}"
        yield f"{Path(file).name}: {name} is not used; {fix}"


def _intended_hook(name: str) -> str | None:
    hook_by_name = {word: hook for hook, words in SYNONYMS.items() for word in (hook, *words)}
    if name in hook_by_name:
        return hook_by_name[name]
    # Classes and constants, such as `Dataset` and `METRICS`, are not mistyped functions.
    close = difflib.get_close_matches(name, [*SYNONYMS, "optimizer"], 1, MIN_SIMILARITY) if name.islower() else []
    return hook_by_name[close[0]] if close else None


def _unused_names(tree: ast.Module, roots: Set[str], is_script: bool) -> list[str]:
    """The top-level functions, classes and variables that are not reachable from `roots`."""
    reads: dict[str, set[str]] = {}
    used = list(roots)
    for node in tree.body:
        read = {one.id for one in ast.walk(node) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Load)}
        match node:
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                reads.setdefault(name, set()).update(read)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                reads.setdefault(name, set()).update(read)
            case ast.ImportFrom(names=aliases):
                for name in {alias.asname or alias.name for alias in aliases} & set(sum(SYNONYMS.values(), ())):
                    reads.setdefault(name, set())
            case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))) if not is_script:
                pass  # The workers do not run it.
            case _:
                used += read
    for name in used:
        used += reads.get(name, set()) - set(used)
    return [name for name in reads if name not in used]
