"""Calls into C that another thread must not interrupt. Only Python code lets another thread take the GIL."""

import contextlib
import gc
import operator
import threading
from collections.abc import Iterator
from itertools import chain, compress, repeat, starmap
from typing import Any

_LOCK = threading.RLock()


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Pause the garbage collector, because a collection could run finalisers, which are Python code."""
    with _LOCK:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()


def tracked_objects() -> list[Any]:
    """Return the objects that the garbage collector tracks, except for plain tuples.

    `gc.get_objects()` also returns the tuples that other threads are still building. Such a thread fails with a
    SystemError if it finishes its tuple while the list refers to it. So the tuples are dropped before any Python code
    runs.
    """
    everything: list[Any] = []
    objects: list[Any] = []
    is_wanted = map(operator.is_not, map(type, everything), repeat(tuple))
    # Lazy iterators, so that one call runs all three steps in C.
    steps = chain(
        map(everything.extend, starmap(gc.get_objects, [()])),
        map(objects.extend, [compress(everything, is_wanted)]),
        starmap(everything.clear, [()]),
    )
    with collector_paused():
        list(steps)

    # `objects` contains itself, and that cycle would keep the others alive.
    result = objects.copy()
    objects.clear()
    return result
