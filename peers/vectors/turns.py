"""An optional process-wide lock that serialises vector work when many workers are threads of one process.

The GIL changes hands at every numpy call. With dozens of runnable threads, a process spends much of its time on these
switches.
"""

from __future__ import annotations

import contextlib
import threading
from contextlib import AbstractContextManager
from typing import Any


class VectorLock:
    """A context manager for non-blocking vector work. It does nothing until `begin` is called."""

    def __init__(self) -> None:
        self._lock: AbstractContextManager[Any] = contextlib.nullcontext()

    def begin(self) -> None:
        """Enable the lock. Call this before starting any threads."""
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self._lock.__enter__()

    def __exit__(self, *error: object) -> None:
        self._lock.__exit__(None, None, None)


# The instance for this process.
VECTOR_LOCK = VectorLock()
