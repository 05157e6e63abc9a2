"""Keeps the files of a script's second run apart from its first run's files.

    python -m degan.features.script.own_files OUTPUT train.py ARGUMENTS       in a folder that `mirror` has made

Paths within the working folder are safe, whatever library writes them: the folder is new, and has links to the inputs
only. An older file that is reached by an absolute path or a link is protected from this process. `open`, `torch.save`,
safetensors and renames get a private copy in `ELSEWHERE`; any other change that Python sees is refused.
"""

from __future__ import annotations

import errno
import os
import runpy
import shutil
import stat
import sys
import time
from pathlib import Path
from typing import Any

from degan.features.script.files import patches
from degan.features.script.files.layout import ELSEWHERE, under
from degan.features.script.files.patches import Access


class FileGuard:
    """Protects the files outside `folder` that are older than this object."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder.resolve()
        self._began_s = time.time()
        self._writable_prefixes = (f"{self._folder}{os.sep}", *patches.cache_prefixes())

    def install(self) -> None:
        """Patch the file functions for the rest of the process."""
        patches.redirect_files(self._redirect)
        for name in ("rename", "replace"):
            patches.redirect_argument(os, name, 1, "dst", self._redirect, Access.REPLACE)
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

    def _redirect(self, file: Any, access: Access) -> Any:
        """The private copy of a protected file, once it is written; otherwise the file itself."""
        path = self._protected_path(file)
        if path is None or path.is_dir():
            return file
        copy = under(self._folder / ELSEWHERE, path)
        is_written = access not in (Access.READ, Access.CREATE)
        if is_written and not copy.exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            if access is not Access.REPLACE:
                shutil.copyfile(path, copy)
        return str(copy) if is_written or copy.exists() else file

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
