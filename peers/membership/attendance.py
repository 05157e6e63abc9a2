"""What a worker in the rendezvous knows of the others: their leases, and what their hellos say.

A dead run's leases take a while to expire. A lease from this host counts as dead if its process is gone. A lease from
another host counts as training only if it has been renewed since it was first seen.
"""

import time
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.errors import BusError, MessageError
from peers.membership.comparison import Comparison
from peers.membership.lease import poll_leases
from peers.membership.processes import is_dead
from peers.types import Lease
from peers.wire.fields import decode_fields


class Expected(NamedTuple):
    """The workers that may come.

    Attributes:
        peers: those whose leases this worker reads.
        workers: all of them, this one included.
        unplanned: the seats of newcomers, which nobody awaits.
        follows_all: whether all workers follow each other.
    """

    peers: tuple[int, ...]
    workers: frozenset[int]
    unplanned: range
    follows_all: bool


class Hello(NamedTuple):
    """What an incarnation of a peer with the same experiment has published."""

    incarnation: str
    checkpoints: list[int]
    takes_newest: bool


class Attendance:
    """The other workers, as of the latest poll.

    Attributes:
        leases: by peer; None for one that is not running, or whose node is silent.
        silent: the peers whose node has not answered.
        finished: the workers that have already finished; the run must not restart without them.
        agreeing: the hello of each peer that runs the same experiment, also if it has left since.
        peer_infos: the info that each peer gives about itself.
        interim: the peers whose checkpoint lacks the parts in flight.
        heard: the workers known to be present, including those that are not direct peers.
        heard_at: when that set last changed, on the monotonic clock.
    """

    def __init__(self, bus: Bus, expected: Expected, comparison: Comparison, is_on_this_host: Callable[[Lease], bool]):
        self._bus, self._comparison, self._is_on_this_host = bus, comparison, is_on_this_host
        self.worker, self.incarnation, self.expected = bus.worker, bus.incarnation, expected
        self.leases: dict[int, Lease | None] = {}
        self.silent: set[int] = set()
        self.finished: Collection[int] = ()
        self.agreeing: dict[int, Hello] = {}
        self.peer_infos: dict[int, dict[str, Any]] = {}
        self.interim: set[int] = set()
        self.heard: frozenset[int] = frozenset()
        self.heard_at = time.monotonic()
        # By peer: the incarnation and beat of its lease when first seen.
        self._beats: dict[int, tuple[str, int]] = {}

    # --- polling ------------------------------------------------------------------------------

    def read_leases(self) -> dict[int, Lease | None]:
        polled = poll_leases(self._bus, self.expected.peers)
        self.silent = set(self.expected.peers) - polled.keys()
        # A dead run's lease remains for a while after its worker has exited.
        live = {peer: lease for peer, lease in polled.items() if lease is not None and not is_dead(lease)}
        self.leases = {peer: live.get(peer) for peer in self.expected.peers}
        return self.leases

    def compare_arrivals(self) -> None:
        """Compare the experiment of each new incarnation with this worker's. Raises as `Comparison.agrees`."""
        unchecked = [(peer, lease) for peer, lease in self.running.items() if not self._is_compared(peer, lease)]
        arrivals = zip(unchecked, ask_all(self._try_hello, unchecked), strict=True)
        # Two new workers may differ only until both have taken the values of one with checkpoints.
        for (peer, lease), hello in sorted(arrivals, key=lambda one: not one[1].get("checkpoints")):
            self.agreeing.pop(peer, None)
            self._comparison.forget(peer)
            self._compare(peer, lease, hello)

    def note_finished(self, workers: Collection[int]) -> None:
        self.finished = workers

    def note_heard(self, workers: frozenset[int]) -> None:
        if workers != self.heard:
            self.heard, self.heard_at = workers, time.monotonic()

    def read_hello(self, peer: int, incarnation: str) -> dict[str, Any]:
        """Empty if there is none. Raises BusError, MessageError."""
        state = self._bus.get_state(peer, incarnation, ["hello"])
        return decode_fields(state["hello"]) if "hello" in state else {}

    def _try_hello(self, holder: tuple[int, Lease]) -> dict[str, Any]:
        """Return the hello of a peer with this lease; empty if it cannot be read yet."""
        try:
            return self.read_hello(holder[0], holder[1].incarnation)
        except BusError, MessageError:
            return {}

    def _is_compared(self, peer: int, lease: Lease) -> bool:
        known = self.agreeing.get(peer) or self._comparison.mismatched.get(peer)
        return known is not None and known.incarnation == lease.incarnation

    def _compare(self, peer: int, lease: Lease, hello: dict[str, Any]) -> None:
        """Add the peer to `agreeing`, unless its experiment differs or it has not published yet."""
        try:
            checkpoints = [int(step) for step in hello["checkpoints"]]
            self.peer_infos[peer] = dict(hello["peer_info"])
        except KeyError, TypeError, ValueError, OverflowError:
            return

        self.interim.discard(peer)
        if "is_interim" in hello:
            self.interim.add(peer)
        if self._comparison.agrees(peer, lease, hello, self.is_beating(lease)):
            self.agreeing[peer] = Hello(lease.incarnation, checkpoints, "takes_newest" in hello)

    # --- who is there -------------------------------------------------------------------------

    @property
    def running(self) -> dict[int, Lease]:
        """The peers with a lease."""
        return {peer: lease for peer, lease in self.leases.items() if lease is not None}

    @property
    def present(self) -> dict[int, Lease]:
        """Those of them that run the same experiment."""
        return {peer: lease for peer, lease in self.running.items() if peer in self.agreeing}

    @property
    def aware(self) -> dict[int, Lease]:
        """Those of the present ones that have acknowledged this incarnation."""
        return {peer: lease for peer, lease in self.present.items() if self.is_seen_by(lease)}

    @property
    def training(self) -> dict[int, Lease]:
        """Those of the present ones that are alive, and have started without this incarnation."""
        return {
            peer: lease
            for peer, lease in self.present.items()
            if lease.is_training and self.is_beating(lease) and not self.is_seen_by(lease)
        }

    @property
    def mismatched(self) -> list[int]:
        """The peers that are left out for their experiment."""
        return list(self._comparison.mismatched)

    @property
    def missing(self) -> list[int]:
        """The planned peers without a lease."""
        return [peer for peer, lease in self.leases.items() if lease is None and peer not in self.expected.unplanned]

    @property
    def unreported(self) -> list[int]:
        """The workers that are not direct peers, and that no peer has reported."""
        return sorted(self.expected.workers - self.heard - set(self.expected.peers))

    @property
    def has_member(self) -> bool:
        """Whether a peer is present that has a sound model, or may begin one."""
        return any(
            peer not in self.expected.unplanned or any(self.agreeing[peer].checkpoints) or lease.step
            for peer, lease in self.present.items()
            if not lease.is_ruined
        )

    def is_seen_by(self, lease: Lease) -> bool:
        return lease.seen.get(self.worker) == self.incarnation

    def is_renewed(self, lease: Lease) -> bool:
        """Whether its worker has renewed the lease since it was first seen."""
        first = self._beats.get(lease.worker)
        if first is None or first[0] != lease.incarnation:
            first = self._beats[lease.worker] = (lease.incarnation, lease.beat)
        return lease.beat != first[1]

    def is_beating(self, lease: Lease) -> bool:
        """Whether a lease's worker is known to be alive: it has renewed the lease, or is on this host."""
        return self.is_renewed(lease) or self._is_on_this_host(lease)


def incarnations_of(leases: dict[int, Lease]) -> dict[int, str]:
    return {peer: lease.incarnation for peer, lease in leases.items()}
