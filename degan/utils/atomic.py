"""Atomic writes of files and folders: a reader sees the old version or the new one, even after a crash.

The content is written under a hidden name in the same folder, and then renamed.
"""

import contextlib
import errno
import os
import secrets
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

# The permissions of a file that only its owner may read: keys, passwords, settings with passwords.
PRIVATE = 0o600
# The suffix of a folder while a new one replaces it.
_BACKUP_SUFFIX = ".earlier"


def write_atomically(
    path: Path,
    content: str | bytes | Callable[[Path], object],
    *,
    mode: int | None = None,
    may_replace: bool = True,
    is_durable: bool = False,
) -> None:
    """Write a file atomically.

    Args:
        path: the file, whose folder exists. Several processes and threads may write it at once.
        content: text, bytes, or a function that writes the file at a given path.
        mode: the permissions, such as `PRIVATE`, restricted before anything is written; None for the umask's default.
        may_replace: whether `path` may already exist.
        is_durable: whether a power failure afterwards must lose nothing.

    Raises:
        OSError: for example, the disk is full; `path` is unchanged.
    """
    if not may_replace and os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))

    temporary = temporary_path(path)
    try:
        if mode is not None:
            temporary.touch(PRIVATE, exist_ok=False)
        if isinstance(content, str):
            temporary.write_text(content, encoding="utf-8")
        elif isinstance(content, bytes):
            temporary.write_bytes(content)
        else:
            content(temporary)
        if mode is not None:
            temporary.chmod(mode)
        if is_durable:
            _fsync(temporary)
        os.replace(temporary, path)
        if is_durable:
            _fsync(path.parent)
    except OSError as error:
        if error.filename == str(temporary):
            # The user does not know the temporary name.
            raise OSError(error.errno, error.strerror, str(path)) from None
        raise
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


@contextlib.contextmanager
def atomic_folder(path: Path, *, may_replace: bool = False, is_durable: bool = False) -> Iterator[Path]:
    """Yield an empty folder to fill; it becomes `path` at the end of the block, and is removed after an error.

    Args:
        path: missing parents are created.
        may_replace: whether `path` may be a non-empty folder; see `move_over`.
        is_durable: fsync the files before the rename, so that the folder is complete even after a power failure.

    Raises:
        OSError: for example, the disk is full; `path` is unchanged.
    """
    temporary = temporary_path(path)
    try:
        temporary.mkdir(parents=True)
        yield temporary

        if is_durable:
            for written in [*temporary.rglob("*"), temporary]:
                _fsync(written)
        if may_replace:
            move_over(temporary, path)
        else:
            os.replace(temporary, path)
        if is_durable:
            _fsync(path.parent)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def move_over(source: Path, target: Path) -> None:
    """Rename a file or a folder, replacing any existing target.

    A folder cannot replace another one atomically. If the process dies between the two renames, `restore_backups`
    restores the old folder.
    """
    if not target.is_dir():
        os.replace(source, target)
        return
    backup = target.with_name(f".{target.name}{_BACKUP_SUFFIX}")
    shutil.rmtree(backup, ignore_errors=True)
    os.replace(target, backup)
    os.replace(source, target)
    shutil.rmtree(backup, ignore_errors=True)


def restore_backups(parent: Path) -> None:
    """Restore the folders in `parent` that a dead process was replacing. Only their writer may call this."""
    for backup in parent.glob(f".*{_BACKUP_SUFFIX}"):
        target = parent / backup.name.removeprefix(".").removesuffix(_BACKUP_SUFFIX)
        if not target.exists():
            os.replace(backup, target)


def temporary_path(path: Path) -> Path:
    """Return a new hidden name in the same folder, `.NAME.PID.RANDOM`; PIDs alone may clash between hosts."""
    # The name may already have the file system's maximum length.
    return path.with_name(f".{path.name[:50]}.{os.getpid()}.{secrets.token_hex(4)}")


def _fsync(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
