"""The mailbox of an all-reduce: the members, their latest votes, and the requests of joiners.

The roster says who is alive. Who is a member follows from decisions alone, so it is the same at all members.
"""

import threading
from collections.abc import Callable, Collection

import msgspec

from peers.all_reduce.agreement import Operation, Vote
from peers.all_reduce.layout import LANES
from peers.errors import LeaseExpiredError
from peers.membership.roster import Roster
from peers.membership.sides import is_smaller
from peers.membership.state import Event
from peers.session.mailbox import Mailbox
from peers.types import PeerMessage
from peers.wording import names

# A `state` message is read in its own round, and a peer is at most one evaluation ahead.
KEPT_MESSAGES = 4
# A member is at most `LANES` operations ahead of this worker, or behind it.
KEPT_OPERATIONS = 2 * LANES + 1


class Ballots(Mailbox):
    """See `peers.session.mailbox.Mailbox`. Hold the roster's lock for all methods and attributes.

    Attributes:
        members: the incarnation of each peer in the latest decision, or admitted since.
        requests: the incarnation of each peer that waits for this worker's state.
        changed: notified with each message.
    """

    def __init__(self, worker: int, roster: Roster, refused: Callable[[int, str], None]):
        super().__init__(roster, refused, KEPT_MESSAGES)
        self._worker = worker
        self.members: dict[int, str] = {}
        self.requests: dict[int, str] = {}
        self.changed = threading.Condition(roster.lock)
        # By peer: the incarnation that has voted last, and its latest vote in each of its latest operations.
        self._votes: dict[int, tuple[str, dict[Operation, Vote]]] = {}
        # By member: the last operation before its admission.
        self._since: dict[int, Operation] = {}

    def accept(self, received: PeerMessage) -> None:
        sender = received.sender
        match received.kind:
            case "vote":
                vote = self._parse(received)
                self._keep_vote(sender, received.incarnation, vote)
                has_followed = not vote.weight and received.round <= self.roster.peers[sender].since
                if vote.has_result and self._worker in vote.ballot.view and not has_followed:
                    self.roster.note(sender, received.round)
            case "want":
                self.note_unwanted(received)
                self.requests[sender] = received.incarnation
            case "stop":
                self.roster.stop(received.round)
            case "hello" if received.fields["is_joining"] and self.members.get(sender) == received.incarnation:
                # It was admitted before its hello was read.
                pass
            case _:
                super().accept(received)
        self.changed.notify_all()

    def _parse(self, received: PeerMessage) -> Vote:
        try:
            vote = msgspec.convert(received.fields, Vote)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None
        named = {*vote.ballot.view, *(worker for worker, _ in vote.joiners)}
        if received.sender not in vote.ballot.view or not named <= {self._worker, *self.roster.peers}:
            raise ValueError("a vote must name its sender, and only workers of this run")
        return vote

    def _keep_vote(self, sender: int, incarnation: str, vote: Vote) -> None:
        if sender not in self._votes or self._votes[sender][0] != incarnation:
            self._votes[sender] = incarnation, {}
        kept = self._votes[sender][1]
        kept[vote.operation] = vote
        if len(kept) > KEPT_OPERATIONS:
            del kept[min(kept)]

    def restarted(self, sender: int, incarnation: str) -> None:
        with self.roster.lock:
            self.roster.drop(sender, "", self.roster.peers[sender].followed, Event.IS_GIVEN_UP)
            self.changed.notify_all()

    def admit(self, peer: int, incarnation: str, round: int, since: Operation | None = None) -> None:
        """Make a peer a member of the operations after a round. For a joiner, `since` is the last one before these."""
        self.members[peer] = incarnation
        self._since[peer] = since or Operation(0)
        if self.requests.get(peer) == incarnation:
            del self.requests[peer]
        self.roster.admit(peer, round, incarnation, is_late=since is not None)

    def keep_only(self, staying: Collection[int], round: int) -> None:
        """Record a decision, after which only these peers are members. Another side's joiner has only said hello."""
        apart = {peer: self.members.pop(peer) for peer in self.members.keys() - set(staying)}
        apart |= {
            peer: self.roster.peers[peer].incarnation for peer in self.roster.members(round) if peer not in staying
        }
        if self.roster.arbiter is not None:
            for peer, incarnation in apart.items():
                self.roster.arbiter.exclude(peer, incarnation)

    def admitted_after(self, operation: Operation) -> set[int]:
        """The members that take part only in later operations."""
        return {peer for peer in self.members if self._since[peer] >= operation}

    def live_members(self) -> list[int]:
        return [peer for peer, incarnation in self.members.items() if self.roster.is_alive(peer, incarnation)]

    def joiners(self) -> dict[int, str]:
        """The live peers that wait for this worker's state."""
        return {peer: one for peer, one in sorted(self.requests.items()) if self.roster.is_alive(peer, one)}

    def votes(self, operation: Operation) -> dict[int, Vote]:
        """Of each member that has voted: its latest vote in an operation, or its newest if it is elsewhere."""
        return {peer: _vote_in(operation, kept) for peer, kept in self._members_votes().items()}

    def late(self, operation: Operation) -> list[int]:
        """The live members that have not reached an operation."""
        votes = self.votes(operation)
        members = [peer for peer in self.live_members() if self._since[peer] < operation]
        return [peer for peer in members if peer not in votes or votes[peer].operation < operation]

    def shares(self) -> dict[int, float]:
        """The share of each member that has voted."""
        return {peer: kept[max(kept)].share for peer, kept in self._members_votes().items()}

    def _members_votes(self) -> dict[int, dict[Operation, Vote]]:
        return {peer: kept for peer, (one, kept) in self._votes.items() if self.members.get(peer) == one}

    def undecided(self, operation: Operation) -> list[int]:
        """The live members that have voted in an operation, and have not decided it."""
        with self.roster.lock:
            votes = self.votes(operation)
            voters = [peer for peer in self.live_members() if peer in votes and votes[peer].operation == operation]
            return [peer for peer in voters if not votes[peer].has_decided(operation)]

    def check_rank(self, view: Collection[int], since: Operation) -> None:
        """Raise LeaseExpiredError if a larger group has continued without this worker, a member after `since`."""
        for peer, (incarnation, kept) in self._votes.items():
            vote = kept[max(kept)]
            other = vote.ballot.view
            is_apart = self._worker not in other and peer not in view and vote.operation > since
            if is_apart and self.roster.is_alive(peer, incarnation) and is_smaller(view, other):
                raise LeaseExpiredError(f"workers {names(other)} have continued without this one")


def _vote_in(operation: Operation, kept: dict[Operation, Vote]) -> Vote:
    """A later vote carries the decision too, in case the sender's node has lost the vote that announced it."""
    newest = kept[max(kept)]
    is_past = newest.decided is not None and newest.decided.operation >= operation
    vote = kept.get(operation, newest)
    return newest if is_past and not vote.has_decided(operation) else vote
