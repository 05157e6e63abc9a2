"""Lets long work, such as an evaluation, show that it advances, so that nobody takes its worker for hung."""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sized


class _Thread(threading.local):
    listener: Callable[[], None] | None = None
    on_progress: Callable[[str, float], None] | None = None


_thread = _Thread()
# A forked data loader must not act for its worker.
os.register_at_fork(after_in_child=lambda: vars(_thread).clear())


def advance() -> None:
    """Note that the calling thread has done a piece of its work, such as a batch."""
    if _thread.listener is not None:
        _thread.listener()


@contextlib.contextmanager
def reported_to(listener: Callable[[], None] | None) -> Iterator[None]:
    """Call `listener` at each `advance` of this thread."""
    before, _thread.listener = _thread.listener, listener
    try:
        yield
    finally:
        _thread.listener = before


def counted[Item](
    items: Iterable[Item], part: str, total: int = 0, size: Callable[[Item], int] = lambda _: 1
) -> Iterator[Item]:
    """Yield the items of a part of the work, and note the fraction done: the sum of their sizes over `total`."""
    total = len(items) if isinstance(items, Sized) else total
    done = 0
    for item in items:
        if total and _thread.on_progress is not None:
            _thread.on_progress(part, done / total)
        advance()
        yield item
        done += size(item)


@contextlib.contextmanager
def shown_by(
    show: Callable[[str, float], None], every_s: float, now: Callable[[], float] = time.monotonic
) -> Iterator[None]:
    """Call `show` with the part and the fraction that `counted` notes in this thread, after each `every_s`."""
    shown_s = now()

    def paced(part: str, done: float) -> None:
        nonlocal shown_s
        if now() - shown_s >= every_s:
            shown_s = now()
            show(part, done)

    before, _thread.on_progress = _thread.on_progress, paced
    try:
        yield
    finally:
        _thread.on_progress = before
