"""The wall time of a run, from the CPU time of each worker's steps and a model of the link.

Each host has one link, which carries its rate in each direction at once. The model has no loss, and no slow start.
"""

from __future__ import annotations

import numpy as np

from peers.doctor.link import Link

NEAR = Link(0.0005, 1e9 / 8)
HOME = Link(0.1, 10e6 / 8)
# The assumed CPU time of Redis and its client for each part that is published or read; `real.py` checks the total.
TRANSPORT_S = 0.002


def under_ssp(cpu_s: np.ndarray, part_bytes: int, slack: int, link: Link) -> np.ndarray:
    """When the last worker ends each step, (steps,), from `cpu_s` (steps, workers).

    A reader asks for the next part when it has the previous one, so a part takes half a round trip at best.
    """
    workers = cpu_s.shape[1]
    wire_s = (workers - 1) * part_bytes / link.bytes_s
    one_way_s = link.round_trip_s / 2
    clocks_s = np.zeros(workers)
    arrived_s = np.full(workers, -one_way_s)
    arrivals, ends_s = [], []
    for step, spent_s in enumerate(cpu_s):
        clocks_s = clocks_s + spent_s + workers * TRANSPORT_S
        arrived_s = np.maximum(clocks_s, arrived_s + one_way_s) + wire_s + one_way_s
        arrivals.append(arrived_s)
        if step >= slack:
            awaited_s = [np.delete(arrivals[step - slack], worker).max() for worker in range(workers)]
            clocks_s = np.maximum(clocks_s, awaited_s)
        ends_s.append(clocks_s.max())
    return np.array(ends_s)


def under_ddp(cpu_s: np.ndarray, gradient_bytes: int, link: Link) -> np.ndarray:
    """The same for one ring all-reduce after each step, in 2 (n - 1) hops. A GAN under PyTorch's DDP needs two."""
    workers = cpu_s.shape[1]
    hop_s = link.round_trip_s / 2 + gradient_bytes / workers / link.bytes_s
    return np.cumsum(cpu_s.max(axis=1) + 2 * (workers - 1) * hop_s)
