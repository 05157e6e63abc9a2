"""Reads the boards and leases of the neighbours on one server."""

import math
import time
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from peers.bus.busy import busy_since
from peers.errors import MessageError
from peers.membership.lease import LeaseKeeper
from peers.neighbours.reachability import Reachability
from peers.neighbours.states import NeighbourMailbox
from peers.session.reader import MAX_DRAIN_READS, ServerReader
from peers.types import Lease, PostedRound, RoundQuery
from peers.vectors.pool import POOL
from peers.wire.header import decode_header, is_chunk

# The connections to a server that has no current neighbour are closed after this time.
IDLE_TIMEOUT_S = 30.0
# The read timeout when other boards or leases may need attention in the meantime.
SHORT_READ_TIMEOUT_S = 0.02
# The read timeout otherwise.
LONG_READ_TIMEOUT_S = 1.0


class NeighbourReader(ServerReader):
    """A `peers.session.reader.ServerReader` that reads boards instead of outboxes.

    Args:
        states: the mailbox, which receives the states and says which rounds to read.
        lease: this worker's lease, which relays the heartbeats from the neighbours' leases.
        reachability: detects unreachable workers.
        acquaintances: the peers whose leases are always polled. Other peers' leases are polled only in rounds in which
            they are neighbours.
        arguments: as in `ServerReader`.
    """

    def __init__(
        self,
        states: NeighbourMailbox,
        lease: LeaseKeeper,
        reachability: Reachability,
        acquaintances: Collection[int],
        *arguments: Any,
    ):
        super().__init__(*arguments)
        self._states = states
        self._lease = lease
        self._reachability = reachability
        self._server_peers = self._bus.servers[self._server]
        self._acquaintances = [peer for peer in self._server_peers if peer in acquaintances]
        self._idle_since: float | None = None
        # By neighbour: the round that was reread because it was corrupted in transit.
        self._reread_rounds: dict[int, int] = {}

    @property
    def is_vacant(self) -> bool:
        """A round waits for each neighbour until its reader has found no lease."""
        return False

    def stop(self) -> None:
        super().stop()
        self._states.wake()

    def _read_leases(self) -> Mapping[int, Lease | None]:
        peers = sorted({*self._acquaintances, *self._states.followed(self._server_peers)})
        if peers:
            self._idle_since = None
            return self._bus.get_leases(self._server, peers)
        now_s = time.monotonic()
        if self._idle_since is None:
            self._idle_since = now_s
        elif self._idle_since < now_s - IDLE_TIMEOUT_S:
            self._bus.disconnect(self._server)
            self._idle_since = math.inf
        return {}

    def _follow(self, peer: int, incarnation: str) -> None:
        """Do nothing: a board has no cursor, and the peer's lease gives its first round."""

    def _watch(self, leases: Mapping[int, Lease | None], known: Mapping[int, str]) -> None:
        super()._watch(leases, known)
        self._states.note_leases(leases)
        self._lease.merge_heartbeats(lease for lease in leases.values() if lease is not None)
        self._update_reachability()

    def _drop_unreachable(self) -> None:
        super()._drop_unreachable()
        self._states.note_unreachable(self._server_peers)
        self._update_reachability()

    def _update_reachability(self) -> None:
        line = self._reachability.note(self._lease.heard, time.monotonic())
        if line is not None:
            self._log(line)

    def _drain(self) -> None:
        """Read the last states of a departed peer. The other peers on the server may never stop posting."""
        for _ in range(MAX_DRAIN_READS):
            if not self._read_boards(SHORT_READ_TIMEOUT_S):
                break

    def _read(self, timeout_s: float) -> bool:
        if self._states.has_unread_leases(self._server_peers):
            known = self._roster.incarnations()
            self._watch(self._read_leases(), known)
            if self._states.has_unread_leases(self._server_peers):
                timeout_s = min(timeout_s, SHORT_READ_TIMEOUT_S)
        return self._read_boards(timeout_s)

    def _read_boards(self, timeout_s: float) -> bool:
        queries = self._states.sought(self._server_peers, timeout_s)
        if not queries:
            return False
        is_short = len(self._server_peers) > 1 and any(one.high != one.low for one in queries.values())
        rounds = self._bus.poll_rounds(
            queries, min(timeout_s, SHORT_READ_TIMEOUT_S if is_short else LONG_READ_TIMEOUT_S)
        )
        self._roster.sent_at.update(dict.fromkeys(rounds, busy_since() - self._round_trip_s))
        large = []
        for peer, posted in rounds.items():
            if posted.entries is None:
                self._states.note_ahead(peer, posted.round)
            elif POOL.size > 1 and any(map(is_chunk, posted.entries)):
                large.append(peer)
            else:
                self._decode_round(peer, posted)
        POOL.map(lambda peer: self._decode_round(peer, rounds[peer]), large)
        for peer in rounds:
            self._roster.sent_at.pop(peer, None)
        return bool(rounds)

    def _decode_round(self, peer: int, posted: PostedRound) -> None:
        try:
            messages = [received for entry in posted.entries or () if (received := self._decoder.feed(entry))]
        except MessageError as error:
            if error.is_damage and self._reread_rounds.get(peer) != posted.round:
                # An entry was corrupted in transit, so read the round once more.
                self._states.count("damaged")
                self._reread_rounds[peer] = posted.round
                return
            self._states.refuse(peer, self._roster.peers[peer].incarnation, error)
            self._states.put(peer, posted.round, None)
            return
        self._states.put(peer, posted.round, messages)

    def _drop(self, peer: int, reason: str, incarnation: str | None = None) -> None:
        """Drop a peer whose lease is gone, after checking its board for a goodbye if the server responds."""
        record = self._roster.peers[peer]
        if not self._outage.is_on and record.takes_part:
            posted = self._bus.poll_rounds(
                {peer: RoundQuery(record.incarnation, record.clock + 1, None, self._states.board)}, 0.0
            )
            if peer in posted and _is_goodbye(posted[peer]):
                self._decode_round(peer, posted[peer])
        super()._drop(peer, reason, incarnation)


def _is_goodbye(posted: PostedRound) -> bool:
    try:
        return decode_header((posted.entries or [])[0].header).k == "goodbye"
    except IndexError, ValueError, msgspec.MsgspecError:
        return False
