"""Passes the peers' complete messages from the reader threads to the main thread.

One lock covers a message and its effect on the roster, so if a peer's clock has advanced, its message is available.

| kind    | carries | meaning |
| ------- | ------- | ------- |
| hello   | map     | the sender starts after this round, asks to join, or is replaying |
| goodbye | map     | this was the sender's last round |
| clock   | map     | in a stream: the sender has reached this round, perhaps only following it while it downloads |

A subclass overrides `accept` to handle its own message kinds. All other messages are kept until they are taken.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable

from peers.errors import MessageError
from peers.membership.roster import Roster
from peers.membership.state import TAKING_PART, State
from peers.types import PeerMessage

SESSION_MAPS = frozenset({"hello", "goodbye"})


class Mailbox:
    """The messages that one worker has received.

    Args:
        roster: updated from the messages.
        refused: called with the sender and incarnation of each invalid entry that is the sender's fault.
        most: how many of the latest messages are kept per kind and sender; None for all.

    Attributes:
        hears: whether a sender's contributions reach this worker at present. If not, its lease shows that it is back.
    """

    def __init__(self, roster: Roster, refused: Callable[[int, str], None], most: int | None = None):
        self.roster = roster
        self.refused = refused
        self.hears: Callable[[int], bool] = lambda sender: True
        self._max_messages = most
        # By kind and sender.
        self._messages: defaultdict[str, dict[int, deque[PeerMessage]]] = defaultdict(dict)
        self._counts: Counter[str] = Counter()
        # By peer: the latest incarnation that has requested this worker's state, and the vectors that it does not need.
        self._unwanted: dict[int, tuple[str, frozenset[str]]] = {}

    # --- called by the reader threads ---------------------------------------------------------

    def feed(self, received: PeerMessage) -> None:
        """Deliver a message. Never raises for anything that a peer can send."""
        with self.roster.lock:
            if self.roster.table.state(received.sender, received.incarnation) is State.LOST:
                if received.values.size:
                    self.count("late")
                return
            try:
                self.accept(received)
            except KeyError, TypeError, ValueError, OverflowError:
                self.count("malformed")
                self.refused(received.sender, received.incarnation)
            self.roster.touch()

    def accept(self, received: PeerMessage) -> None:
        """Handle a message, with the lock held. For invalid content, raise one of the errors that `feed` catches."""
        sender, incarnation, fields = received.sender, received.incarnation, received.fields
        if received.kind == "goodbye":
            self.roster.leave(sender, received.round, incarnation)
        elif received.kind == "clock":
            self.roster.note_clock(sender, received.round, bool(fields["is_following"]))
        elif received.kind != "hello":
            self.keep(received)
        elif fields["is_joining"]:
            self.roster.join(sender, incarnation)
        elif fields["is_replaying"]:
            self.roster.replay(sender, incarnation)
        else:
            self.roster.admit(sender, received.round, incarnation)

    def note_unwanted(self, want: PeerMessage) -> None:
        """Record the vectors that a request for this worker's state declines."""
        self._unwanted[want.sender] = want.incarnation, frozenset(want.fields.get("unwanted", ()))

    def is_from_member(self, received: PeerMessage) -> bool:
        return self.roster.table.state(received.sender, received.incarnation) in TAKING_PART

    def keep(self, received: PeerMessage) -> None:
        """Keep a message until it is taken."""
        self._messages[received.kind].setdefault(received.sender, deque(maxlen=self._max_messages)).append(received)

    def refuse(self, sender: int, incarnation: str, error: MessageError) -> None:
        """Record an invalid entry."""
        self.count(error.reason)
        if error.is_offence:
            self.refused(sender, incarnation)

    def restarted(self, sender: int, incarnation: str) -> None:
        """Called when a known peer has a lease with a new incarnation. Its hello will say how it continues."""

    def count(self, reason: str, increment: int = 1) -> None:
        """Count messages that are not used, by reason."""
        with self.roster.lock:
            self._counts[reason] += increment

    # --- called by the main thread ------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        """Return the cumulative number of unused messages, by reason."""
        with self.roster.lock:
            return dict(self._counts)

    def unwanted(self, peer: int, incarnation: str) -> frozenset[str]:
        """Return the names of the vectors that a joiner does not need."""
        with self.roster.lock:
            asking, names = self._unwanted.get(peer, ("", frozenset()))
        return names if asking == incarnation else frozenset()

    def take(self, kind: str, through: int) -> list[PeerMessage]:
        """Remove and return the messages of a kind up to round `through`, in worker and round order."""
        taken: list[PeerMessage] = []
        with self.roster.lock:
            for messages in self._messages[kind].values():
                due = [message for message in messages if message.round <= through]
                taken += due
                for message in due:
                    messages.remove(message)
        return sorted(taken, key=lambda message: (message.sender, message.round))

    def get(self, kind: str, sender: int, round: int | None = None) -> PeerMessage | None:
        """Return a sender's latest message of a kind, optionally restricted to one round; None if there is none."""
        with self.roster.lock:
            for message in reversed(self._messages[kind].get(sender, ())):
                if round is None or message.round == round:
                    return message
            return None

    def messages_by_sender(self, kind: str) -> dict[int, list[PeerMessage]]:
        """Return all kept messages of a kind, by sender, oldest first."""
        with self.roster.lock:
            return {sender: list(messages) for sender, messages in self._messages[kind].items() if messages}
