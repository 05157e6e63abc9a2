"""The mailbox of an exchange: each peer's parts are accepted once and in order, and every loss is counted.

A round that a peer republishes after a restart is counted as `replayed` and ignored. Rounds that were trimmed before
they were read are counted as `overrun`.
"""

from collections.abc import Callable

from peers.exchange.auto import AutoParts
from peers.membership.roster import Roster
from peers.membership.state import TAKING_PART, State
from peers.session.mailbox import Mailbox
from peers.types import PeerMessage


class Inbox(Mailbox):
    """See `peers.session.mailbox.Mailbox`.

    Args:
        proposals: receives the peers' proposals for the number of parts; None if that number is fixed.
        prepare: `peers.exchange.rule.ExchangeRule.prepare`.

    Attributes:
        resumed_after: the round from which all workers have resumed; a repetition up to it is expected, and no loss.
    """

    def __init__(
        self,
        worker: int,
        roster: Roster,
        proposals: AutoParts | None = None,
        refused: Callable[[int, str], None] = lambda sender, incarnation: None,
        prepare: Callable[[PeerMessage], None] = lambda received: None,
    ):
        super().__init__(roster, refused)
        self._worker = worker
        self._prepare = prepare
        self._proposals = proposals
        self.resumed_after = 0
        # By peer: the incarnation that has requested this worker's state.
        self._requests: dict[int, str] = {}

    def take_requests(self) -> dict[int, str]:
        """Return the peers that have requested this worker's state since the last call, with their incarnations."""
        with self.roster.lock:
            requests, self._requests = self._requests, {}
            return requests

    def restarted(self, sender: int, incarnation: str) -> None:
        """Admitting an incarnation that has given up would displace its successor."""
        with self.roster.lock:
            if self._requests.get(sender) != incarnation:
                self._requests.pop(sender, None)

    def orphans(self, reads_finished: bool) -> list[PeerMessage]:
        """If a peer asks to join: the kept parts of incarnations that it will not follow. Hold the roster's lock.

        Args:
            reads_finished: whether a joiner reads the last parts of a worker that has said goodbye.
        """
        if not self._requests:
            return []
        followed = (*TAKING_PART, State.LEFT) if reads_finished else TAKING_PART
        parts = (one for some in self.messages_by_sender("part").values() for one in some)
        return [
            one
            for one in parts
            if self._requests.get(one.sender, one.incarnation) != one.incarnation
            or self.roster.table.state(one.sender, one.incarnation) not in followed
        ]

    def discard(self, parts: list[PeerMessage]) -> None:
        """Hold the roster's lock."""
        for one in parts:
            self._messages["part"][one.sender].remove(one)
        self.count("late", len(parts))

    def feed(self, received: PeerMessage) -> None:
        if received.kind == "part":
            self._prepare(received)
        super().feed(received)

    def accept(self, received: PeerMessage) -> None:
        match received.kind:
            case "part":
                self._accept_part(received)
            case "want" if self.is_from_member(received):
                # It has asked this worker's predecessor.
                pass
            case "want":
                self.note_unwanted(received)
                self._requests[received.sender] = received.incarnation
            case "admit":
                other, incarnation = int(received.fields["worker"]), str(received.fields["incarnation"])
                if other != self._worker:
                    self.roster.admit(other, received.round, incarnation, is_late=True)
            case "stop":
                self.roster.stop(received.round)
            case "hello" if received.fields["is_joining"] and self.is_from_member(received):
                # Another worker's `admit` was read first: messages of different senders are not ordered.
                pass
            case _:
                super().accept(received)

    def _accept_part(self, message: PeerMessage) -> None:
        peer = self.roster.peers[message.sender]
        # The start of a stream, including the hello, may have been trimmed before this worker followed it.
        if not peer.incarnation:
            self.roster.admit(message.sender, message.round - 1, message.incarnation)
        if message.round <= peer.clock:
            if message.round > self.resumed_after:
                self.count("replayed")
            return
        if message.round > peer.clock + 1:
            self.count("overrun", message.round - peer.clock - 1)
        self.keep(message)
        if self._proposals is not None and "w" in message.extras:
            self._proposals.note(message.sender, message.round, message.extras["w"])
        self.roster.note(message.sender, message.round)
