"""The interface of every bus backend: publish locally, subscribe remotely.

A worker writes only to its own node, under its own keys, and only reads from the other nodes. Every entry carries an
explicit sequence number, so publishing is idempotent, a lost entry shows as a gap, and entries arrive in the sender's
order.

A worker has three kinds of streams: an outbox that every peer reads, a direct stream for each peer, and boards, which
keep only the latest states (see `Bus.post`). To follow a peer is to read its outbox and direct stream.

The backend is `peers.bus.redis.bus`. The tests have an in-memory backend (tests/support/memory_bus.py), and one
contract suite runs on both (tests/peers/bus/test_bus.py).
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from peers.types import Buffer, ChunkQuery, Lease, PostedRound, RoundEntry, RoundQuery, StreamEntry


class Bus(Protocol):
    """One worker's access to the streams. Thread-safe.

    Attributes:
        may_take_over: whether the user asked to replace a live worker that has the same number.
    """

    worker: int
    incarnation: str
    may_take_over: bool

    # --- connections ------------------------------------------------------------------------

    def configure(
        self, max_entries: int, entry_bytes: int, least_entries: int | None = None, round_entries: int | None = None
    ) -> None:
        """Set how many entries an outbox retains, and the largest payload, which determines the size of reads.

        Args:
            least_entries: how many entries to retain when Redis is full; None for `max_entries`.
            round_entries: the maximum number of entries in one round of a board; None for the board's own limit.
        """

    @property
    def servers(self) -> Sequence[tuple[int, ...]]:
        """For each followed server, the peers that write to it."""

    @property
    def local_peers(self) -> Collection[int]:
        """The followed workers that run on this host, according to their latest lease."""

    @property
    def unlocated_peers(self) -> Collection[int]:
        """The peers that have no node until `set_peer_url` gives them one. Each has its own entry in `servers`."""

    def set_peer_url(self, peer: int, url: str) -> None:
        """Give its node to a peer that had none, and so has had no lease, or that has moved."""

    def ping(self, peer: int, size_bytes: int) -> None:
        """Send so many zeros to a peer's node and back. Raises BusError."""

    def disconnect(self, server: int) -> None:
        """Close the connections to an idle server. The next call reopens them.

        A thread that is blocked on the server gets an empty result or a BusError.
        """

    def close(self) -> None:
        """Close every connection."""

    # --- streams: messages in order ---------------------------------------------------------

    def publish(self, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        """Append to this worker's outbox, which every peer reads.

        Entries may be produced while earlier ones are being sent. A payload must not change until this returns.

        Raises:
            BusError: this worker's Redis did not accept the entries in time.
            LeaseExpiredError: this worker's Redis has lost earlier entries.
            SetupError: this worker's Redis refuses it for a reason that the user must fix, such as a wrong password.
        """

    def send(self, peer: int, entries: Iterable[tuple[bytes, Buffer]]) -> None:
        """Append to the direct stream for one peer. Raises the same errors as `publish`."""

    def trim(self, sequence: int) -> None:
        """Delete the outbox's entries up to this number, but never the latest. Raises the same errors as `publish`."""

    @property
    def sequence(self) -> int:
        """The number of the latest entry in this worker's outbox."""

    def follow(self, peer: int, incarnation: str, after: int = 0) -> None:
        """Read this incarnation of the peer, starting after entry `after`. Replaces an earlier `follow`."""

    def receive(self, server: int, timeout_s: float) -> list[StreamEntry]:
        """Return the new entries of the followed peers on one server; block until there is one.

        The payloads are views: their memory is reused once no reference to the entries is left.

        Args:
            timeout_s: 0 returns what has already arrived, without blocking.

        Raises:
            BusError: the server does not respond; the next call retries.
        """

    def rewind(self, entry: StreamEntry) -> None:
        """Rewind a stream so that `receive` returns this entry again. Call it from the thread that calls `receive`."""

    def retains(self, peer: int, incarnation: str, after: int) -> bool:
        """Whether every entry of the peer after number `after` can still be read."""

    def latest_sequence(self, peer: int, incarnation: str) -> int:
        """Return the number of the latest entry in a peer's outbox, or 0. Raises the same errors as `receive`."""

    # --- boards: the latest rounds of a state -----------------------------------------------

    def post(self, round: int, entries: Iterable[tuple[bytes, Buffer]], kept: int, board: str = "") -> None:
        """Post a state on one of this worker's boards. Posting a round again has no effect.

        A board holds states, of which only the latest matters; the outbox holds messages, all of which matter. A round
        becomes visible when its last entry is written, so no reader gets a partial round.

        Args:
            round: greater than all earlier rounds of this board.
            kept: this round and the `kept` - 1 round numbers before it stay readable.
            board: the name of an additional board, such as one for a single peer; empty for the board that all peers
                read.

        Raises:
            BusError, LeaseExpiredError: as in `publish`.
        """

    def poll_rounds(
        self, queries: Mapping[int, RoundQuery], timeout_s: float, reads_on: bool = True
    ) -> dict[int, PostedRound]:
        """Return the latest complete round in the requested range of each peer's board; block until any peer has one.

        A board has no cursor, so the next call returns the same rounds again. The payloads are views, as in `receive`.
        A round that is larger than `configure` allows is returned without entries as soon as its size is known.

        Args:
            queries: the range for each peer. All peers must be on one server.
            reads_on: whether to finish reading a round that is still arriving after the timeout. If false, the next
                call resumes it.

        Raises:
            BusError: the server does not respond; the next call retries.
        """

    def prefetch_rounds(self, queries: Mapping[int, RoundQuery]) -> None:
        """Prefetch the rounds of the next `poll_rounds`, so that they are transferred as soon as they are posted.

        Args:
            queries: as in `poll_rounds`, with a single round for each peer.

        Raises:
            BusError: as in `poll_rounds`.
        """

    def fetch_round(self, peer: int, query: RoundQuery, max_bytes: int) -> PostedRound | None:
        """Return the latest complete round in the requested range of a peer's board, or None, without blocking.

        All its entries are held in memory; `stream_round` avoids that. Concurrent calls do not wait for each other.
        Requesting a single round that is still incomplete transfers no payload.

        Args:
            max_bytes: the size limit of a round, including headers. A larger round is returned without entries.

        Raises:
            BusError: the server does not respond; the next call retries.
        """

    def stream_round(self, peer: int, query: RoundQuery, after: int | None = None) -> Iterator[RoundEntry]:
        """Yield the entries of one round of a peer's board as they arrive, and then its end; see `fetch_round`.

        The iteration stops without the end at an entry that is rejected, deleted or not written yet. It never blocks.

        Args:
            after: None for the latest complete round in the range. Otherwise the round is `query.low`, complete or
                not, and this many of its entries are skipped.

        Raises:
            BusError: the server does not respond; `after` lets the next call resume.
        """

    def put_chunks(self, round: int, chunks: Sequence[tuple[int, bytes, Buffer]], board: str) -> None:
        """Append chunks to a board, where each is readable on its own until `delete_board`. Raises as `publish`.

        Args:
            chunks: the number, header and payload of each. Rounds and numbers ascend on a board, and may have gaps.
        """

    def get_chunks(
        self, round: int, wanted: Sequence[ChunkQuery], entry_bytes: int, wait_s: float, check: Callable[[], None]
    ) -> Generator[tuple[ChunkQuery, StreamEntry | None]]:
        """Read chunks from all their nodes at once, and yield them in order. Several threads may call this.

        The entry is None if the chunk is not there after `wait_s`, or if its node does not respond; ask again.
        The payloads are views, as in `receive`.

        Args:
            entry_bytes: the largest payload to expect.
            check: called repeatedly while a chunk is awaited; it may raise.
        """

    def retain_board(self, board: str, seconds: float) -> None:
        """Keep a board readable for `seconds` after this worker exits. Raises the same errors as `publish`."""

    def delete_board(self, board: str = "") -> None:
        """Delete a board that no peer needs any more. The next `post` creates it again.

        Raises:
            BusError: as in `publish`.
        """

    # --- the state hash ---------------------------------------------------------------------

    def put_state(self, fields: Mapping[str, Buffer]) -> None:
        """Write fields of this worker's state hash."""

    def get_state(self, peer: int, incarnation: str, names: Sequence[str]) -> dict[str, bytes]:
        """Return fields of a peer's state hash, omitting the missing ones.

        Raises:
            BusError: as in `receive`.
            MessageError: a field fails authentication with the run key.
        """

    def delete_state(self, names: Sequence[str]) -> None:
        """Delete fields of this worker's state hash. Raises the same errors as `publish`."""

    # --- leases, and the status that is renewed with them -----------------------------------

    def acquire_lease(self, lease: Lease, ttl_s: float, may_replace: Callable[[Lease], bool]) -> Lease | None:
        """Acquire the lease on this worker's number, and return the lease of the predecessor that it replaced.

        Raises:
            DuplicateError: another incarnation holds the lease, and `may_replace` rejects it.
        """

    def renew_lease(self, lease: Lease, ttl_s: float, may_restore: bool = True) -> str:
        """Renew this worker's lease.

        Returns:
            `held`; `restored` if the lease was missing and has been rewritten; `expired` if it was missing and
            `may_restore` is false; `taken` if another incarnation now holds it.

        Raises:
            BusError: this worker's Redis does not respond.
            LeaseExpiredError: this worker's Redis has lost published entries.
            SetupError: as in `publish`.
        """

    def release_lease(self) -> None:
        """Release the lease. Published entries remain for a while, for peers that are still reading."""

    def release_lease_at_death(self) -> None:
        """Have the lease released as soon as this process ends, if that is before `close`. Raises OSError."""

    def get_leases(self, server: int, peers: Collection[int] | None = None) -> Mapping[int, Lease | None]:
        """Return the current leases of the peers on a server, None for a missing one.

        Args:
            peers: a subset of the server's peers; None for all.

        Raises:
            NodeEndedError: the server has ended, and its leases with it.
            BusError: as in `receive`.
        """

    def latest_incarnation(self, peer: int) -> str:
        """Return a peer's latest incarnation, even if it has exited, or "". Raises the same errors as `receive`."""

    def set_status(self, status: bytes) -> None:
        """Set the status that external observers see. It is written with the next lease renewal."""

    @property
    def is_stop_requested(self) -> bool:
        """Whether the user has left a stop request at this worker's node; updated at each lease renewal."""

    # --- newcomers' claims of worker numbers ------------------------------------------------

    def put_claim(self, peer: int, claim: bytes) -> None:
        """Write this newcomer's claim of its number on a peer's node. Raises as `receive` does."""

    def get_claims(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """Return the authentic claims of these worker numbers on this worker's node. Raises as `receive` does."""

    # --- records that outlive an incarnation ------------------------------------------------

    def put_finish_mark(self, note: bytes, seconds: float) -> None:
        """Record that this worker has finished. This finish mark outlives the incarnation; an empty note deletes it.

        Raises:
            BusError: as in `publish`.
        """

    def get_finish_marks(self) -> dict[int, bytes]:
        """Return the finish marks of the peers and of all workers on this node; unreachable nodes are skipped."""

    def put_report(self, report: bytes, seconds: float, may_replace: bool = True) -> None:
        """Write a report for external observers that outlives this incarnation. Needs no lease.

        Args:
            may_replace: whether it replaces an earlier report of this worker.

        Raises:
            BusError: as in `publish`.
        """

    def put_mark(self, name: str, content: bytes, seconds: float) -> None:
        """Like `put_report`, for a value that workers read with `get_marks`."""

    def get_marks(self, name: str, of_all_runs: bool = False) -> dict[tuple[str, int], bytes]:
        """By run and worker, this node's readable marks of a name; "" for the finish marks. Raises as `publish`."""

    def put_notice(self, line: str, seconds: int | None = None) -> None:
        """Write a notice for the peers' logs that says why this worker was refused. Needs no lease, and never fails.

        An empty one is not logged. It says that this worker is here, and cannot begin without a peer's help.
        """

    def get_notices(self) -> Mapping[int, str]:
        """Return each peer's notice (`put_notice`), as of the last `get_leases` call. A new lease deletes a notice."""

    def delete_notice(self) -> None:
        """Delete this worker's notice. Needs no lease, and never fails."""

    # --- traffic counters -------------------------------------------------------------------

    @property
    def written_bytes(self) -> int:
        """The total of payload and header bytes written, including states."""

    @property
    def sent_bytes(self) -> int:
        """Like `written_bytes`, but with each message once per reader.

        An entry of the outbox counts for each live peer, and any other once unless `count_readers` says otherwise.
        """

    def count_readers(self, readers: int) -> AbstractContextManager[None]:
        """Count the boards that this thread writes in the block as read by so many peers; see `sent_bytes`."""

    @property
    def received_bytes(self) -> int:
        """The total of payload and header bytes received, including states."""

    @property
    def retries(self) -> int:
        """How many commands were retried because this worker's Redis was unreachable or full."""

    @property
    def publish_busy_s(self) -> float:
        """The total time spent appending, from the first byte sent to the last reply."""

    @property
    def read_busy_s(self) -> float:
        """The total time during which at least one reply was arriving, from its first byte to its last.

        Waiting for the first byte does not count. 0 for an in-memory bus.
        """

    @property
    def slow_read_s(self) -> float:
        """The part of `read_busy_s` that was spent in long replies, including the current one."""

    # --- diagnostics ------------------------------------------------------------------------

    def rejection_counts(self) -> dict[str, int]:
        """Return how many entries, fields and rounds were rejected so far, by reason.

        With a run key, `mac` counts failed authentications and `replayed` counts entries copied from another position.
        On boards, `malformed` counts invalid IDs and `oversized` counts rounds that are too large.
        """

    def unauthenticated_workers(self) -> dict[int, str]:
        """Return the workers whose lease last failed authentication, with the reason. They count as absent."""

    def misplaced_leases(self) -> list[Lease]:
        """Return the leases of this run on nodes where this worker's list has no worker of their number."""

    def misplacement_warnings(self, missing: Collection[int]) -> list[str]:
        """Return log lines with evidence that another host uses a different list of nodes.

        Args:
            missing: peers that have no lease on their expected node.
        """
