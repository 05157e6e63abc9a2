"""Who takes part: one record for each worker and incarnation, and every change of its state. No I/O, and no lock.

    unknown -> asking -> member -> left
                 |  ^     |  ^
                 v  |     v  |
                 unreachable -> lost

Every change names its incarnation, so an old observation cannot remove a new worker. A lost incarnation never returns:
its worker joins again as a new one. `peers.membership.sides` decides when an unreachable peer is lost.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable
from dataclasses import dataclass


class State(enum.Enum):
    UNKNOWN = "nothing has been heard of it"
    ASKING = "it is fetching a member's state, and is not waited for"
    MEMBER = "it is waited for"
    UNREACHABLE = "its lease has expired, or its node does not answer"
    LOST = "the run has continued without it"
    LEFT = "it has said goodbye"


# The states that can follow each state of one incarnation. Any other event is outdated, and is ignored.
NEXT = {
    State.UNKNOWN: {State.ASKING, State.MEMBER, State.LOST, State.LEFT},
    State.ASKING: {State.MEMBER, State.UNREACHABLE, State.LOST, State.LEFT},
    State.MEMBER: {State.ASKING, State.UNREACHABLE, State.LOST, State.LEFT},
    State.UNREACHABLE: {State.ASKING, State.MEMBER, State.LOST, State.LEFT},
    State.LEFT: {State.ASKING, State.MEMBER},
    State.LOST: set(),
}


@dataclass(slots=True)
class Peer:
    """One incarnation of a peer, as this worker knows it.

    Attributes:
        since: it participates in the rounds after this one.
        clock: the latest round received from it.
        last: its last round, once it has said goodbye.
        clock_at_s: when the round `clock` arrived; infinite if that is unknown.
        is_joining: whether it is asking, or was when it disappeared.
        followed: the incarnation whose messages are read. Its lease may be seen before its first message.
    """

    incarnation: str = ""
    state: State = State.UNKNOWN
    since: int = 0
    clock: int = 0
    last: int | None = None
    clock_at_s: float = math.inf
    is_joining: bool = False
    followed: str = ""

    @property
    def is_here(self) -> bool:
        return self.state is State.MEMBER or self.state is State.ASKING

    @property
    def takes_part(self) -> bool:
        return self.state is State.MEMBER

    @property
    def is_lost(self) -> bool:
        """Whether it has disappeared without a goodbye."""
        return self.state is State.UNREACHABLE or self.state is State.LOST


class Membership:
    """The table.

    Attributes:
        peers: by worker, the record of its latest incarnation that has taken part or asked to.
        lost: all workers and incarnations that are lost.
        moves: how many changes there have been.
    """

    def __init__(self, numbers: Iterable[int]):
        self.peers = {number: Peer() for number in sorted(numbers)}
        self.moves = 0
        self.lost: set[tuple[int, str]] = set()

    def state(self, number: int, incarnation: str) -> State:
        if (number, incarnation) in self.lost:
            return State.LOST
        peer = self.peers.get(number)
        return peer.state if peer is not None and peer.incarnation == incarnation else State.UNKNOWN

    def move(self, number: int, incarnation: str, state: State) -> bool:
        """Change the state of an incarnation, and return whether it has changed. Raises KeyError."""
        peer = self.peers[number]
        if state not in NEXT[self.state(number, incarnation)]:
            return False
        if state is State.LOST:
            self.lost.add((number, incarnation))
            if peer.incarnation != incarnation:
                return False

        self.moves += 1
        peer.incarnation, peer.state, peer.last = incarnation, state, None
        peer.is_joining = state is State.ASKING or peer.is_joining and peer.is_lost
        return True

    def having(self, *states: State) -> dict[int, str]:
        """The workers whose latest incarnation is in one of these states."""
        return {number: peer.incarnation for number, peer in self.peers.items() if peer.state in states}
