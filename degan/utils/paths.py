"""Paths from the user, in which `~` is the home folder. Not every account has one."""

import contextlib
import os
import shutil
from pathlib import Path

from degan.errors import CacheError, UsageError, os_errors

LEDGER_VARIABLE = "DEGAN_LEDGER"
DEFAULT_LEDGER = "~/.local/state/degan/ledger"
# The folder of downloaded weights, which users may share.
PUBLIC_CACHE = "weights"


def expand(path: str | Path, where: str) -> Path:
    """Expand `~` and `~user` in a path.

    Args:
        where: the setting, option or variable that supplied the path, for the error message.

    Raises:
        UsageError: the home folder is not known: HOME is not set, and the user has no entry in the passwd file.
    """
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise UsageError(f"{where}: no home folder is known for {path}; set HOME, or give an absolute path") from None


def outer_path(path: str | Path) -> Path:
    """Return the file that a path leads into, such as `a.zip` for `a.zip/train`; else the path itself."""
    return next(filter(os.path.isfile, Path(path).parents), Path(path))


def cache_folder(name: str) -> Path:
    """The folder `name` under `$DEGAN_CACHE`, else under `~/.cache/degan`; created if missing.

    Except for `PUBLIC_CACHE`, only its owner can open it: caches hold names, features and copies of real data.

    Raises:
        CacheError: the folder cannot be created.
        UsageError: the home folder is not known.
    """
    root = os.environ.get("DEGAN_CACHE")
    folder = expand(root or "~/.cache/degan", "DEGAN_CACHE") / name
    with os_errors(f"cannot create the cache folder {folder}", "set DEGAN_CACHE to a writable folder", CacheError):
        folder.mkdir(parents=True, exist_ok=True)
    if name != PUBLIC_CACHE:
        # Another user's folder stays as it is.
        with contextlib.suppress(OSError):
            folder.chmod(0o700)
    return folder


def ledger_folder() -> Path:
    """The ledger's folder; not in the cache, which users delete. Raises UsageError: the home folder is not known."""
    return expand(os.environ.get(LEDGER_VARIABLE) or DEFAULT_LEDGER, LEDGER_VARIABLE)


def run_folder(given: str | None, name: str) -> Path:
    """The run folder: the given one, else runs/NAME.

    Args:
        given: the value of `--out`, or None.

    Raises:
        UsageError: no home folder is known for the path, or it is not valid UTF-8, which safetensors requires.
    """
    folder = expand(given, "--out") if given else Path("runs") / name
    try:
        str(folder).encode()
    except UnicodeEncodeError:
        raise UsageError(f"--out {folder}: the folder's name is not valid UTF-8; choose another --out") from None
    return folder


def is_disk_full(folder: Path, least_bytes: int = 2**20, least_files: int = 16) -> bool:
    try:
        usage, status = shutil.disk_usage(folder), os.statvfs(folder)
    except OSError:
        return False
    # Some network file systems report no sizes, and Btrfs no inodes.
    lacks_inodes = status.f_files > 0 and status.f_favail < least_files
    return lacks_inodes or (usage.total > 0 and usage.free < least_bytes)
