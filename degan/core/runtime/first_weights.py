"""Distributes the lowest worker's initial weights, for learners that initialise independently, as scripts do.

That worker posts them on a board after the rendezvous. If not all workers follow each other, each worker posts what it
has read, so the weights spread over the graph.
"""

import contextlib
from collections.abc import Callable, Mapping

from degan.storage.runs.provenance import INITIAL
from degan.training.learner.codecs import torch_cast
from degan.training.learner.protocol import Learner
from peers.board import Board, Wait, transfers
from peers.bus.interface import Bus
from peers.bus.states import POLL_S, state_layout
from peers.codecs.compact import Compact
from peers.errors import BusError, StalledError
from peers.membership.lease import live_leases


class InitialWeights:
    """Posts or fetches the initial weights of one worker."""

    def __init__(self, bus: Bus, learner: Learner, fingerprint: bytes):
        self._bus, self._learner = bus, learner
        codec = Compact(learner.dtypes, torch_cast)
        self._board = Board(bus, INITIAL, state_layout(fingerprint, learner.sizes, codec))

    def give(self, readers: int = 1) -> None:
        """Post this worker's weights, which so many peers will read. Raises BusError."""
        vectors, counters = self._learner.state()
        with self._bus.count_readers(readers):
            self._board.post({"counters": counters}, vectors)

    def take(self, peers: Mapping[int, str]) -> bool:
        """Load the weights from one of these incarnations; returns whether any has them. Raises MessageError."""
        for peer, incarnation in sorted(peers.items()):
            with contextlib.suppress(BusError):
                if post := self._board.fetch(peer, incarnation):
                    self._learner.load(post.vectors, post.fields.get("counters", {}))
                    self._learner.note_initial()
                    return True
        return False

    def wait(self, peers: Mapping[int, str], lease_s: float, timeout_s: float, check: Callable[[], None]) -> None:
        """Repeat `take` until the weights have arrived.

        Args:
            check: called between two polls; raises the failure of another thread.

        Raises:
            StalledError: nothing was transferred for `timeout_s`, or a peer has been gone for a lease.
        """
        wait = Wait(timeout_s, POLL_S, progress=lambda: transfers(self._bus))
        for _ in wait:
            if self.take(peers):
                return
            check()
            if {peer: lease.incarnation for peer, lease in live_leases(self._bus, peers).items()} != dict(peers):
                wait.shorten(lease_s)
        raise StalledError(f"worker {', '.join(map(str, sorted(peers)))} has not sent the initial weights; see its log")
