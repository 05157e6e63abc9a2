"""The files beside a `--code` file that it imports."""

import ast
from pathlib import Path

from degan.errors import UsageError
from degan.parsing import syntax_trees
from degan.parsing.syntax_trees import SUFFIX


def files_of(file: str) -> dict[str, str]:
    """The source of a file and of the sibling files that it imports, by name. Raises UsageError.

    Workers of all releases compare a checksum of these. `degan.project.packing` decides what is uploaded.
    """
    files: dict[str, str] = {}
    paths = [Path(file)]
    for path in paths:
        try:
            files[path.name] = path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise UsageError(f"--code {path}: {error}") from None
        siblings = [
            path.with_name(f"{name}{SUFFIX}") for name in sorted(_imported_modules(syntax_trees.parse_file(str(path))))
        ]
        paths += [other for other in siblings if other not in paths and other.is_file()]
    return files


def _imported_modules(tree: ast.Module) -> set[str]:
    """The top-level names of the modules that a file imports."""
    names = [alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.module]
    return {name.partition(".")[0] for name in names}
