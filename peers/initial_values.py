"""Gives the workers of `peers.averaging.Averaging` the same values at a fresh start, as DDP does.

Each worker publishes a digest of its values for the rendezvous. Workers that all follow each other take the values of
the lowest one. On a sparse graph those of worker 0 spread from neighbour to
neighbour. Values are sent only to workers that have other ones.
"""

from typing import Any

import numpy as np

from peers.board import Board, Wait, transfers
from peers.bus.interface import Bus
from peers.bus.states import POLL_S, state_layout
from peers.codecs.base import Codec
from peers.errors import LeaseExpiredError, SetupError, StalledError
from peers.membership.digests import digest_of
from peers.membership.lease import live_leases
from peers.membership.start import Start
from peers.wording import names

DIGEST, CONSTANTS, VALUES = "initial", "constants", "values"
VALUES_BOARD, FINGERPRINT = "initial.values", b"initials"


class InitialValues:
    """One worker's side.

    Args:
        values: float32 (size,).
        codec: an exact one.
        constants: a digest of each tensor that is never sent, but must be equal, by name.

    Attributes:
        peer_info: what this worker publishes for the rendezvous.
    """

    def __init__(self, values: np.ndarray, codec: Codec, constants: dict[str, str]):
        self._digest = digest_of([values]).hex()
        self._layout = state_layout(FINGERPRINT, {VALUES: values.size}, codec)
        self._readers: set[int] = set()
        self.peer_info: dict[str, Any] = {DIGEST: self._digest, CONSTANTS: constants}

    def agree(self, bus: Bus, start: Start, own: np.ndarray, follows_all: bool, timeout_s: float) -> np.ndarray | None:
        """After the rendezvous of a fresh start: return the common values, or None if they are this worker's own.

        Raises:
            SetupError: a tensor that is never sent differs.
            LeaseExpiredError, StalledError: a peer has died or stalled before it has sent them.
        """
        # A peer that has trained already, or has `init_sync` off, publishes no digest.
        infos = {peer: info for peer in start.incarnations if DIGEST in (info := start.peer_infos.get(peer, {}))}
        self._check_constants(infos)
        peers = {peer: start.incarnations[peer] for peer in infos}
        digests = Board(bus, DIGEST, state_layout(FINGERPRINT, {}))
        board = Board(bus, VALUES_BOARD, self._layout)

        if follows_all:
            everyone = infos | {bus.worker: self.peer_info}
            source = min(everyone)
            is_source, digest = source == bus.worker, everyone[source][DIGEST]
        else:
            is_source = bus.worker == 0 or peers != start.incarnations
            source, digest = bus.worker, self._digest
            if not is_source:
                source, fields, _ = _await_post(bus, digests, peers, timeout_s)
                digest = fields[DIGEST]

        taken = None
        if digest != self._digest:
            taken = _await_post(bus, board, {source: peers[source]}, timeout_s)[2][VALUES]
        if is_source or not follows_all:
            self._readers = {peer for peer, info in infos.items() if info[DIGEST] != digest}
        if self._readers:
            with bus.count_readers(len(self._readers)):
                board.post({}, {VALUES: own if taken is None else taken})
        if not follows_all:
            digests.post({DIGEST: digest})
        return taken

    def note_contributors(self, bus: Bus, peers: tuple[int, ...]) -> None:
        """Free this worker's Redis of the values, once each of their readers has contributed to a round."""
        if self._readers:
            self._readers.difference_update(peers)
            if not self._readers:
                bus.delete_board(VALUES_BOARD)

    def _check_constants(self, infos: dict[int, dict[str, Any]]) -> None:
        for peer, info in infos.items():
            for name, digest in self.peer_info[CONSTANTS].items():
                if info[CONSTANTS].get(name, digest) != digest:
                    raise SetupError(
                        f"`module`: the integer tensor {name} differs from worker {peer}'s, and is never sent; build "
                        "it from one seed, or register it with persistent=False if each worker needs its own"
                    )


def _await_post(
    bus: Bus, board: Board, peers: dict[int, str], timeout_s: float
) -> tuple[int, dict[str, Any], dict[str, np.ndarray]]:
    """The first of these incarnations that has posted, with the fields and the vectors of its post."""
    for _ in Wait(timeout_s, POLL_S, progress=lambda: transfers(bus)):
        live = {peer: lease.incarnation for peer, lease in live_leases(bus, peers).items()}
        for peer, incarnation in peers.items():
            if post := board.read(peer, incarnation):
                return peer, post.fields, post.vectors
        if live != peers:
            raise LeaseExpiredError(f"worker {names(sorted(peers))} has left before it has sent the initial values")
    raise StalledError(f"worker {names(sorted(peers))} has not sent the initial values; see its log")
