"""Passes the neighbours' latest states from the reader threads to the main thread.

The main thread sets the round for which it needs states. The reader threads ask which rounds to read, and deliver what
they find. A neighbour's state is usable while it is at most `slack` rounds old, and the latest one is used. With slack
0 only the state of the same round is usable, so runs are bitwise reproducible. Without a bound (None), nothing is
waited for. Each neighbour is read at most once per round of this worker, so a fast neighbour costs a slow worker no
extra traffic.

With slack 0 a reader prefetches a neighbour's next state as soon as it has the current one, so the main thread need not
wake it in each round. A prefetched state is held until its round.

Invariants: a neighbour blocks this worker only while it is alive and can still post a usable state. A neighbour that
follows this worker is at most slack + 1 rounds ahead, and an honest worker at distance d at most d (slack + 1). A board
that has only later rounds therefore means one of two things. If most neighbours are that far ahead, this worker is
behind, and uses their later states until it has caught up. A single such neighbour counts as absent until this worker
reaches its round.
"""

import threading
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import numpy as np

from peers.membership.roster import Roster
from peers.membership.state import Peer
from peers.neighbours.options import Options
from peers.session.mailbox import Mailbox
from peers.types import Lease, PeerMessage, RoundQuery
from peers.vectors.buffers import MAX_KEPT_BYTES


class NeighbourState(NamedTuple):
    """A neighbour's state of one round.

    Attributes:
        vectors: float32 vectors by name; read-only.
        extras: scalars sent with them.
    """

    round: int
    incarnation: str
    vectors: dict[str, np.ndarray]
    extras: dict[str, float]

    @property
    def is_large(self) -> bool:
        """Whether its memory is freed as early as possible, instead of being reused."""
        return any(vector.nbytes > MAX_KEPT_BYTES for vector in self.vectors.values())


class NeighbourMailbox(Mailbox):
    """The states of one worker's neighbours.

    Args:
        roster: the neighbours. A neighbour's clock is the latest round read from it, or -1.
        options: the staleness bound, and the rounds per step.
        lead: how many rounds an honest neighbour can be ahead of this worker.
        refused: as in `Mailbox`.

    Attributes:
        board: the name of the board that each neighbour writes for this worker.
        is_behind: whether later states are accepted too, until this worker has caught up.
    """

    def __init__(self, worker: int, roster: Roster, options: Options, lead: int, refused: Callable[[int, str], None]):
        super().__init__(roster, refused)
        self._worker = worker
        self._slack = options.slack
        self._max_rounds_ahead = lead
        self.board = str(worker) if options.is_direct else ""
        self._rounds_per_step = options.rounds_per_step
        self.is_behind = False
        # Wakes the idle reader threads.
        self._queries_changed = threading.Condition(roster.lock)
        self._round = 0
        self._peers = frozenset[int]()
        # By neighbour: the first round on its board, if that is ahead of the usable range.
        self._ahead: dict[int, int] = {}
        # The neighbours of this round that have not been read for it yet.
        self._unread: set[int] = set()
        # The workers that are also neighbours in the next round, and their prefetched incarnation and messages.
        self._next: frozenset[int] = frozenset()
        self._prefetched: dict[int, tuple[str, list[PeerMessage] | None]] = {}
        # Neighbours of this round whose leases have not been read yet.
        self._lease_unread: set[int] = set()
        # The peers whose Redis is not responding; their leases are not waited for.
        self._unreachable: set[int] = set()
        self._states: dict[int, NeighbourState] = {}
        self._superseded: list[NeighbourState] = []
        # By peer: the incarnation that requested this worker's state, and the one to which the state was sent.
        self._requests: dict[int, str] = {}
        self._granted: dict[int, str] = {}

    # --- called by the reader threads: the boards ---------------------------------------------

    def sought(self, peers: Collection[int], timeout_s: float) -> dict[int, RoundQuery]:
        """Return the rounds to read from these peers' boards; wait up to `timeout_s` if there are none."""
        with self.roster.lock:
            queries = self._build_queries(peers)
            if not queries and timeout_s:
                self._queries_changed.wait(timeout_s)
                queries = self._build_queries(peers)
            return queries

    def _build_queries(self, peers: Collection[int]) -> dict[int, RoundQuery]:
        queries = {}
        for number in peers:
            if number not in self._unread and not self._may_prefetch(number):
                continue
            round = self._round if number in self._unread else self._round + 1
            if (rounds := self._usable_rounds(number, round)) is not None:
                queries[number] = RoundQuery(self.roster.peers[number].incarnation, *rounds, self.board)
        return queries

    def _usable_rounds(self, number: int, round: int) -> tuple[int, int | None] | None:
        """Return the lowest and highest round of a neighbour that is usable in `round`, or None.

        A highest round of None means no limit.
        """
        peer = self.roster.peers[number]
        if not self._may_post(number, round):
            return None
        low = max(peer.clock + 1, 0 if self._slack is None else round - self._slack)
        high = peer.last
        if not self.is_behind:
            latest = round if self._slack == 0 else round + self._max_rounds_ahead
            high = latest if high is None else min(high, latest)
        return None if high is not None and high < low else (low, high)

    def _may_post(self, number: int, round: int) -> bool:
        """Whether a neighbour's board has, or may still get, a state that is usable in `round`."""
        peer = self.roster.peers[number]
        if peer.last is not None:
            # One that has joined after its last round has posted nothing.
            return self._slack is not None and peer.last >= max(round - self._slack, peer.since + 1)
        return peer.takes_part and peer.since < round and (self.is_behind or self._ahead.get(number, -1) <= round)

    def _is_usable(self, peer: Peer, round: int) -> bool:
        if peer.clock < 0:
            return False
        return peer.takes_part if self._slack is None else peer.clock >= round - self._slack

    def _may_prefetch(self, number: int) -> bool:
        """Whether the neighbour's state of the next round may be prefetched."""
        is_read = self.roster.peers[number].clock == self._round
        return is_read and number in self._next and number not in self._prefetched and not self.is_behind

    def followed(self, peers: Collection[int]) -> list[int]:
        """Return the subset of `peers` that are neighbours in this round."""
        with self.roster.lock:
            return [peer for peer in peers if peer in self._peers]

    def has_unread_leases(self, peers: Collection[int]) -> bool:
        """Whether any of these peers' leases must be read before its board."""
        return not self._lease_unread.isdisjoint(peers)

    def put(self, peer: int, round: int, found: list[PeerMessage] | None) -> None:
        """Deliver the messages of one round from a peer's board; None for a rejected round."""
        with self.roster.lock:
            if found and found[0].kind == "goodbye":
                self._note_stop(found[0].fields.get("stop"))
                self.roster.leave(peer, round - 1)
            elif round == self._round + 1 and self._may_prefetch(peer):
                self._prefetched[peer] = self.roster.peers[peer].incarnation, found
            else:
                self._keep_state(peer, round, found)
            self.roster.touch()

    def _keep_state(self, peer: int, round: int, messages: list[PeerMessage] | None) -> None:
        incarnation = self.roster.peers[peer].incarnation
        if messages is not None and (not messages or any(received.round != round for received in messages)):
            self.refused(peer, incarnation)
            self.count("malformed")
            messages = None
        if (previous := self._states.pop(peer, None)) is not None and not previous.is_large:
            self._superseded.append(previous)
        if messages:
            vectors = {received.kind: received.values for received in messages}
            extras = {name: value for received in messages for name, value in received.extras.items()}
            self._states[peer] = NeighbourState(round, incarnation, vectors, extras)
            self._note_stop(extras.get("stop"))
        # An invalid state counts as read, so that its sender cannot block this worker.
        self.roster.note(peer, round)
        self._unread.discard(peer)

    def _note_stop(self, step: object) -> None:
        if isinstance(step, int | float) and 0 <= step < 2**48:
            self.roster.stop(int(step))

    def note_ahead(self, peer: int, first: int) -> None:
        """Record that a neighbour's board starts at round `first`, beyond the usable range."""
        with self.roster.lock:
            if first > self._round + 1 and self._may_prefetch(peer):
                # Stop prefetching; the next round reads the board again and decides.
                self._next -= {peer}
                return
            self._ahead[peer] = first
            members = [number for number in self._peers if self.roster.peers[number].takes_part]
            if 2 * sum(self._ahead.get(number, -1) > self._round for number in members) > len(members):
                self.is_behind = True
                self._queries_changed.notify_all()
            else:
                self.count("overrun")
            self.roster.touch()

    # --- called by the reader threads: the leases ---------------------------------------------

    def restarted(self, sender: int, incarnation: str) -> None:
        """Ignore the peer until its lease gives the round from which it participates."""
        self.roster.join(sender, incarnation)

    def note_leases(self, leases: Mapping[int, Lease | None]) -> None:
        """Read from the peers' leases their first rounds, and their requests for this worker's state."""
        with self.roster.lock:
            self._unreachable.difference_update(leases)
            for number, lease in leases.items():
                # A worker that is still in the rendezvous will start together with this one.
                is_apart = lease is not None and self.roster.is_apart(lease)
                if lease is None or is_apart or not lease.is_meeting:
                    self._lease_unread.discard(number)
                if lease is None or is_apart:
                    continue
                peer = self.roster.peers[number]
                # A finished worker's states may still be needed.
                if lease.is_training or lease.is_leaving:
                    if peer.incarnation != lease.incarnation or peer.is_joining:
                        self._ahead.pop(number, None)
                        self.roster.admit(number, lease.since * self._rounds_per_step, lease.incarnation, clock=-1)
                elif lease.is_joining:
                    self.roster.join(number, lease.incarnation)
                    if lease.helper == self._worker:
                        self._requests[number] = lease.incarnation
            self._queries_changed.notify_all()
            self.roster.touch()

    def note_unreachable(self, peers: Collection[int]) -> None:
        """Record that these peers' Redis is not responding."""
        with self.roster.lock:
            self._unreachable.update(peers)
            self._lease_unread.difference_update(peers)
            self.roster.touch()

    def wake(self) -> None:
        with self.roster.lock:
            self._queries_changed.notify_all()

    # --- called by the main thread ------------------------------------------------------------

    def seek(self, round: int, peers: Collection[int], later: Collection[int] = ()) -> None:
        """Start reading the states of these neighbours for `round`.

        Args:
            later: the neighbours of the following round.
        """
        with self.roster.lock:
            prefetched, self._prefetched = self._prefetched if round == self._round + 1 else {}, {}
            self._round = round
            self._peers = frozenset(peers)
            self._next = self._peers.intersection(later) if self._slack == 0 else frozenset()
            self._unread = set(peers)
            for peer, (incarnation, messages) in prefetched.items():
                if peer in self._unread and self.roster.peers[peer].incarnation == incarnation:
                    self._keep_state(peer, round, messages)
            self._lease_unread = {
                peer for peer in self._peers - self._unreachable if not self.roster.peers[peer].incarnation
            }
            self._queries_changed.notify_all()

    def missing(self) -> list[int]:
        """Return the neighbours that block this round: they have not posted a usable state, but still can."""
        if self._slack is None:
            return []
        blocking = {
            number
            for number in self._peers
            if self._may_post(number, self._round) and not self._is_usable(self.roster.peers[number], self._round)
        }
        if not self._unread.issuperset(blocking):
            # A state that was read earlier is now too old.
            self._unread.update(blocking)
            self._queries_changed.notify_all()
        return sorted(blocking | self._lease_unread)

    def take_states(self) -> dict[int, NeighbourState]:
        """Return the usable states of this round, in worker order. Clears `is_behind` if no neighbour is ahead."""
        with self.roster.lock:
            peers = self.roster.peers
            usable = {
                number: self._states[number]
                for number in sorted(self._peers)
                if number in self._states and self._is_usable(peers[number], self._round)
            }
            for number, state in usable.items():
                # No later round can use it.
                if self._slack == 0 and state.round == self._round and state.is_large:
                    del self._states[number]
            if self.is_behind and all(peers[number].clock <= self._round for number in self._peers):
                self.is_behind = False
            return usable

    def replaced(self) -> list[np.ndarray]:
        """Return the vectors of the states that were superseded since the last call, so that they can be reused."""
        with self.roster.lock:
            replaced, self._superseded = self._superseded, []
            return [vector for state in replaced for vector in state.vectors.values()]

    def requests(self) -> dict[int, str]:
        """Return the peers that have requested this worker's state since the last call, with their incarnations."""
        with self.roster.lock:
            new = {
                peer: incarnation
                for peer, incarnation in self._requests.items()
                if self._granted.get(peer) != incarnation
            }
            self._granted |= new
            return new
