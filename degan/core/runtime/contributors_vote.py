"""How the workers of a study's services agree on the sites in a sum, when some seats may be absent.

Each worker posts the set of workers whose terms it would add, and then reads the votes of that set's members. It adds
the terms only if all have voted for the same set. A worker may change its vote until then.

Invariant: two workers that are in each other's sets never settle on different ones. Each posts before it reads, and
the sites share one relay, so at least one of them sees the other's last vote.
"""

from __future__ import annotations

from collections.abc import Mapping

from peers.board import Board
from peers.bus.interface import Bus
from peers.session.states import state_layout

BOARD = "sums.vote"


class ContributorsVote:
    """One worker's side of the vote. Posting raises BusError."""

    def __init__(self, bus: Bus, fingerprint: bytes):
        self._bus = bus
        self._board = Board(bus, BOARD, state_layout(fingerprint, {}), kept=1)
        self._posted: dict[str, list[int] | None] = {}

    def abstain(self) -> None:
        """Accept any set, because this worker takes its total from another."""
        self._post(None)

    def is_unanimous(self, workers: list[int], incarnations: Mapping[int, str]) -> bool:
        """Vote for these workers; returns whether each of them has voted for the same, or has abstained."""
        self._post(workers)
        peers = [worker for worker in workers if worker != self._bus.worker]
        return all(peer in incarnations and self._accepts(peer, incarnations[peer], workers) for peer in peers)

    def _post(self, workers: list[int] | None) -> None:
        if (vote := {"workers": workers}) != self._posted:
            self._board.post(vote)
            self._posted = vote

    def _accepts(self, peer: int, incarnation: str, workers: list[int]) -> bool:
        post = self._board.read(peer, incarnation)
        return post is not None and post.fields.get("workers", ()) in (workers, None)
