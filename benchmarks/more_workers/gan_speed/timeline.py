"""The wall time of a run, from the CPU time of each worker's steps and a model of the link.

Each host has one link, which carries its rate in each direction at once. The model has no loss, and no slow start.
"""

import numpy as np

from peers.doctor.link import Link

NEAR = Link(0.0005, 1e9 / 8)
HOME = Link(0.1, 10e6 / 8)
# The assumed CPU time of Redis and its client for each part that is published or read; `real.py` checks the total.
TRANSPORT_S = 0.002


class Clock:
    """The clock of a lone worker.

    Attributes:
        now_s: when the last worker ended the latest step.
    """

    def __init__(self) -> None:
        self.now_s = 0.0

    def advance(self, cpu_s: np.ndarray, part_bytes: int) -> None:
        """Add a step, in which each worker computed for `cpu_s` (workers,), and published `part_bytes`."""
        self.now_s += float(cpu_s.max())


class SspClock(Clock):
    """A part takes half a round trip at best. A reader that is behind fetches `slack` parts in one round trip."""

    def __init__(self, workers: int, slack: int, link: Link):
        super().__init__()
        self._slack = slack
        self._link = link
        self._clocks_s = np.zeros(workers)
        self._arrived_s = np.full(workers, -link.round_trip_s / 2)
        self._in_flight: list[np.ndarray] = []

    def advance(self, cpu_s: np.ndarray, part_bytes: int) -> None:
        workers = len(cpu_s)
        wire_s = (workers - 1) * part_bytes / self._link.bytes_s
        one_way_s = self._link.round_trip_s / 2
        self._clocks_s = self._clocks_s + cpu_s + workers * TRANSPORT_S
        turn_s = self._link.round_trip_s / max(1, self._slack)
        self._arrived_s = np.maximum(self._clocks_s + one_way_s, self._arrived_s + turn_s) + wire_s
        self._in_flight.append(self._arrived_s)

        if len(self._in_flight) > self._slack:
            due_s = self._in_flight.pop(0)
            awaited_s = [np.delete(due_s, worker).max() for worker in range(workers)]
            self._clocks_s = np.maximum(self._clocks_s, awaited_s)
        self.now_s = float(self._clocks_s.max())


class DdpClock(Clock):
    """One ring all-reduce after each step, in 2 (n - 1) hops. A GAN under PyTorch's DDP needs two."""

    def __init__(self, link: Link):
        super().__init__()
        self._link = link

    def advance(self, cpu_s: np.ndarray, part_bytes: int) -> None:
        workers = len(cpu_s)
        hop_s = self._link.round_trip_s / 2 + part_bytes / workers / self._link.bytes_s
        self.now_s += float(cpu_s.max()) + 2 * (workers - 1) * hop_s


def clock_of(workers: int, slack: int, link: Link) -> Clock:
    """A slack of 0 stands for DDP."""
    if workers == 1:
        return Clock()
    if slack == 0:
        return DdpClock(link)
    return SspClock(workers, slack, link)
