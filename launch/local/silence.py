"""For how long the launcher has seen no heartbeat of a worker. It compares no clocks of different hosts."""

import time
from collections.abc import Callable

from launch.local.fleet import WorkerProcess


class Silences:
    def __init__(self, now: Callable[[], float] = time.monotonic):
        self._now = now
        # By worker: its last beat, and since when that is known.
        self._beats: dict[int, tuple[float | None, float]] = {}

    def of(self, worker: WorkerProcess) -> float:
        """Poll a worker; returns the seconds since its heartbeat has last changed, or 0 if that is unknown."""
        beat_s = worker.last_beat_s
        known_s, since_s = self._beats.get(worker.number, (None, 0.0))
        if beat_s is None or beat_s != known_s:
            self._beats[worker.number] = beat_s, self._now()
            return 0.0
        return self._now() - since_s
