"""The order of events between workers in rounds that are threads, where it would depend on the machine's load."""

import functools
import threading
from collections.abc import Collection

import pytest

from degan.core.runtime.rounds.runner import RoundsRunner
from tests.support.fleets import HANG_S


def keep_in_step(patch: pytest.MonkeyPatch, workers: int) -> None:
    """Let all workers end each round and each sync point together.

    A leader waits for its cohort alone, so a worker outside it may skip a round, or miss a checkpoint.
    """
    barrier = threading.Barrier(workers, timeout=HANG_S)

    def together(runner, method, *arguments):
        result = method(runner, *arguments)
        barrier.wait()
        return result

    for name in ("step", "synchronise"):
        patch.setattr(RoundsRunner, name, functools.partialmethod(together, getattr(RoundsRunner, name)))


def miss_deadline(
    leader: RoundsRunner, late: int | None = None, rounds: Collection[int] = (), is_held: threading.Event | None = None
) -> None:
    """Let only the answers of one worker in some rounds miss the deadline; a leader awaits all others.

    Args:
        is_held: set by the late worker once it is in the first of these rounds.
    """
    pattern = leader.meeting.pattern
    gather = pattern.gather

    def gather_in_time(awaited, add):
        if awaited.round not in rounds:
            return gather(awaited._replace(timeout_s=HANG_S), add)
        assert is_held.wait(HANG_S)
        others = set(awaited.senders) - {late}
        pattern.roster.until(
            lambda: all(pattern.messages.get(awaited.kind, one, awaited.round) for one in others),
            lambda: "the others",
            HANG_S,
        )
        return gather(awaited, add)

    pattern.gather = gather_in_time
