"""Who takes part: the tables that map a state and an event to the next state. No I/O, and no lock.

`PEER` is for each incarnation of a peer, as this worker knows it:

    unknown -> asking -> admitted -> member -> left
                 |  ^        |       |    ^
                 v  |        v       v    |
              interrupted   unreachable <-> reconnected          any of these but left -> lost

`OWN` is for this worker, whose state is the phase that its lease shows:

    waiting <-> ready -> joining -> training -> leaving          any of these -> hung

An event that a table lacks is outdated, and is ignored. Every event of a peer names its incarnation, so an old
observation cannot remove a new worker. A lost incarnation never returns: its worker joins again as a new one.
`peers.membership.sides` decides when an unreachable peer is given up.
"""

import enum
import math
from collections.abc import Iterable
from dataclasses import dataclass

from peers.types import Lease


class State(enum.Enum):
    UNKNOWN = "nothing has been heard of it"
    ASKING = "it is fetching a member's state, and is not waited for"
    ADMITTED = "it is waited for, and has not contributed yet"
    MEMBER = "it is waited for"
    INTERRUPTED = "it became unreachable while it was asking"
    UNREACHABLE = "its lease has expired, or its node does not answer"
    RECONNECTED = "it is waited for again, and has not contributed since"
    LOST = "the run has continued without it"
    LEFT = "it has said goodbye"


class Event(enum.Enum):
    STARTS = "it begins together with this worker, or takes its predecessor's place"
    ASKS = "it asks to join"
    ENTERS = "it says that it has joined"
    IS_ADMITTED = "a member says so, which may be read after its goodbye"
    CONTRIBUTES = "a contribution of it has arrived"
    VANISHES = "its lease is gone, or its node is silent"
    REAPPEARS = "it has a lease again"
    IS_GIVEN_UP = "a round has passed without it, or it trains without this worker"
    LEAVES = "it says goodbye"


_ENDS = {Event.IS_GIVEN_UP: State.LOST, Event.LEAVES: State.LEFT}
_ARRIVALS = {Event.STARTS: State.MEMBER, Event.ASKS: State.ASKING, Event.ENTERS: State.ADMITTED}
_ABSENT = _ENDS | _ARRIVALS | {Event.IS_ADMITTED: State.ADMITTED}
_AWAITED = _ENDS | {Event.ASKS: State.ASKING, Event.VANISHES: State.UNREACHABLE}
_ADMISSIONS = dict.fromkeys([Event.STARTS, Event.ENTERS, Event.IS_ADMITTED], State.ADMITTED)

PEER: dict[State, dict[Event, State]] = {
    State.UNKNOWN: _ABSENT,
    State.ASKING: _ENDS | _ADMISSIONS | {Event.VANISHES: State.INTERRUPTED},
    State.ADMITTED: _AWAITED | {Event.CONTRIBUTES: State.MEMBER},
    State.MEMBER: _AWAITED,
    State.INTERRUPTED: _ABSENT | {Event.REAPPEARS: State.ASKING},
    State.UNREACHABLE: _ABSENT | {Event.REAPPEARS: State.RECONNECTED},
    State.RECONNECTED: _AWAITED | {Event.CONTRIBUTES: State.MEMBER},
    State.LEFT: _ARRIVALS,
    State.LOST: {},
}
TAKING_PART = State.MEMBER, State.ADMITTED, State.RECONNECTED
RETURNING = State.ASKING, State.ADMITTED, State.RECONNECTED
SILENT = State.UNREACHABLE, State.INTERRUPTED


class OwnEvent(enum.Enum):
    MISSES_PEERS = enum.auto()
    SEES_ALL = enum.auto()
    ASKS = enum.auto()
    TRAINS = enum.auto()
    LEAVES = enum.auto()
    HANGS = enum.auto()


_RUNNING = {OwnEvent.TRAINS: "training", OwnEvent.LEAVES: "leaving", OwnEvent.HANGS: "hung"}
_MEETING = _RUNNING | {OwnEvent.MISSES_PEERS: "waiting", OwnEvent.SEES_ALL: "ready", OwnEvent.ASKS: "joining"}

OWN: dict[str, dict[OwnEvent, str]] = {
    "waiting": _MEETING,
    "ready": _MEETING,
    "joining": _RUNNING,
    "training": _RUNNING,
    "leaving": {OwnEvent.HANGS: "hung"},
    "hung": {},
}


def next_phase(phase: str, event: OwnEvent) -> str:
    return OWN[phase].get(event, phase)


class Poll(enum.Enum):
    """What a poll of a peer's lease means. A value in `DEPARTURES` is the reason in the log."""

    NOTHING = enum.auto()
    FIRST = enum.auto()
    REPLACED = enum.auto()
    RENEWED = enum.auto()
    EXPIRED = "its lease has expired"
    HUNG = "its training hangs"
    APART = "it is starting again"


DEPARTURES = Poll.EXPIRED, Poll.HUNG, Poll.APART


@dataclass(slots=True)
class Peer:
    """One incarnation of a peer, as this worker knows it.

    Attributes:
        since: it participates in the rounds after this one.
        clock: the latest round received from it.
        last: its last round, once it has said goodbye.
        clock_at_s: when the round `clock` arrived; infinite if that is unknown.
        is_missed: whether its worker has disappeared, and has not contributed since.
        goodbye_due_s: if an all-reduce was decided without it, until when its goodbye may still be on its way.
        followed: the incarnation whose messages are read. Its lease may be seen before its first message.
    """

    incarnation: str = ""
    state: State = State.UNKNOWN
    since: int = 0
    clock: int = 0
    last: int | None = None
    clock_at_s: float = math.inf
    is_missed: bool = False
    goodbye_due_s: float | None = None
    followed: str = ""

    @property
    def is_here(self) -> bool:
        return self.state in TAKING_PART or self.state is State.ASKING

    @property
    def takes_part(self) -> bool:
        return self.state in TAKING_PART

    @property
    def is_joining(self) -> bool:
        return self.state in (State.ASKING, State.INTERRUPTED)

    @property
    def is_lost(self) -> bool:
        """Whether it has disappeared without a goodbye."""
        return self.state in SILENT or self.state is State.LOST

    def interpret(self, lease: Lease | None, is_apart: bool) -> Poll:
        """`is_apart`: whether the lease's incarnation neither belongs to this side nor is joining it."""
        if lease is None:
            departure = Poll.EXPIRED
        elif lease.is_hung:
            departure = Poll.HUNG
        elif is_apart:
            departure = Poll.NOTHING if lease.side and lease.side.may_replay else Poll.APART
        elif lease.incarnation == self.followed:
            return Poll.RENEWED
        else:
            return Poll.REPLACED if self.followed else Poll.FIRST
        return departure if self.is_here else Poll.NOTHING


class Membership:
    """The records of all peers.

    Attributes:
        peers: by worker, the record of its latest incarnation that has taken part or asked to.
        lost: all workers and incarnations that are lost.
        moves: how many changes there have been that a lease shows.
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

    def apply(self, number: int, incarnation: str, event: Event) -> bool:
        """Record an event of an incarnation, and return whether the peer's record has changed. Raises KeyError."""
        peer = self.peers[number]
        is_new = peer.incarnation != incarnation
        if (state := PEER[self.state(number, incarnation)].get(event)) is None:
            return False
        if state is State.LOST:
            self.lost.add((number, incarnation))
            if is_new:
                return False

        was_missed = peer.is_missed or (is_new and peer.takes_part)
        peer.incarnation, peer.state, peer.last = incarnation, state, None
        peer.is_missed = peer.is_lost or (was_missed and state in RETURNING)
        if is_new:
            peer.goodbye_due_s = None
        if event is not Event.CONTRIBUTES:
            self.moves += 1
        return True

    def admit(self, number: int, incarnation: str, is_late: bool) -> bool:
        """Like `apply`, for the event that makes a peer awaited. `is_late`: whether a member has reported it."""
        peer = self.peers[number]
        if peer.state is State.MEMBER or not (is_late or peer.incarnation):
            return self.apply(number, incarnation, Event.STARTS)
        return self.apply(number, incarnation, Event.IS_ADMITTED if is_late else Event.ENTERS)

    def expect_goodbye(self, number: int, incarnation: str, until_s: float) -> None:
        peer = self.peers[number]
        if peer.incarnation == incarnation and peer.goodbye_due_s is None:
            peer.goodbye_due_s = until_s

    def having(self, *states: State) -> dict[int, str]:
        """The workers whose latest incarnation is in one of these states."""
        return {number: peer.incarnation for number, peer in self.peers.items() if peer.state in states}
