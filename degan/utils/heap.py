"""Lists the objects of this process while other threads run.

`gc.get_objects()` also returns the tuples that other threads are still building. Such a thread fails with a SystemError
if it finishes its tuple while the list refers to it. So the tuples are dropped before any Python code runs, because
only Python code lets another thread take the GIL.
"""

from __future__ import annotations

import gc
import operator
import threading
from collections.abc import Iterator
from itertools import chain, compress, repeat, starmap, tee
from typing import Any

_LOCK = threading.Lock()


def tracked_objects() -> list[Any]:
    """Return the objects that the garbage collector tracks, except for plain tuples."""
    with _LOCK:
        was_enabled = gc.isenabled()
        # A collection could run finalisers, which are Python code.
        gc.disable()
        try:
            return list(_without_tuples())
        finally:
            if was_enabled:
                gc.enable()


def _without_tuples() -> Iterator[Any]:
    """An iterator that runs in C alone, and calls `gc.get_objects` when it is first advanced."""
    objects, same = tee(chain.from_iterable(starmap(gc.get_objects, [()])))
    return compress(objects, map(operator.is_not, map(type, same), repeat(tuple)))
