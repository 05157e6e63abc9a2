"""The bus: publish local, subscribe remote. The contract of every backend.

A worker writes only to its own node, under its own keys, and only reads the others'. Every entry
carries an explicit sequence number, so publishing again what was already published changes
nothing (idempotent), a gap in the numbers is a visible loss, and the order is the sender's own.

The backend is `peers.bus.redis.bus`. The tests have another one in memory (tests/support/memory_bus.py), and one
contract suite runs on both (tests/peers/bus/test_bus.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Protocol

from peers.types import Buffer, Entry, Lease, Posted, Sought


class Bus(Protocol):
    """One worker's door to the streams. Methods may be called from several threads.

    Attributes:
        worker, incarnation: our number, and our incarnation.
        may_take_over: whether a person wants us to replace a worker of our number that is still alive.
        servers: for each server followed, the peers that live on it.
        sent_bytes, received_bytes: payload and header bytes so far, those of states too.
        sequence: number of the newest entry of my outbox.
        retries: how many commands were tried again because our node's Redis was away or full.
        publish_busy_s: seconds spent in appending so far, from the first byte sent to the last answer.
        read_busy_s: seconds so far in which a reply of at least one server was coming in, from its first byte to
            its last; waiting for a first byte does not count. 0 where no byte has to travel.
        is_asked_to_stop: whether a person has asked at our node for the end of the run; seen with a renewal.
        here: the followed workers whose newest lease names our own host.
    """

    worker: int
    incarnation: str
    may_take_over: bool

    @property
    def servers(self) -> Sequence[tuple[int, ...]]: ...

    @property
    def here(self) -> Collection[int]: ...

    @property
    def sent_bytes(self) -> int: ...

    @property
    def received_bytes(self) -> int: ...

    @property
    def sequence(self) -> int: ...

    @property
    def retries(self) -> int: ...

    @property
    def is_asked_to_stop(self) -> bool: ...

    @property
    def publish_busy_s(self) -> float: ...

    @property
    def read_busy_s(self) -> float: ...

    def configure(
        self, max_entries: int, entry_bytes: int, least_entries: int | None = None, round_entries: int | None = None
    ) -> None:
        """Set how many entries an outbox keeps, and the largest payload, by which reads are sized.

        Args:
            least_entries: how many are enough where Redis has no room for more; None for `max_entries`.
            round_entries: how many a round on a board has at most; None for as many as a board can take.
        """

    def publish(self, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        """Append to my outbox, which every peer reads.

        Entries may be made while earlier ones travel; a payload may not change before this returns.

        Raises:
            BusError: my node's Redis did not take the entries in time.
            LeaseExpiredError: my node's Redis has lost earlier entries of mine.
            SetupError: my node's Redis refuses this worker until a person changes something, such as its password.
        """

    def send(self, peer: int, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        """Append to my stream for one peer. Raises as `publish`."""

    def post(self, round: int, entries: Iterable[tuple[bytes, Buffer]], kept: int, board: str = "") -> None:
        """Put a state on one of my boards. A round that the board has already stays as it is.

        A board is for states, of which the newest counts, as the outbox is for messages, each of which counts. A
        round is complete for a reader when its last entry is there; no reader gets a part of a round.

        Args:
            round: above all earlier rounds of this board.
            kept: this round and the `kept` - 1 numbers before it stay readable.
            board: names a board beside the one that every peer reads, such as the one for a single peer.

        Raises:
            BusError, LeaseExpiredError: as `publish`.
        """

    def look(self, sought: Mapping[int, Sought], timeout_s: float, reads_on: bool = True) -> dict[int, Posted]:
        """The newest complete round in the sought range of each peer's board; waits until there is one for any peer.

        Rounds are found again at the next call: a board has no cursor. The payloads are views, as of `receive`. A round
        of a peer that is larger than `configure` allows comes without entries, as soon as that is seen.

        Args:
            sought: by peer; all of them on one server.
            reads_on: whether a round that is coming in over a slow wire is read to its end, whatever the time; else the
                next look for it goes on from there.

        Raises:
            BusError: the server does not answer; the next call tries again.
        """

    def expect(self, sought: Mapping[int, Sought]) -> None:
        """Ask for rounds that the next `look` is for, so that they are on their way as soon as they are posted.

        Args:
            sought: as of `look`, with a single round for each peer.

        Raises:
            BusError: as `look`.
        """

    def fetch(self, peer: int, sought: Sought, most_bytes: int) -> Posted | None:
        """The newest complete round in the sought range of a peer's board; None if there is none now.

        For a large state that is read once: several threads may call this at once, and no call waits for another or for
        a round. A question for a single round that is not complete costs no payload.

        Args:
            most_bytes: the largest round, its headers included. A larger one is refused, and comes without entries.

        Raises:
            BusError: the server does not answer; the next call tries again.
        """

    def keep(self, board: str, seconds: float) -> None:
        """Let one of my boards be readable for so long after my end. Raises as `publish`."""

    def mark_finished(self, note: bytes, seconds: float) -> None:
        """Leave a note that outlasts my incarnation, and so do the boards of `keep`; an empty note deletes it.

        Raises:
            BusError: as `publish`.
        """

    def leave_report(self, report: bytes, seconds: float) -> None:
        """Leave a report that outlasts my incarnation, for those who look from outside. Needs no lease.

        Raises:
            BusError: as `publish`.
        """

    def finished(self) -> dict[int, bytes]:
        """The notes of my peers and of all workers at my node, mine included; a node that is away has none."""

    def last(self, peer: int) -> str:
        """The newest incarnation of a peer, also of one that has ended; empty for none. Raises as `receive`."""

    def clear(self, board: str = "") -> None:
        """Free the memory of one of my boards that no peer needs any more; the next `post` begins it anew.

        Raises:
            BusError: as `publish`.
        """

    def follow(self, peer: int, incarnation: str, after: int = 0) -> None:
        """Read this incarnation of the peer from the entry after number `after`; replaces an earlier `follow`."""

    def holds(self, peer: int, incarnation: str, after: int) -> bool:
        """Whether every entry of the peer after number `after` can still be read."""

    def newest(self, peer: int, incarnation: str) -> int:
        """The number of the newest entry in a peer's outbox; 0 if there is none. Raises as `receive`."""

    def receive(self, server: int, timeout_s: float) -> list[Entry]:
        """New entries of the followed peers on one server since the last call; waits until there is one.

        The payloads are views: their memory is used again when no reference to the entries is left.

        Args:
            timeout_s: 0 to take what has come, and to wait for nothing.

        Raises:
            BusError: the server does not answer; the next call tries again.
        """

    def read_again(self, entry: Entry) -> None:
        """Receive an entry, and the later ones of its stream, once more; called by the thread that calls `receive`."""

    def claim(self, lease: Lease, ttl_s: float, may_replace: Callable[[Lease], bool]) -> Lease | None:
        """Take the worker's number; returns the lease of a dead predecessor that this one replaced.

        Raises:
            DuplicateError: another incarnation holds the number and `may_replace` says that it is alive.
        """

    def renew(self, lease: Lease, ttl_s: float, may_restore: bool = True) -> str:
        """Write my lease again.

        Returns:
            `held`; `restored` if the lease was gone and has been written anew; `expired` if it was gone and
            `may_restore` is false; `taken` if the number belongs to another incarnation by now.

        Raises:
            BusError: my node's Redis does not answer.
            LeaseExpiredError: my node's Redis has lost published entries of mine.
            SetupError: as `publish`.
        """

    def tell(self, news: bytes) -> None:
        """Show these words at my node, for people who look from outside; they go there with the next renewal."""

    def with_notice(self) -> Collection[int]:
        """The peers that had a notice at the last call of `leases`; a worker's next claim deletes its notice."""

    def leave_notice(self, line: str, seconds: int | None = None) -> None:
        """Tell the peers' logs why this worker was refused. Needs no lease, and never fails."""

    def release(self) -> None:
        """Give the lease back; the published entries stay for a while, for peers that still read."""

    def leases(self, server: int, peers: Collection[int] | None = None) -> Mapping[int, Lease | None]:
        """The leases of peers on a server as they stand; None where there is none. Raises as `receive`.

        Args:
            peers: some of those on the server; None for all.
        """

    def rest(self, server: int) -> None:
        """Close the connections to a server that is not needed for a while; the next call opens them again.

        A thread that waits for the server gets nothing, or a BusError.
        """

    def put_state(self, fields: Mapping[str, Buffer]) -> None:
        """Write fields of my state hash."""

    def delete_state(self, names: Sequence[str]) -> None:
        """Delete fields of my state hash. Raises as `publish`."""

    def get_state(self, peer: int, incarnation: str, names: Sequence[str]) -> dict[str, bytes]:
        """Fields of a peer's state hash; missing fields are left out.

        Raises:
            BusError: as `receive`.
            MessageError: a field does not bear the run's MAC.
        """

    def refused(self) -> dict[str, int]:
        """How many entries, fields and rounds were refused, by reason, since the start.

        The reasons: with a run key `mac` for a wrong MAC, and `replayed` for an entry that belongs in another place; on
        boards `malformed` for an id that no worker writes, and `oversized` for a round that is too large.
        """

    def strangers(self) -> dict[int, str]:
        """Workers whose lease did not bear the run's MAC at the last look, and why; they count as absent."""

    def sightings(self, missing: Collection[int]) -> list[str]:
        """Signs that another host's list of nodes differs from ours, a line each; for a worker that waits.

        Args:
            missing: peers that have no lease where they are expected.
        """

    def close(self) -> None:
        """Close every connection."""
