"""The mailbox of a mode with rounds, which keeps the latest few messages of each kind and sender.

A message for a closed round is counted as late and dropped.
"""

import time
from collections.abc import Callable, Iterable

from peers.membership.roster import Roster
from peers.rounds.pace import ENDED
from peers.session.mailbox import Mailbox
from peers.types import PeerMessage

MAX_KEPT_MESSAGES = 4
# The field of a hello with which a worker reports on its download of the state of the hello's round.
READS = "reads"


class RoundMailbox(Mailbox):
    """See `peers.session.mailbox.Mailbox`.

    Args:
        now: a monotonic clock, in seconds.

    Attributes:
        arrivals: the number of messages kept so far, which lets a caller detect new ones.
        slow_reads: the round and the content of each peer's latest report (`peers.rounds.pace`).
    """

    def __init__(self, roster: Roster, refused: Callable[[int, str], None], now: Callable[[], float] = time.monotonic):
        super().__init__(roster, refused, MAX_KEPT_MESSAGES)
        self._now = now
        self.arrivals = 0
        self.slow_reads: dict[int, tuple[int, str]] = {}
        # By kind, the newest sender whose message came after its round was closed.
        self.late_senders: dict[str, int] = {}
        self._closed: dict[str, int] = {}
        # By kind, when the answers of the newest round were requested.
        self.opened_at: dict[str, float] = {}

    def restarted(self, sender: int, incarnation: str) -> None:
        """Until its hello arrives, a restarted peer can neither lead nor be in a cohort."""
        self.roster.join(sender, incarnation)
        self.slow_reads.pop(sender, None)

    def accept(self, received: PeerMessage) -> None:
        if received.kind == "hello" and received.fields.get(READS):
            report = str(received.fields[READS])
            self.slow_reads[received.sender] = received.round, report
            (self.roster.end_transfer if report == ENDED else self.roster.note_transfer)(received.sender)
        else:
            super().accept(received)

    def keep(self, received: PeerMessage) -> None:
        received.at_s = self._now()
        if received.values.size:
            self.roster.end_transfer(received.sender)
        if received.round <= self._closed.get(received.kind, -1):
            self.count("late")
            self.late_senders[received.kind] = received.sender
            return
        super().keep(received)
        self.arrivals += 1

    def since(self, at_s: float, kinds: Iterable[str]) -> list[PeerMessage]:
        """Return the kept messages of these kinds that arrived at `at_s` or later, oldest first per sender and kind."""
        candidates = [
            message for kind in kinds for messages in self.messages_by_sender(kind).values() for message in messages
        ]
        return [message for message in candidates if message.at_s >= at_s]

    def open_round(self, kind: str, round: int) -> None:
        """Start accepting the answers of this kind and round."""
        with self.roster.lock:
            self.opened_at[kind] = self._now()
            # A leader may repeat a round.
            self._closed[kind] = min(round - 1, self._closed.get(kind, -1))

    def close_round(self, kind: str, round: int) -> None:
        """From now on, count messages of this kind as late if they belong to this round or an earlier round."""
        with self.roster.lock:
            self._closed[kind] = max(round, self._closed.get(kind, -1))
            self.take(kind, round)

    def take_newest(self, kind: str, sender: int) -> PeerMessage | None:
        """Return a sender's latest message of a kind, and discard it along with the older ones."""
        with self.roster.lock:
            messages = self._messages[kind].pop(sender, None)
            return messages[-1] if messages else None
