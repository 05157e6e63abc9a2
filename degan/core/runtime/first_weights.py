"""Distributes the lowest worker's initial weights, for learners that initialise independently, as scripts do.

That worker posts them on a board after the rendezvous. If not all workers follow each other, each worker posts what it
has read, so the weights spread over the graph.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping

from degan.storage.runs.provenance import INITIAL
from degan.training.protocol import Learner
from peers.bus.interface import Bus
from peers.errors import BusError, StalledError
from peers.session.states import POLL_S, fetch_state, post_state, state_layout
from peers.types import RoundQuery


class InitialWeights:
    """Posts or fetches the initial weights of one worker.

    Args:
        fingerprint: the run's fingerprint.
    """

    def __init__(self, bus: Bus, learner: Learner, fingerprint: bytes):
        self._bus, self._learner = bus, learner
        self._layout = state_layout(fingerprint, learner.sizes)

    def give(self) -> None:
        """Post this worker's weights. Raises BusError."""
        vectors, counters = self._learner.state()
        post_state(self._bus, self._layout, INITIAL, 0, vectors, {"counters": counters})

    def take(self, peers: Mapping[int, str]) -> bool:
        """Load the weights from one of these incarnations; returns whether any has them. Raises MessageError."""
        for peer, incarnation in sorted(peers.items()):
            with contextlib.suppress(BusError):
                if state := fetch_state(self._bus, self._layout, peer, RoundQuery(incarnation, 0, 0, INITIAL)):
                    self._learner.load(state[0], state[1].get("counters", {}))
                    self._learner.note_initial()
                    return True
        return False

    def wait(self, peers: Mapping[int, str], lease_s: float, timeout_s: float, check: Callable[[], None]) -> None:
        """Repeat `take` until the weights have arrived.

        Args:
            check: called between two polls; raises the failure of another thread.

        Raises:
            StalledError: they have not arrived in time, or within a lease after a peer has gone.
        """
        deadline_s = time.monotonic() + timeout_s
        while not self.take(peers):
            check()
            if not self._are_live(peers):
                deadline_s = min(deadline_s, time.monotonic() + lease_s)
            if time.monotonic() >= deadline_s:
                raise StalledError(
                    f"worker {', '.join(map(str, sorted(peers)))} has not sent the initial weights; see its log"
                )
            time.sleep(POLL_S)

    def _are_live(self, peers: Mapping[int, str]) -> bool:
        live: dict[int, str] = {}
        for server, group in enumerate(self._bus.servers):
            with contextlib.suppress(BusError):
                leases = (
                    self._bus.leases(server, watched) if (watched := [one for one in group if one in peers]) else {}
                )
                live |= {peer: lease.incarnation for peer, lease in leases.items() if lease is not None}
        return live == dict(peers)
