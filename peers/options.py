"""The limits within which a worker deals with its peers; each pattern adds its own."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Options:
    """The limits of every pattern. Times in seconds.

    Attributes:
        min_peers: with fewer peers that are here, or have finished, this worker waits until they are back.
        norm_gate, offences: see `peers.vectors.screen.Screen`; 0 for none.
        lease_s: how long a lease lasts without renewal.
        timeout_s: how long absent workers are awaited at the start.
        begin_with: with so many workers, this one included, a run begins when `timeout_s` has brought no other one;
            until there are as many, a worker waits for as long as it takes. None: all of them, within `timeout_s`.
        stall_timeout_s: how long a live peer may hold a wait up.
        step_s: how long a step of a peer may take, where that is longer than a lease.
        finish_timeout_s: how long the end of the others is awaited.
    """

    min_peers: int = 0
    norm_gate: float = 10.0
    offences: int = 10
    lease_s: float = 30.0
    timeout_s: float = 30.0
    begin_with: int | None = None
    stall_timeout_s: float = 600.0
    finish_timeout_s: float = 60.0
    step_s: float = 0.0
