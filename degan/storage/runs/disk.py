"""The owner of a run's disk. Every checkpoint, snapshot and sample grid is written through it.

    enough space     write
    too little       lock the run folder -> remove files of a lower `Rank` -> write
    the write fails  remove the next files by rank -> write again

The last row covers what the free bytes do not show: inodes, quotas, a file system's metadata, another program's writes.

Invariants: the lowest ranks go first. Nothing is removed if the free bytes show that the write cannot succeed.
A worker's only checkpoint goes only for its final or its best one. Workers that share a run folder share its budget.
"""

import contextlib
import errno
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from degan.errors import is_out_of_space
from degan.storage.runs import ranking
from degan.storage.runs.folder import worker_folders
from degan.storage.runs.ranking import Rank
from degan.utils import locks
from degan.utils.advancing import advance

# In the run folder, while a worker writes to a disk that is nearly full.
LOCK = ".disk"
LOCK_TIMEOUT_S = 600
BLOCK_BYTES = 4096
# Snapshots and grids leave this much for logs and records, or an eighth of a smaller disk.
SPARE_BYTES = 2**20
# Held back, so that the launcher hears of a disk that another program has filled.
RESERVE_BYTES = 4 * BLOCK_BYTES


def in_blocks(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES


def bytes_of(path: Path) -> int:
    """The space of a file, or of a folder's files; 0 if it is gone."""
    try:
        return sum(in_blocks(one.stat().st_size) for one in (path.iterdir() if path.is_dir() else [path]))
    except OSError:
        return 0


class Disk:
    """One worker's access to the disk of its run folder.

    Args:
        home: the worker's folder.
        announce: shows a line in the launcher at once; by default it is only logged.
        keeps_best: `run.keep_best`.

    Attributes:
        local_workers: the number of workers on this host. Snapshots and grids leave room for a checkpoint of each that
            has another run folder, and so cannot remove them.
        checkpoint_bytes: the size of a checkpoint, as far as it is known.
    """

    def __init__(
        self,
        home: Path,
        log: Callable[[str], None] = lambda line: None,
        announce: Callable[[str], None] | None = None,
        keeps_best: bool = True,
    ):
        self._home = home
        self._log = log
        self._keeps_best = keeps_best
        self._announce = announce or log
        self._announced: set[str] = set()
        self._reserve: IO[bytes] | None = None
        self._has_reserve = False
        self.local_workers = 1
        self.checkpoint_bytes = 0

    def hold_reserve(self) -> None:
        """Hold some space in a file without a name, until a write fails."""
        self._has_reserve = True
        with contextlib.suppress(OSError):
            if self._reserve is None:
                self._reserve = tempfile.TemporaryFile(buffering=0, dir=self._home)  # noqa: SIM115
                self._reserve.write(os.urandom(RESERVE_BYTES))

    def close(self) -> None:
        self._has_reserve = False
        self._release_reserve()

    def _release_reserve(self) -> None:
        reserve, self._reserve = self._reserve, None
        if reserve is not None:
            with contextlib.suppress(OSError):
                reserve.close()

    def report(self, topic: str, text: str) -> None:
        """Log a failure; the launcher shows the first of its topic, and the first after `note_success`."""
        self._release_reserve()
        if topic in self._announced:
            self._log(text)
        else:
            self._announced.add(topic)
            self._announce(text)

    def note_success(self, topic: str) -> None:
        self._announced.discard(topic)
        if self._has_reserve:
            self.hold_reserve()

    def write(
        self,
        displaces: Rank,
        size_bytes: int,
        write: Callable[[], object],
        is_checkpoint: bool = False,
        successor: Mapping[str, Any] | None = None,
    ) -> None:
        """Call `write`, which must leave nothing behind if it fails, and make room for it.

        Args:
            displaces: the highest rank that may be removed.
            is_checkpoint: whether it may use the space that snapshots and grids leave.
            successor: see `ranking.removable`.

        Raises:
            OSError: from `write`, or the disk is full.
        """
        needed_bytes = in_blocks(size_bytes)

        def removable() -> dict[Rank, list[Path]]:
            found = ranking.removable(self._home, self._keeps_best, successor)
            return {rank: paths for rank, paths in found.items() if rank <= displaces}

        free_bytes, spare_bytes = self._space()
        # The other workers write at the same time.
        if free_bytes >= self._sharers() * needed_bytes + spare_bytes and self._lack_of_room(write) is None:
            return

        with self._locked():
            may_fit = self._make_room(removable(), needed_bytes, is_checkpoint)
            others = removable() if may_fit else {}
            is_larger = needed_bytes > sum(bytes_of(path) for paths in others.values() for path in paths)
            for rank, batch in _in_growing_batches(others):
                error = self._lack_of_room(write)
                if error is None:
                    return
                # Snapshots and grids leave the last inodes to logs and records.
                if error.errno == errno.ENOSPC and not is_checkpoint:
                    raise error
                # The room under a quota is unknown, so a worker's only checkpoint is not risked for a larger one.
                if error.errno == errno.EDQUOT and rank >= Rank.KEPT and is_larger:
                    raise error
                self._remove(batch)
            # The first failure releases the reserve.
            if self._lack_of_room(write) is not None:
                write()

    def _lack_of_room(self, write: Callable[[], object]) -> OSError | None:
        """Call `write`; returns its error if it lacks room, and raises any other."""
        try:
            write()
        except OSError as error:
            if not is_out_of_space(error):
                raise
            self._release_reserve()
            return error
        return None

    def usable_bytes(self) -> float:
        """The most that this worker's checkpoints could take: the free space, its own, and what they displace."""
        paths = set(ranking.checkpoints_in(self._home / ranking.CHECKPOINTS).values())
        with contextlib.suppress(OSError):
            paths.update(*ranking.removable(self._home, self._keeps_best).values())
        return self._space()[0] + sum(map(bytes_of, paths))

    def _sharers(self) -> int:
        return max(self.local_workers, len(worker_folders(self._home.parent)))

    def _space(self) -> tuple[float, int]:
        """The free bytes, which some file systems do not tell, and those that snapshots and grids leave."""
        try:
            usage = shutil.disk_usage(self._home)
        except OSError:
            return float("inf"), 0
        elsewhere = self._sharers() - max(1, len(worker_folders(self._home.parent)))
        spare_bytes = min(SPARE_BYTES, usage.total // 8) + elsewhere * self.checkpoint_bytes
        return usage.free if usage.total else float("inf"), spare_bytes

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Without locks, or behind a frozen worker, the write takes its chance."""
        path = self._home.parent / LOCK
        lock: IO[str] | None = None
        with contextlib.suppress(OSError):
            for _ in range(LOCK_TIMEOUT_S):
                if lock := locks.acquire(path, 1.0):
                    break
                advance()
        try:
            yield
        finally:
            if lock is not None:
                with lock, contextlib.suppress(OSError):
                    path.unlink()

    def _make_room(self, removable: Mapping[Rank, list[Path]], needed_bytes: int, is_checkpoint: bool) -> bool:
        """Free the bytes that are known to be missing; returns False if there are not enough to free.

        Raises:
            OSError: a snapshot or a grid would take the spare space.
        """
        free_bytes, spare_bytes = self._space()
        files = {rank: {path: bytes_of(path) for path in paths} for rank, paths in removable.items()}

        def total(highest: int = Rank.RESULT) -> int:
            return sum(sum(sizes.values()) for rank, sizes in files.items() if rank <= highest)

        missing_bytes = needed_bytes - free_bytes
        wanted_bytes = max(missing_bytes, needed_bytes + spare_bytes - free_bytes)
        if not is_checkpoint and wanted_bytes > total():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if missing_bytes > total():
            return False

        # From the top: if a checkpoint must go anyway, fewer snapshots need to.
        doomed: list[Path] = []
        freed_bytes = 0
        for rank in sorted(files, reverse=True):
            goal_bytes = max(wanted_bytes, missing_bytes) if rank <= Rank.GRID else missing_bytes
            goal_bytes -= total(rank - 1)
            for path, size_bytes in files[rank].items():
                if freed_bytes < goal_bytes:
                    doomed.append(path)
                    freed_bytes += size_bytes
        self._remove(doomed)
        return True

    def _remove(self, paths: list[Path]) -> None:
        run = self._home.parent
        checkpoints = [str(path.relative_to(run)) for path in paths if path.is_dir()]
        for path in paths:
            shutil.rmtree(path, ignore_errors=True)
            with contextlib.suppress(OSError):
                path.unlink()
        if checkpoints:
            self.report("older", f"the disk of {run} is full, so {', '.join(checkpoints)} made room; free some space")
        elif paths and "thinning" not in self._announced:
            self._announced.add("thinning")
            self._announce(f"the disk of {run} is nearly full, so snapshots and grids are thinned out; free some space")


def _in_growing_batches(removable: Mapping[Rank, list[Path]]) -> Iterator[tuple[Rank, list[Path]]]:
    """Yield what to remove after each failed write: 1, 2, 4, ... snapshots or grids, and checkpoints singly."""
    for rank, paths in sorted(removable.items()):
        start = 0
        while start < len(paths):
            count = start + 1 if rank <= Rank.GRID else 1
            yield rank, paths[start : start + count]
            start += count
