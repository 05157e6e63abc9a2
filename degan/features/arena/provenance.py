"""The code and the files that a stored result depends on, as digests.

The user's code depends on the modules that it imports, found in its source, so that an import inside a rare branch
counts too; on the files that it opens while it is loaded and rehearsed; and on the environment variables that it names.
A file that it first opens during a run is not known before, so the result stores that file's digest.
"""

import ast
import contextlib
import functools
import hashlib
import importlib.util
import os
import site
import sys
import time
import traceback
import urllib.parse
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

import numpy as np
import torch

from degan import HOME

# A larger file is identified by its size and modification time.
MAX_HASHED_BYTES = 64 * 1024**2
PACKAGES = "degan", "peers"
# Folders whose files either affect no result or are covered by version numbers.
IGNORED_FOLDERS: tuple[str | Path, ...] = (
    *(HOME / name for name in (*PACKAGES, "launch", "config")),
    *(Path(sys.prefix, "lib"), Path(sys.base_prefix, "lib")),
    *site.getsitepackages(),
    site.getusersitepackages(),
    *("/proc", "/sys", "/dev", "/etc"),
)
# The code that reads samples, and the cache of `torch.compile`.
NOT_RECORDED = HOME / "degan" / "data", *(Path(torch.__file__).with_name(name) for name in ("_dynamo", "_inductor"))


@functools.cache
def degan_digest() -> str:
    """The digest of degan's source, whatever its version says, and of the versions of its libraries."""
    files = [file for package in PACKAGES for file in sorted((HOME / package).rglob("*.py"))]
    versions = sys.version_info[:2], torch.__version__, np.__version__
    return _digest([repr(versions), *map(_file_digest, files)])


def code_digest(files: Iterable[Path]) -> str:
    """The digest of some files, and of the installed packages and the environment variables that these name."""
    parts = []
    for file in sorted(files):
        parts += [file.name, _file_digest(file)]
        nodes = _ast_nodes(file)
        strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
        parts += [f"{string}={os.environ[string]}" for string in sorted(strings & os.environ.keys())]
        # Installing another version writes these files again.
        installed = [one for name in _imported_names(nodes) for one in _module_paths(name, file) if not is_local(one)]
        parts += [
            _stat_signature(one) for one in installed if "site-packages" in one.parts or "dist-packages" in one.parts
        ]
    return _digest(parts)


def tensors_digest(tensors: Iterable[torch.Tensor]) -> str:
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(tensor.cpu().reshape(-1).contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest()


def with_imports(files: Iterable[Path]) -> set[Path]:
    """Some files, and all local modules and packages that they import, directly or not."""
    visited = set[Path]()
    pending = [file.resolve() for file in files]
    while pending:
        if (file := pending.pop()) in visited:
            continue
        visited.add(file)
        for name in _imported_names(_ast_nodes(file)):
            for location in filter(is_local, _module_paths(name, file)):
                pending += location.rglob("*.py") if location.is_dir() else [location]
    return visited


def is_local(path: Path) -> bool:
    """Whether a file is neither degan's, nor an installed package's, nor the system's."""
    return not any(path.is_relative_to(location) for location in _ignored_folders())


@contextlib.contextmanager
def recording(files: set[Path], by: Collection[Path] | None = None) -> Iterator[None]:
    """A context that adds to a set the local files that Python opens for reading.

    Args:
        by: if set, only reads by the code in these files count. Dataset reads then do not, because the data has a
            digest.
    """
    opened: set[str] = set()

    def note(name: str) -> None:
        if name not in opened and (by is None or _is_called_by(by)):
            opened.add(name)

    _recorders().append(note)
    try:
        yield
    finally:
        _recorders().pop()
    for name in opened:
        with contextlib.suppress(ValueError):
            name = importlib.util.source_from_cache(name) if name.endswith(".pyc") else name
        if is_local(path := Path(name).resolve()) and path.is_file():
            files.add(path)
            recorded_files().add(path)


def _is_called_by(files: Collection[Path]) -> bool:
    callers = {_caller(frame.f_code.co_filename) for frame, _ in traceback.walk_stack(sys._getframe())}
    return None not in callers and not callers.isdisjoint(files)


@functools.cache
def _caller(name: str) -> Path | None:
    """The file of a frame; None for one of `NOT_RECORDED`."""
    file = Path(name).resolve()
    return None if any(file.is_relative_to(folder.resolve()) for folder in NOT_RECORDED) else file


def written_since(files: Iterable[Path], time_ns: int) -> list[Path]:
    """The files among `files` that were written between `time_ns` and now."""
    return sorted(file for file in files if file.exists() and time_ns <= file.stat().st_mtime_ns <= time.time_ns())


def encode_path(file: Path) -> str:
    """Percent-encode a path for JSON, because it may not be valid UTF-8."""
    return urllib.parse.quote(os.fsencode(file))


def are_unchanged(digests: Mapping[str, str]) -> bool:
    """Whether the files still have these `code_digest` digests; the keys are paths encoded by `encode_path`."""
    files = {name: Path(os.fsdecode(urllib.parse.unquote_to_bytes(name))) for name in digests}
    return all(code_digest([files[name]]) == digest for name, digest in digests.items())


@functools.cache
def recorded_files() -> set[Path]:
    """All files that `recording` has seen in this process."""
    return set()


@functools.cache
def _recorders() -> list[Callable[[str], None]]:
    """The stack of callbacks for opened files. An audit hook cannot be removed, so one hook serves them all."""
    recorders: list[Callable[[str], None]] = []

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or not recorders:
            return
        file, _, flags = arguments
        if not isinstance(file, int) and not flags & (os.O_WRONLY | os.O_TRUNC):
            recorders[-1](os.fsdecode(file))

    sys.addaudithook(hook)
    return recorders


@functools.cache
def _ignored_folders() -> list[Path]:
    return [Path(location).resolve() for location in IGNORED_FOLDERS]


def _ast_nodes(file: Path) -> list[ast.AST]:
    """All AST nodes of a Python file; empty for any other file."""
    try:
        return list(ast.walk(ast.parse(file.read_bytes()))) if file.suffix == ".py" else []
    except OSError, SyntaxError, ValueError:
        return []


def _imported_names(nodes: list[ast.AST]) -> list[str]:
    """The top-level names of absolute imports. Relative imports stay in a package, which is hashed entirely."""
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom) and not node.level]
    return sorted({name.partition(".")[0] for name in names} - {*PACKAGES, "__main__"})


def _module_paths(name: str, importer: Path) -> list[Path]:
    """The file of a module, or the folders of a package, without importing it."""
    spec = PathFinder.find_spec(name, [str(importer.parent)])
    if spec is None or spec.origin is None:
        # A plain folder beside the file has lower precedence than an installed package.
        with contextlib.suppress(ImportError, ValueError):
            spec = importlib.util.find_spec(name) or spec
    if spec is None:
        return []
    locations = spec.submodule_search_locations or ([spec.origin] if spec.has_location and spec.origin else [])
    return [Path(location).resolve() for location in locations]


def _file_digest(file: Path) -> str:
    try:
        is_large = file.stat().st_size > MAX_HASHED_BYTES
        return _stat_signature(file) if is_large else hashlib.sha256(file.read_bytes()).hexdigest()
    except OSError:
        return ""


def _stat_signature(path: Path) -> str:
    # The modification time of a folder changes with its `__pycache__`.
    file = path / "__init__.py" if path.is_dir() else path
    return f"{path.name} {file.stat().st_size} {file.stat().st_mtime_ns}" if file.exists() else path.name


def _digest(parts: Iterable[str]) -> str:
    return hashlib.sha256("\n".join(parts).encode(errors="replace")).hexdigest()
