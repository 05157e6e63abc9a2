"""Helpers for cached files that several processes share: a lock with a timeout, and tensors."""

import logging
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from safetensors.torch import save_file

from degan.errors import CacheError
from degan.utils.locks import NoLocksError, acquire

log = logging.getLogger(__name__)


@contextmanager
def locked(path: Path, timeout_s: float, waiting_for: str) -> Iterator[None]:
    """Hold the lock file `path` while a cache entry is written; wait if another process holds it.

    Args:
        path: the lock file; created if missing, and never removed.
        timeout_s: how long to wait while another process holds the lock.
        waiting_for: what the other process is doing, for the log and the error message.

    Raises:
        CacheError: the file cannot be created, or the wait took longer than `timeout_s`.
    """
    try:
        file = acquire(path, timeout_s, lambda: log.info("waiting for another process: %s (%s)", waiting_for, path))
    except NoLocksError as error:
        raise CacheError(f"cannot lock {path} ({error.strerror}); choose a folder on another disk") from None
    except OSError as error:
        raise CacheError(f"cannot write the lock file {path} ({error.strerror}); choose a writable folder") from None
    if file is None:
        raise CacheError(f"another process holds {path} ({waiting_for}) for more than {timeout_s:g} s; wait or stop it")
    with file:
        yield


def save_tensors(path: Path, tensors: dict[str, torch.Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write a safetensors file, with the umask's permissions; safetensors itself makes it owner-only.

    Raises:
        OSError, safetensors.SafetensorError: the file cannot be written.
    """
    path.touch()
    mode = stat.S_IMODE(path.stat().st_mode)
    save_file(tensors, path, metadata)
    path.chmod(mode)
