"""Lists the objects of this process while other threads run.

`gc.get_objects()` also returns the tuples that other threads are still building. Such a thread fails with a SystemError
if it finishes its tuple while the list refers to it. So the tuples are dropped before any Python code runs, because
only Python code lets another thread take the GIL.
"""

from __future__ import annotations

import gc
import operator
import threading
from itertools import chain, compress, repeat, starmap
from typing import Any

_LOCK = threading.Lock()


def tracked_objects() -> list[Any]:
    """Return the objects that the garbage collector tracks, except for plain tuples."""
    everything: list[Any] = []
    objects: list[Any] = []
    is_wanted = map(operator.is_not, map(type, everything), repeat(tuple))
    # Lazy iterators, so that one call runs all three steps in C.
    steps = chain(
        map(everything.extend, starmap(gc.get_objects, [()])),
        map(objects.extend, [compress(everything, is_wanted)]),
        starmap(everything.clear, [()]),
    )
    with _LOCK:
        was_enabled = gc.isenabled()
        # A collection could run finalisers, which are Python code.
        gc.disable()
        try:
            list(steps)
        finally:
            if was_enabled:
                gc.enable()

    # `objects` contains itself, and that cycle would keep the others alive.
    result = objects.copy()
    objects.clear()
    return result
