"""The numbers that a script's loop yields, epochs or steps, and the round to which each belongs."""

import contextlib
import operator
from numbers import Real
from typing import Any, NamedTuple

from degan.errors import UsageError
from degan.settings.schema.modes.leader import MAX_PASS_S


class Iterations(NamedTuple):
    """The iterations of a loop.

    Attributes:
        over: the numbers of the script's own loop; None if only the run knows its length.
        steps: the iterations of a round; None if each is an epoch, and so a round.
        seconds: the length of a pass by the clock. `over` then numbers the passes, and the loop yields its own count.
    """

    over: range | None = None
    steps: int | None = None
    seconds: float | None = None

    @classmethod
    def of(cls, rounds: Any, over: Any, steps: Any, seconds: Any = None) -> Iterations:
        """From the arguments of `degan.rounds`. Raises UsageError."""
        if seconds is not None:
            if over is not None or steps is not None:
                raise UsageError("seconds: the clock decides the number of steps; replace over and steps by rounds=N")
            if isinstance(seconds, bool) or not isinstance(seconds, Real) or not 0 < float(seconds) <= MAX_PASS_S:
                raise UsageError(f"seconds: expected a number above 0 and up to {MAX_PASS_S:g}, found {seconds!r}")
            return cls.of(rounds, None, None)._replace(seconds=float(seconds))

        steps = None if steps is None else check_count("steps", steps, least=1)
        if rounds is not None and over is not None:
            raise UsageError("rounds and over both give the length of the loop; leave one out")
        if isinstance(rounds, range):
            raise UsageError(f"rounds: expected a number, found a range; write over={rounds}")
        if rounds is not None:
            return cls(range(check_count("rounds", rounds, least=0) * (steps or 1)), steps)
        if over is not None and not isinstance(over, range):
            raise UsageError(f"over: expected the range of your loop, as range(1, 11), found a {type(over).__name__}")
        return cls(over, steps)

    @property
    def per_round(self) -> int:
        return self.steps or 1

    @property
    def first(self) -> int:
        return self.number(0)

    @property
    def rounds(self) -> int | None:
        """The number of rounds that the script asks for."""
        return None if self.over is None else -(-len(self.over) // self.per_round)

    def number(self, done: int) -> int:
        """The number that the loop yields after `done` iterations."""
        return done if self.over is None else self.over.start + done * self.over.step

    def count(self, rounds: int) -> int:
        """The iterations of a run of so many rounds."""
        return len(self.over) if self.over is not None and rounds == self.rounds else rounds * self.per_round

    def of_round(self, index: int, rounds: int, done: int) -> range:
        """The iterations of a round, counted from 0. It completes a short round, after which the run was extended."""
        start = index * self.per_round
        stop = min(start + self.per_round, self.count(rounds))
        return range(done if start - self.per_round < done < start else start, stop)

    def resumed(self, first: int, steps: int | None) -> Iterations:
        """As in the run that is resumed; a script that has loaded its own checkpoint begins its range later.

        Raises:
            UsageError: the rounds had another length.
        """
        if (steps or 1) != self.per_round:
            raise UsageError(f"steps: the checkpoint has steps={steps}, and the script {self.steps}; keep it the same")
        return self if self.over is None else self._replace(over=range(first, self.over.stop, self.over.step))


def check_count(name: str, value: Any, least: int) -> int:
    """The argument as an integer. Raises UsageError."""
    with contextlib.suppress(TypeError):
        if not isinstance(value, bool) and least <= operator.index(value) < 2**48:
            return operator.index(value)
    shown = repr(value) if isinstance(value, int | float | str) else f"a {type(value).__name__}"
    raise UsageError(f"{name}: expected an integer of at least {least}, found {shown}")
