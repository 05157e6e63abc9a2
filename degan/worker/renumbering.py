"""Gives the workers' folders on this host their new numbers, after the user has edited `peers` and resumes by hand.

A worker's number is its position in `peers`, so removing a host renumbers those behind it. Each folder records the list
with which its worker last ran, and so its node:

    the node is in the new list         the folder gets that position
    it is not, or has several workers   the folder keeps its number, unless this worker has no state and can use it

Invariants: nothing moves while the list is unchanged, or while the folder's worker runs. No folder is deleted.
This module only finds the numbers, which a launcher knows from the machines. `launch.placement` moves the folders.
"""

import contextlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from degan.errors import UsageError, os_errors, without_passwords
from degan.settings import Experiment, newcomers
from degan.storage.runs.folder import ENVIRONMENT, worker_folders
from degan.storage.runs.lines import read_object
from degan.utils import locks
from degan.utils.atomic import write_atomically
from launch.placement import checkpoints_of, regroups, renumber_folders
from peers.bus.redis.url import DatabaseAddress, RedisUrl
from peers.errors import PeersError

# In the run folder, while one of the workers that share it renumbers.
LOCK = ".renumbering"
LOCK_TIMEOUT_S = 60.0

Nodes = Sequence[DatabaseAddress]


class Saved(NamedTuple):
    """A worker's folder with checkpoints: its number, and the nodes of `peers` at its last start."""

    number: int
    nodes: Nodes

    def position_in(self, nodes: Nodes) -> int | None:
        """Its number in another list; None unless its node identifies it."""
        if self.number >= len(self.nodes):
            return None
        node = self.nodes[self.number]
        if self.nodes.count(node) != 1 or nodes.count(node) != 1:
            return None
        return nodes.index(node)

    def is_regrouped_in(self, nodes: Nodes) -> bool:
        positions = {number: Saved(number, self.nodes).position_in(nodes) for number in range(len(self.nodes))}
        return regroups(len(self.nodes), len(nodes), [(old, new) for old, new in positions.items() if new is not None])


def new_numbers(
    saved: Sequence[Saved], nodes: Nodes, worker: int, present: Collection[int], current: Collection[int]
) -> dict[int, int]:
    """The new number of each folder in `saved` that gets one now, when `worker` starts.

    Args:
        present: the numbers of all workers' folders.
        current: those of the folders whose checkpoints belong to the new list already.
    """
    positions = {one.number: one.position_in(nodes) for one in saved}
    numbers = {old: new for old, new in positions.items() if new is not None and new not in current}
    unplaced = [one for one in saved if positions[one.number] is None]
    if worker in numbers.values():
        return numbers
    if any(one.number == worker for one in unplaced):
        return numbers | {worker: worker}
    if worker in current:
        return numbers

    for one in unplaced:
        # In a folder that all workers share, the one with that number continues it.
        is_shared = set(range(len(one.nodes))) <= set(present)
        if not is_shared:
            return numbers | {one.number: worker}
    return numbers


def renumber(run: Path, settings: Experiment, worker: int, log: Callable[[str], None]) -> None:
    """Before a resume, arrange the run folder for `settings.peers`. Raises UsageError."""
    if isinstance(settings.peers, int) or settings.seats or settings.security.study is not None:
        return
    nodes = [RedisUrl.of(url).place for url in settings.peers]
    if not _outdated(run, nodes):
        return

    with os_errors(f"cannot write to {run}"), contextlib.ExitStack() as stack:
        with contextlib.suppress(locks.NoLocksError):
            if (lock := locks.acquire(run / LOCK, LOCK_TIMEOUT_S)) is None:
                raise UsageError(f"another worker has held {run / LOCK} for {LOCK_TIMEOUT_S:.0f} s; stop it first")
            stack.enter_context(lock)
            stack.callback((run / LOCK).unlink, missing_ok=True)

        saved = _outdated(run, nodes)
        homes = worker_folders(run)
        current = {number for number, home in homes.items() if checkpoints_of(home)} - {one.number for one in saved}
        numbers = new_numbers(saved, nodes, worker, homes, current)
        moves = {old: new for old, new in numbers.items() if old != new}
        if moves:
            _check_may_move(run, settings, moves)
            if worker not in {*numbers.values(), *current} and not _is_shared(saved, nodes, homes):
                raise _wrong_number_error(run, worker, moves)

        is_regrouped = bool(moves) or any(one.is_regrouped_in(nodes) for one in saved if one.number in numbers)
        former = renumber_folders(run, {f"w{old}": new for old, new in numbers.items()}, is_regrouped)
        for number in numbers.values():
            _record(run / f"w{number}", settings.peers)

    for old, new in moves.items():
        log(f"`peers` has changed: worker {old} continues as worker {new}, in {run / f'w{new}'}")
    for home in former:
        log(f"the former {home.name} is kept in {home.parent}")


def _outdated(run: Path, nodes: Nodes) -> list[Saved]:
    """The folders whose workers have saved under another list, and do not run."""
    found = []
    for number, home in worker_folders(run).items():
        before = _recorded_nodes(home)
        if before and before != nodes and checkpoints_of(home) and not locks.is_locked(home / "pid"):
            found.append(Saved(number, before))
    return found


def _recorded_nodes(home: Path) -> list[DatabaseAddress]:
    with contextlib.suppress(KeyError, TypeError, ValueError, AttributeError, PeersError):
        return [RedisUrl.of(url).place for url in read_object(home / ENVIRONMENT)["redis"]["urls"]]
    return []


def _is_shared(saved: Sequence[Saved], nodes: Nodes, present: Collection[int]) -> bool:
    """Whether all workers that stay in the run use this run folder, so that a new one may use it too."""
    before = saved[0].nodes
    staying = {number for number, node in enumerate(before) if node in nodes}
    return len(present) > 1 and staying <= set(present)


def _wrong_number_error(run: Path, worker: int, moves: Mapping[int, int]) -> UsageError:
    old = worker if worker in moves else min(moves)
    return UsageError(
        f"peers: this host was worker {old} of {run}, and is worker {moves[old]} in the new list; start it with the "
        f"number {moves[old]}, not {worker} (a further worker on this host can start after it)"
    )


def _check_may_move(run: Path, settings: Experiment, moves: Mapping[int, int]) -> None:
    for old, new in moves.items():
        what = f"peers: this host was worker {old} of {run}, and is worker {new} now"
        if why := newcomers.why_fixed(settings):
            raise UsageError(f"{what}, but {why}; keep the order of `peers`, and put a new host in place of a lost one")
        if locks.is_locked(run / f"w{new}" / "pid"):
            raise UsageError(f"{what}, but another worker {new} still runs there; stop it first")


def _record(home: Path, peers: list[str]) -> None:
    """Record the new list at once, because the next worker of this host may start before this one has met its peers."""
    record = read_object(home / ENVIRONMENT)
    record["redis"]["urls"] = peers
    write_atomically(home / ENVIRONMENT, without_passwords(json.dumps(record, indent=2)) + "\n")
