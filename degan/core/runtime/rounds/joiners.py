"""Gives the leader's carried state (`degan.core.runtime.carry`) to the workers that have joined.

When a leader first asks an incarnation that it has not begun with, it posts its state ahead of the announcement. A
joiner reads it before its first answer. There is no request, so nobody waits for a leader that waits for it.
"""

from collections.abc import Collection, Mapping
from functools import partial

from degan.core.runtime.carry import Carry
from degan.core.runtime.rounds.link import Link
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.states import state_layout
from peers.errors import BusError, MessageError
from peers.types import PeerMessage


class Joiners:
    """Both sides of that transfer; main thread only."""

    def __init__(self, link: Link, bus: Bus, carry: Carry):
        self._link, self._bus, self._carry = link, bus, carry
        self._layout = state_layout(link.layout.fingerprint, carry.sizes)
        self._board = Board(bus, _board_name(bus.incarnation), self._layout, kept=1)
        # The incarnations that need no state from this worker.
        self._served: set[tuple[int, str]] = set()
        # Whether this worker has joined, and not trained since.
        self._is_wanted = False

    def note_begun_with(self, incarnations: Mapping[int, str]) -> None:
        self._served.update(incarnations.items())

    def note_joined(self) -> None:
        self._is_wanted = True

    def give(self, cohort: Collection[int], incarnations: Mapping[int, str]) -> None:
        """As the leader, before it announces a round."""
        if not self._carry.sizes:
            return
        if self._is_wanted:
            self._link.log("warning: this worker leads, so it takes no carried state, and continues with its own")
            self._is_wanted = False

        if new := {one for one in incarnations.items() if one[0] in cohort} - self._served:
            self._served |= new
            vectors, counters = self._carry.add_to({}, {})
            # The node has room for one state.
            self._link.rounds.session.submit(partial(self._bus.delete_board, _board_name(self._bus.incarnation)))
            self._link.rounds.session.submit(partial(self._board.post, counters, vectors))

    def take(self, announcement: PeerMessage) -> None:
        """As a member of a round's cohort, before its answer."""
        if not self._is_wanted or not self._carry.sizes:
            return
        self._is_wanted = False
        leader, incarnation = announcement.sender, announcement.incarnation
        try:
            post = Board(self._bus, _board_name(incarnation), self._layout, kept=1).fetch(leader, incarnation)
            if post is None:
                raise ValueError("it is gone")
            self._carry.load(post.vectors, post.fields)
            self._link.log(f"took the carried state of worker {leader} in round {announcement.round}")
        except (BusError, MessageError, KeyError, TypeError, ValueError, OverflowError) as error:
            self._link.log(f"warning: cannot take the carried state of worker {leader} ({error}); keeping its own")


def _board_name(leader_incarnation: str) -> str:
    """The gate records a board whose name ends with an incarnation as `joiner`."""
    return f"carried.{leader_incarnation}"
