"""Detects unreachable workers: dead, or on the other side of a network partition. No I/O.

Every lease holds the time of each worker's last renewal, as far as its writer knows. These times spread from lease to
lease, which takes as many renewals as the graph's diameter. A worker whose time stays unchanged for longer than that is
unreachable: no path of live neighbours leads to it.
"""

from collections.abc import Sequence

from peers.membership.lease import EXIT_HEARTBEAT


class Reachability:
    """One worker's view of which workers are reachable. Not thread-safe.

    Args:
        limit_s: the longest time that a reachable worker's heartbeat can stay unchanged.
    """

    def __init__(self, worker: int, limit_s: float):
        self._worker = worker
        self._limit_s = limit_s
        self._heartbeats: dict[int, tuple[int, float]] = {}
        self._unreachable: frozenset[int] = frozenset()

    def note(self, heard: Sequence[int], now_s: float) -> str | None:
        """Record the latest heartbeats, and return a log line if the set of unreachable workers has changed.

        Args:
            heard: as in `peers.types.Lease`. A worker that has finished never counts as unreachable.
            now_s: the monotonic time.
        """
        for worker, time_s in enumerate(heard):
            if time_s and self._heartbeats.get(worker, (0,))[0] != time_s:
                self._heartbeats[worker] = time_s, now_s
        unreachable = frozenset(
            worker
            for worker, (time_s, since_s) in self._heartbeats.items()
            if worker != self._worker and time_s < EXIT_HEARTBEAT and now_s - since_s > self._limit_s
        )
        before, self._unreachable = self._unreachable, unreachable
        if unreachable == before:
            return None
        if unreachable - before:
            reachable = sorted(self._heartbeats.keys() - unreachable)
            return (
                f"worker {_names(unreachable)} has been unreachable for {self._limit_s:.0f} s; reachable workers: "
                f"{_names(reachable)}"
            )
        return f"worker {_names(before - unreachable)} is reachable again"


def _names(workers: Sequence[int] | frozenset[int]) -> str:
    return ", ".join(map(str, sorted(workers)))
