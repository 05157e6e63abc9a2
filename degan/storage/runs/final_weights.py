"""Whether the workers of a run have finished with the same weights, from the `weights` records of `events.jsonl`."""

import contextlib
from pathlib import Path

import msgspec

from degan.storage.runs.folder import worker_folders
from degan.storage.runs.lines import read_lines
from degan.utils.logs import EVENTS

EVENT = "weights"


class FinalWeights(msgspec.Struct, frozen=True):
    """`joint_with` has the peers that had finished with the same digest, and `unconfirmed` the other lost ones."""

    step: int
    digest: str
    work: float
    joint_with: tuple[int, ...] = ()
    unconfirmed: tuple[int, ...] = ()


def read(home: Path) -> FinalWeights | None:
    """A worker's newest record; None if it has not finished, or its mode promises no equal weights."""
    with contextlib.suppress(OSError, IndexError, msgspec.ValidationError):
        lines = [line for line in read_lines(home / EVENTS) if line.get("event") == EVENT]
        return msgspec.convert(lines[-1], FinalWeights)
    return None


def steps(home: Path) -> set[int]:
    """The steps of all of a worker's records; an extended run has several."""
    with contextlib.suppress(OSError, msgspec.ValidationError):
        lines = [line for line in read_lines(home / EVENTS) if line.get("event") == EVENT]
        return {msgspec.convert(line, FinalWeights).step for line in lines}
    return set()


def disagreement(run: Path) -> str:
    """Which workers have finished the run's last step with which weights; empty if all have the same."""
    finals = {worker: final for worker, home in worker_folders(run).items() if (final := read(home))}
    last = max((final.step for final in finals.values()), default=0)
    holders: dict[str, list[int]] = {}
    for worker, final in finals.items():
        if final.step == last:
            holders.setdefault(final.digest, []).append(worker)
    if len(holders) < 2:
        return ""

    sides = sorted(holders.values(), key=lambda side: (-finals[side[0]].work, -len(side)))
    listed = " against ".join(", ".join(f"w{worker}" for worker in side) for side in sides)
    return f"the workers have finished with different weights ({listed}); use those of w{sides[0][0]}"
