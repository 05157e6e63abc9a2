"""Python files as syntax trees: their classes are found without running anything, so no library is loaded."""

import ast
import functools
import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from degan.errors import UsageError

SUFFIX = ".py"
# The folder that has degan's packages.
HOME = Path(__file__).resolve().parents[2]
BASE_CLASSES_FILE = HOME / "degan" / "algorithms.py"


class ClassSource(NamedTuple):
    """The source of a class.

    Attributes:
        file: the file that defines the class; for a notebook cell, the name that the notebook gives it.
        tree: the syntax tree of the whole file.
        loaded: the class itself, if it is loaded in this process.
    """

    file: Path
    tree: ast.Module
    node: ast.ClassDef
    loaded: type | None = None

    @property
    def is_built_in(self) -> bool:
        return HOME / "degan" in self.file.parents

    def bases(self) -> Iterator[ClassSource | None]:
        """The classes that this one derives from; None for one whose source is not found."""
        if self.loaded:
            yield from (source_of(base) for base in self.loaded.__bases__ if base is not object)
            return
        for base in self.node.bases:
            # The class itself may have the name of its base.
            yield find(self.file, ast.unparse(base), before=self.node.lineno)

    def family(self) -> Iterator[ClassSource | None]:
        """The class and all its ancestors; None for a class whose source is not found."""
        yield self
        for base in self.bases():
            yield from base.family() if base else [None]

    def members(self) -> Iterator[tuple[str, ast.stmt]]:
        """The names in the body of the class, with their statements."""
        for line in self.node.body:
            match line:
                case ast.FunctionDef(name=name) | ast.AnnAssign(target=ast.Name(id=name)):
                    yield name, line
                case ast.Assign(targets=[ast.Name(id=name)]):
                    yield name, line

    def contract(self) -> set[str]:
        """The names that the class inherits from `degan.algorithms`."""
        classes = [each for each in self.family() if each and each.file == BASE_CLASSES_FILE]
        return {name for each in classes for name, _ in each.members()}

    def error_at(self, line: ast.stmt | ast.expr, problem: str, member: str = "") -> UsageError:
        """An error for the author of the class, or of one of its members."""
        name = f"{self.node.name}.{member}" if member else self.node.name
        return UsageError(f"{self.file}, line {line.lineno}: {name}: {problem}")


def locate_class(loaded: type) -> tuple[Path, str, int]:
    """The file or notebook cell that defines a loaded class, its source, and a line number within the class.

    Raises:
        OSError, TypeError: the source is not available.
    """
    members = (one for one in vars(loaded).values() if getattr(one, "__qualname__", "").startswith(loaded.__qualname__))
    # A method records its notebook cell; a class does not.
    anchor: Any = next(filter(inspect.isfunction, members), loaded)
    lines, index = inspect.findsource(anchor)
    file = Path(inspect.getfile(anchor))
    return file.resolve() if file.exists() else file, "".join(lines), index + 1


def source_of(loaded: type) -> ClassSource | None:
    """The source of a loaded class; None if it is not available."""
    try:
        file, text, line = locate_class(loaded)
    except OSError, TypeError:
        return None
    tree = ast.parse(text)
    nodes = [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef) and node.name == loaded.__name__]
    enclosing = [node for node in nodes if node.lineno <= line <= (node.end_lineno or 0)]
    # The line may be that of a decorator, which precedes the class.
    node = enclosing[-1] if enclosing else min((one for one in nodes if one.lineno > line), key=lambda one: one.lineno)
    return ClassSource(file, tree, node, loaded)


def parse_file(file: str | Path) -> ast.Module:
    """The syntax tree of a file. Raises UsageError: it cannot be read, or is not valid Python."""
    try:
        return parse_content(Path(file).read_bytes(), str(file))
    except OSError as error:
        raise UsageError(f"--code {file}: {error.strerror or error}") from None
    except (SyntaxError, ValueError) as error:
        where = f", line {error.lineno}" if isinstance(error, SyntaxError) and error.lineno else ""
        raise UsageError(f"--code {file}{where}: not valid Python: {getattr(error, 'msg', None) or error}") from None


@functools.lru_cache(maxsize=64)
def parse_content(content: bytes, file: str) -> ast.Module:
    """The syntax tree of a file's content; callers must not modify it."""
    return ast.parse(content, file)


def top_level_statements(tree: ast.AST) -> Iterator[ast.stmt]:
    """The top-level statements of a module, including those inside blocks such as `if` and `try`."""
    for node in ast.iter_child_nodes(tree):
        match node:
            case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
                pass  # This block does not run when the file is imported.
            case ast.If() | ast.Try() | ast.With() | ast.ExceptHandler():
                yield from top_level_statements(node)
            case ast.stmt():
                yield node


def names(file: Path, importers: tuple[Path, ...] = ()) -> Iterator[str]:
    """The top-level names of a file that may refer to classes. `importers` breaks import cycles."""
    if file in importers:
        return
    for node in top_level_statements(parse_file(file)):
        if isinstance(node, ast.ClassDef):
            yield node.name
        for name, target in _imported_names(node):
            other = module_file(file, target, node) if name == "*" else None
            yield from names(other, (*importers, file)) if other else (name,)


def find(
    file: Path, name: str, before: float = float("inf"), asked: tuple[tuple[Path, str], ...] = ()
) -> ClassSource | None:
    """Resolve a name in a file to a class, following imports.

    Args:
        name: a plain or dotted name, such as `algorithms.OnGraph`.
        before: only the lines above this one count.
        asked: the files and names visited so far, to break import cycles.

    Returns:
        None if the name is not a class, or if its source is neither beside the file nor in degan.
    """
    if (file, name) in asked:
        return None
    asked = (*asked, (file, name))
    first, dot, rest = name.partition(".")
    for node in reversed([one for one in top_level_statements(parse_file(file)) if one.lineno < before]):
        if isinstance(node, ast.ClassDef) and node.name == name:
            return ClassSource(file, parse_file(file), node)
        for imported, target in _imported_names(node):
            if imported == first:
                module, _, last = f"{target}{dot}{rest}".rpartition(".")
                other = module_file(file, module, node)
                return find(other, last, asked=asked) if other else None
            other = module_file(file, target, node) if imported == "*" else None
            if other and (found := find(other, name, asked=asked)):
                return found
    return None


def _imported_names(node: ast.stmt) -> Iterator[tuple[str, str]]:
    """The names that a statement imports, each with its dotted target; `*` is paired with the module."""
    match node:
        case ast.Import(names=aliases):
            for alias in aliases:
                first = alias.name.partition(".")[0]
                yield alias.asname or first, alias.name if alias.asname else first
        case ast.ImportFrom(module=module, names=[ast.alias(name="*")]):
            yield "*", module or ""
        case ast.ImportFrom(module=module, names=aliases):
            for alias in aliases:
                yield alias.asname or alias.name, f"{module}.{alias.name}" if module else alias.name


def module_file(importer: Path, module: str, node: ast.stmt) -> Path | None:
    """Locate a module within degan or next to the importing file; None if it is elsewhere.

    Args:
        node: the statement that imports the module; it gives the level of a relative import.
    """
    level = getattr(node, "level", 0)
    if level:
        folders = [importer.parents[level - 1]]
    elif module.partition(".")[0] == "degan":
        folders = [HOME]
    else:
        # A module inside a package can also import the modules next to that package.
        is_package = (importer.parent / f"__init__{SUFFIX}").is_file()
        folders = [importer.parent, *([importer.parent.parent] if is_package else [])]
    paths = [folder.joinpath(*module.split(".")) for folder in folders if module]
    files = (file for path in paths for file in (path.with_name(path.name + SUFFIX), path / f"__init__{SUFFIX}"))
    return next((file for file in files if file.is_file()), None)
