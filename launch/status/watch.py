"""`degan status --watch` without a terminal: the table at the start and at the end, and a line for each change."""

import time
from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from degan.utils.durations import duration
from degan.utils.pacing import Pacer

WATCH_S = 2.0
# The table's width when the output is not a terminal.
WIDTH = 120


class Summary(NamedTuple):
    """What a table says, for a watch that does not repeat it.

    Attributes:
        states: a line for each state, reason and warning. Its key stays the same while only numbers in it move.
        positions: how far each active worker is: `paris 3/10`.
    """

    states: Mapping[Hashable, str]
    positions: tuple[str, ...] = ()

    @classmethod
    def of(cls, *lines: str) -> Summary:
        """A summary of lines without moving numbers; empty lines are left out."""
        return cls({line: line for line in lines if line})

    def join(self, other: Summary, prefix: str = "") -> Summary:
        """Append another summary, with a prefix before each of its lines."""
        states: dict[Hashable, str] = {
            prefix + key if isinstance(key, str) else (prefix, key): prefix + line for key, line in other.states.items()
        }
        positions = (prefix + ", ".join(other.positions),) if other.positions else ()
        return Summary({**self.states, **states}, self.positions + positions)


class Snapshot(NamedTuple):
    """A snapshot of a run, as text, as JSON and as a summary; `is_over` once no worker is training."""

    text: str
    plain: dict[str, Any]
    summary: Summary
    is_over: bool


class ChangePrinter:
    """Prints what each snapshot adds to the previous one, and now and then how far the workers are.

    Args:
        now: a monotonic clock, in seconds.
    """

    def __init__(self, show: Callable[[str], None], now: Callable[[], float] = time.monotonic):
        self._show = show
        self._now = now
        self._began_s = now()
        self._pacer = Pacer(now)
        self._previous: set[Hashable] | None = None

    def update(self, snapshot: Snapshot) -> None:
        states, positions = snapshot.summary
        previous = self._previous
        self._previous = set(states)
        is_due = self._pacer.is_due(self._previous)
        if previous is None or snapshot.is_over:
            self._show(snapshot.text)
        elif new := [line for key, line in states.items() if key not in previous]:
            self._show("\n".join(new))
        elif is_due and self._previous == previous:
            self._show(f"after {duration(self._now() - self._began_s)}: {'; '.join(positions) or 'no further change'}")
