"""Keeps the files of a script's second run apart from its first run's files.

    python -m degan.features.script.own_files OUTPUT train.py ARGUMENTS       in a folder that `mirror` has made

Paths within the working folder are safe, whatever library writes them: the folder is new, and has links to the inputs
only. An older file that is reached by an absolute path or a link is protected from this process. `open`, `torch.save`,
safetensors and renames get a private copy in `ELSEWHERE`; any other change that Python sees is refused.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import functools
import io
import os
import runpy
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

ELSEWHERE = "elsewhere"


def mirror(source: Path, target: Path, since_s: float, inputs: Collection[Path], hidden: Path) -> None:
    """Make `target` look as `source` did before the first run, so a script finds its inputs and none of its results.

    The parent of `target` gets links to the siblings of `source`.

    Args:
        since_s: when the first run began (seconds since 1970); newer files are left out.
        inputs: folders that are linked whatever their age.
        hidden: a folder that is left out.

    Raises:
        OSError: `target` cannot be written.
    """

    @functools.cache
    def entries(folder: Path) -> list[os.DirEntry[str]]:
        with contextlib.suppress(OSError), os.scandir(folder) as scan:
            return list(scan)
        return []

    def is_input(entry: os.DirEntry[str]) -> bool:
        path = Path(entry.path)
        try:
            if path in inputs or entry.name == "__pycache__":
                return True
            is_old = entry.stat(follow_symlinks=False).st_mtime < since_s
            if not entry.is_dir(follow_symlinks=False):
                return is_old
            return entry.name.startswith(".") or is_old and path != hidden and all(map(is_input, entries(path)))
        except OSError:
            return False

    def link(folder: Path, copy: Path) -> None:
        for entry in entries(folder):
            if is_input(entry):
                copy.mkdir(parents=True, exist_ok=True)
                (copy / entry.name).symlink_to(entry.path)
            elif entry.is_dir(follow_symlinks=False) and Path(entry.path) != hidden:
                (copy / entry.name).mkdir(parents=True)
                link(Path(entry.path), copy / entry.name)

    target.mkdir(parents=True)
    link(source, target)
    # For paths such as `../data`.
    for entry in entries(source.parent):
        with contextlib.suppress(FileExistsError):
            (target.parent / entry.name).symlink_to(entry.path)


def unlink_inputs(folder: Path) -> None:
    """Leave only what the script has written, so that a copy of the run folder contains no data."""
    for home, folders, files in os.walk(folder, topdown=False):
        for path in (Path(home, name) for name in (*folders, *files)):
            with contextlib.suppress(OSError):
                path.unlink() if path.is_symlink() else path.rmdir()


class FileGuard:
    """Protects the files outside `folder` that are older than this object."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder.resolve()
        self._began_s = time.time()
        caches = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
        # Libraries replace the files of their caches.
        self._writable_prefixes = (
            f"{self._folder}{os.sep}",
            f"{Path(caches).resolve()}{os.sep}",
            str(Path(tempfile.gettempdir(), "torchinductor_").resolve()),
        )

    def install(self) -> None:
        """Patch the file functions for the rest of the process."""
        builtins.open = io.open = self._wrap_open(io.open)
        for module, name, keyword in (
            (torch, "save", "f"),
            (safetensors.torch, "save_file", "filename"),
            (os, "rename", "dst"),
            (os, "replace", "dst"),
        ):
            setattr(module, name, self._wrap_writer(getattr(module, name), keyword))
        sys.addaudithook(self._audit)

    def _protected_path(self, file: Any, follows_link: bool = True) -> Path | None:
        """The real path of a file or folder that must not change; None for any other."""
        if not isinstance(file, str | bytes | os.PathLike):
            return None
        raw_path = Path(os.fsdecode(file))
        path = Path(
            os.path.realpath(raw_path) if follows_link else Path(os.path.realpath(raw_path.parent), raw_path.name)
        )
        if str(path).startswith(self._writable_prefixes) or "__pycache__" in path.parts:
            return None
        try:
            status = path.lstat()
        except OSError:
            return None
        # An empty file is a lock, or has nothing to lose.
        has_content = stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode) and status.st_size > 0
        return path if has_content and status.st_mtime < self._began_s else None

    def _redirect(self, file: Any, is_written: bool, is_kept: bool = False) -> Any:
        """The private copy of a protected file, once it is written; otherwise the file itself."""
        path = self._protected_path(file)
        if path is None or path.is_dir():
            return file
        copy = self._folder / ELSEWHERE / path.relative_to(path.anchor)
        if is_written and not copy.exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            if is_kept:
                shutil.copyfile(path, copy)
        return str(copy) if is_written or copy.exists() else file

    def _wrap_open(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def opening(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            private = self._redirect(file, is_written=not set(mode).isdisjoint("wa+"), is_kept="w" not in mode)
            return original(private, mode, *args, **kwargs)

        return opening

    def _wrap_writer(self, original: Callable[..., Any], keyword: str) -> Callable[..., Any]:
        """Wrap a function whose second parameter is the file that it replaces."""

        @functools.wraps(original)
        def writing(*args: Any, **kwargs: Any) -> Any:
            if len(args) > 1:
                args = (args[0], self._redirect(args[1], is_written=True), *args[2:])
            elif keyword in kwargs:
                kwargs[keyword] = self._redirect(kwargs[keyword], is_written=True)
            return original(*args, **kwargs)

        return writing

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            paths = [self._protected_path(args[0])] if args[2] & (os.O_WRONLY | os.O_RDWR) else []
            # A temporary file is opened by the name of its folder.
            paths = [path for path in paths if path and path.is_file()]
        elif event == "os.truncate":
            paths = [self._protected_path(args[0])]
        elif event in ("os.remove", "shutil.rmtree", "os.rename"):
            paths = [self._protected_path(one, follows_link=False) for one in args[: 2 if event == "os.rename" else 1]]
        else:
            return
        for path in filter(None, paths):
            raise PermissionError(errno.EACCES, "a second run must not change this; use a relative path", str(path))


def main(argv: list[str]) -> None:
    """Run a script as `python` does, under a `FileGuard` of the working folder; what it prints goes to a file."""
    output, *argv = argv
    file = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(file, sys.stdout.fileno())
    os.dup2(file, sys.stderr.fileno())

    FileGuard(Path.cwd()).install()
    sys.argv = argv
    sys.path[0] = str(Path(argv[0]).parent)
    try:
        runpy.run_path(argv[0], run_name="__main__")
    finally:
        # So that an error is the last line.
        sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
