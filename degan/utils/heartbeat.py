"""A worker's sign of life: a thread renews the modification time of its `events.jsonl`.

A process that is stopped, frozen with its container, or blocked while it holds the GIL cannot report that itself. Its
heartbeat ends too, whatever the cause. A training thread that hangs alone is the task of `peers.membership.hangs`.
"""

import contextlib
import threading
import time
from collections.abc import Callable

# A script's worker patches `os`.
from os import utime
from pathlib import Path

INTERVAL_S = 1.0
# From then on, the pages show that a worker does not answer.
SILENT_S = 5.0


def start(file: Callable[[], Path | None]) -> Callable[[], None]:
    """Start the heartbeat; returns the function that ends it. `file` returns None while there is none."""
    closing = threading.Event()

    def beat() -> None:
        while not closing.wait(INTERVAL_S):
            if (path := file()) is not None:
                with contextlib.suppress(OSError):
                    # Without explicit times, a network file system would take its server's.
                    utime(path, (time.time(), time.time()))

    threading.Thread(target=beat, name="degan-heartbeat", daemon=True).start()
    return closing.set


def last_beat_s(file: Path) -> float:
    """By the worker's clock, in seconds since 1970; 0 before the first."""
    try:
        return file.stat().st_mtime
    except OSError:
        return 0.0
