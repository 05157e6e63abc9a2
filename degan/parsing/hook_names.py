"""The names of the hooks (definitions that degan calls), and which of them a `--code` file binds."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from degan.parsing import syntax_trees
from degan.parsing.helper_names import GAN_LOSSES, TASK
from degan.parsing.syntax_trees import SUFFIX

GAN = ("generator", "discriminator")
HOOKS = (*GAN, "classifier", *TASK, "dataset", "at_sync", *GAN_LOSSES)


def bound_in(file: str) -> set[str]:
    """The entries of `HOOKS` that a file binds, as hooks or as helpers. Raises UsageError."""
    path = Path(file).resolve()
    return set(_bound_names(syntax_trees.parse_file(file), path.parent, [path])) & set(HOOKS)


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
