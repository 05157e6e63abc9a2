"""Whether `model`, `loss`, `metrics`, `optimiser` and `collate_fn` in a `--code` file are hooks or helpers.

A hook is a definition that degan calls. A helper is the user's own definition that happens to have a hook's name: these
names are common, and version 0.1.0 gave them no meaning. The file is parsed, not run.

If the file defines `model` with a `loss` or a `training_step`, and no generator or classifier, it
defines a task (a custom model with its loss). Otherwise such a name is a helper if the dataset, a network, the
callback, an algorithm or a top-level loop uses it.

`generator_loss` and `discriminator_loss` are hooks only if their first parameter is called `gan`.
"""

from __future__ import annotations

import ast
import contextlib
import symtable
from collections.abc import Collection, Iterator
from pathlib import Path

from degan.errors import UsageError
from degan.parsing import syntax_trees

TASK = ("model", "loss", "metrics", "optimiser", "collate_fn")
# With one of these, `model` is not the network to train.
NETWORKS = ("generator", "classifier")
GAN_LOSSES = ("generator_loss", "discriminator_loss")
# The name of the parameter that distinguishes these hooks from helpers, which take logits.
GAN_PARAMETER = "gan"
# Expressions that cannot evaluate to a function or a module.
NON_CALLABLE_NODES = (
    ast.Constant,
    ast.JoinedStr,
    ast.List,
    ast.Tuple,
    ast.Dict,
    ast.BinOp,
    ast.UnaryOp,
    ast.ListComp,
    ast.DictComp,
)


def helpers(file: str, bound: Collection[str], algorithms: Collection[str]) -> set[str]:
    """The names of `TASK` that are helpers rather than hooks.

    Args:
        bound: the hook names that the file defines or imports.
        algorithms: the names of its algorithms' classes.
    """
    statements = list(syntax_trees.top_level_statements(syntax_trees.parse_file(file)))
    others = [name for name in bound if name not in TASK] + list(algorithms)
    if not others:
        return set()

    loops = [node for node in statements if isinstance(node, ast.For | ast.While)]
    used_by_hooks = _reachable_names(statements, others)
    used = used_by_hooks | _reachable_names(statements, [name for loop in loops for name in _globals_in(loop)])
    non_callables = set(_non_callable_names(statements))
    if "model" in bound and "model" not in non_callables and not any(name in bound for name in NETWORKS):
        has_loss = "loss" in bound and "loss" not in used | non_callables
        if any(map(_is_batch_loss, statements)) or (has_loss and "model" not in used_by_hooks):
            return set()
        if "model" not in used_by_hooks and _has_training_step(Path(file).resolve(), set()):
            return {"loss"} & set(bound)
    return {name for name in TASK if name in bound and (name == "model" or name in used)}


def gan_losses_in(file: str) -> set[str]:
    """The names of `GAN_LOSSES` that the file defines as hooks."""
    parameters: dict[str, ast.arguments] = {}
    for node in syntax_trees.top_level_statements(syntax_trees.parse_file(file)):
        match node:
            case ast.FunctionDef(name=name, args=args):
                parameters[name] = args
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Lambda(args=args)):
                parameters[name] = args
    first = {name: [one.arg for one in (*args.posonlyargs, *args.args)][:1] for name, args in parameters.items()}
    return {name for name in GAN_LOSSES if first.get(name) == [GAN_PARAMETER]}


def also_used(file: str, names: Collection[str]) -> list[str]:
    """The hooks in `names` that other code in the file also uses, such as its own training loop."""
    others = [node for node in syntax_trees.parse_file(file).body if set(_defined_by(node)).isdisjoint(names)]
    used = {name for node in others for name in _globals_in(node)}
    return [name for name in names if name in used]


def _reachable_names(statements: list[ast.stmt], roots: list[str]) -> set[str]:
    """The roots, and all top-level names that their definitions use, transitively."""
    reached, waiting = set(roots), list(roots)
    while waiting:
        name = waiting.pop()
        referenced = {one for node in statements if name in _defined_by(node) for one in _globals_in(node)}
        waiting += referenced - reached
        reached |= referenced
    return reached


def _defined_by(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.Assign | ast.AnnAssign):
        return [one.id for one in ast.walk(node) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)]
    return []


def _globals_in(node: ast.stmt) -> set[str]:
    """The top-level names that a statement reads; local variables do not count."""
    try:
        tables = [symtable.symtable(ast.unparse(node), "<code>", "exec")]
    except SyntaxError:
        return set()  # The error is reported when the file runs.
    for table in tables:
        tables += table.get_children()
    return {
        one.get_name() for table in tables for one in table.get_symbols() if one.is_global() and one.is_referenced()
    }


def _non_callable_names(statements: list[ast.stmt]) -> Iterator[str]:
    """The names whose last definition is not callable, and the names that are used like a loss tensor."""
    last: dict[str, ast.expr | None] = {}
    for node in statements:
        match node:
            case ast.Assign(targets=[ast.Tuple()], value=ast.Tuple(elts=values)):
                last.update(zip(_defined_by(node), values, strict=False))
            case _:
                last.update(dict.fromkeys(_defined_by(node), getattr(node, "value", None)))
    yield from (name for name, value in last.items() if isinstance(value, NON_CALLABLE_NODES))

    for node in statements:
        for child in () if isinstance(node, ast.FunctionDef | ast.ClassDef) else ast.walk(node):
            match child:
                case ast.Attribute(value=ast.Name(id=name), attr="backward" | "item"):
                    yield name


def _is_batch_loss(node: ast.stmt) -> bool:
    match node:
        case ast.FunctionDef(name="loss", args=ast.arguments(args=[_, ast.arg(arg="batch"), *_])):
            return True
    return False


def _has_training_step(file: Path, seen: set[Path]) -> bool:
    """Whether a file, or a user module that it imports, defines `training_step`."""
    if file in seen or syntax_trees.HOME / "degan" in file.parents:
        return False
    seen.add(file)
    with contextlib.suppress(UsageError, IndexError):
        for node in ast.walk(syntax_trees.parse_file(file)):
            if isinstance(node, ast.FunctionDef) and node.name == "training_step":
                return True
            if isinstance(node, ast.Import | ast.ImportFrom):
                package = getattr(node, "module", None)
                modules = [package or "", *(f"{package}.{one.name}" if package else one.name for one in node.names)]
                files = (syntax_trees.module_file(file, module, node) for module in modules)
                if any(other and _has_training_step(other, seen) for other in files):
                    return True
    return False
