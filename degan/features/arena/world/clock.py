"""The simulated clock. Each task is a greenlet, so an algorithm can wait in the middle of its step.

Invariants: one task runs at a time, and events of the same time happen in the order in which they were scheduled.
"""

import contextlib
import heapq
import itertools
from collections.abc import Callable

from greenlet import getcurrent, greenlet

Event = Callable[[], object]


class Clock:
    """Runs tasks and events in the order of their times."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._events: list[tuple[float, int, Event]] = []
        self._numbers = itertools.count()
        self._main = getcurrent()
        self._tasks: list[greenlet] = []

    def at(self, time_s: float, event: Event) -> None:
        """Schedule a call that must not block."""
        heapq.heappush(self._events, (max(time_s, self.now_s), next(self._numbers), event))

    def start(self, task: Event) -> None:
        """Start a task, which may block."""
        self._tasks.append(greenlet(task, self._main))
        self.at(self.now_s, self._tasks[-1].switch)

    def sleep_until(self, time_s: float) -> None:
        """In a task: yield until `time_s`. Tasks that are due now always run first, even if that time has passed."""
        self.at(time_s, getcurrent().switch)
        self._main.switch()

    def wait(self, listeners: list[Event]) -> None:
        """In a task: let the others run until one of them wakes these listeners."""
        listeners.append(getcurrent().switch)
        self._main.switch()

    def wake(self, listeners: list[Event]) -> None:
        """Resume the tasks that wait in this list."""
        for listener in listeners:
            self.at(self.now_s, listener)
        listeners.clear()

    def run(self) -> None:
        """Run until all tasks have ended; raises the first error of a task."""
        try:
            while self._events:
                self.now_s, _, event = heapq.heappop(self._events)
                event()
        except BaseException:
            # The garbage collector cannot free a task that waits.
            for task in self._tasks:
                with contextlib.suppress(Exception):
                    task.throw()
            raise
        assert all(task.dead for task in self._tasks), "a worker waits only for one that is behind"
