"""The names of the hooks (definitions that degan calls), and which of them a `--code` file binds.

The file is parsed, not run. A top-level name of a hook is that hook, unless `ordinary_names` exempts it.
"""

import ast
import symtable
from collections.abc import Collection, Iterator
from pathlib import Path

from degan.parsing import syntax_trees
from degan.parsing.syntax_trees import SUFFIX

GAN = ("generator", "discriminator")
GAN_LOSSES = ("generator_loss", "discriminator_loss")
TASK = ("model", "loss", "metrics", "optimiser", "collate_fn")
HOOKS = (*GAN, "classifier", *TASK, "dataset", "at_sync", *GAN_LOSSES)


def bound_in(file: str) -> set[str]:
    """The entries of `HOOKS` that a file binds. Raises UsageError."""
    path = Path(file).resolve()
    return set(_bound_names(syntax_trees.parse_file(file), path.parent, [path])) & set(HOOKS)


def ordinary_names(names: Collection[str]) -> set[str]:
    """The names of hooks that have no meaning beside these: a GAN is no task, and a classifier needs no `model`."""
    if "generator" in names:
        return set(TASK)
    return {"model"} if "classifier" in names else set()


def also_used(file: str, names: Collection[str]) -> set[str]:
    """The hooks in `names` that other code in the file also uses, such as its own training loop."""
    others = [node for node in syntax_trees.parse_file(file).body if set(_defined_by(node)).isdisjoint(names)]
    return {name for node in others for name in _globals_in(node) if name in names}


def _defined_by(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.Assign | ast.AnnAssign):
        return [one.id for one in ast.walk(node) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)]
    return []


def _globals_in(node: ast.stmt) -> set[str]:
    """The top-level names that a statement of a valid file reads; local variables do not count."""
    tables = [symtable.symtable(ast.unparse(node), "<code>", "exec")]
    for table in tables:
        tables += table.get_children()
    return {
        one.get_name() for table in tables for one in table.get_symbols() if one.is_global() and one.is_referenced()
    }


def _bound_names(node: ast.AST, home: Path, files: list[Path]) -> Iterator[str]:
    """The names that a module binds at top level, including in `if` and `try` blocks, except by `import NAME`.

    Args:
        home: the folder of the user's file, where `from NAME import *` finds other modules.
        files: the chain of star imports that ends with this module.
    """
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.Import() | ast.Lambda() | ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                pass
            case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
                pass  # This block does not run when the file is imported.
            case ast.ImportFrom(module=str(module), names=[ast.alias(name="*")], level=level):
                other = (files[-1].parents[level - 1] if level else home).joinpath(*module.split("."))
                for file in (other.with_name(other.name + SUFFIX), other / f"__init__{SUFFIX}"):
                    if file.is_file() and file not in files:
                        yield from _bound_names(syntax_trees.parse_file(str(file)), home, [*files, file])
            case ast.ImportFrom(names=names):
                yield from (one.asname or one.name for one in names)
            case ast.Name(id=name, ctx=ast.Store()):
                yield name
            case _:
                yield from _bound_names(child, home, files)
