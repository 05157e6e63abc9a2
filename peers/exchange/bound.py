"""The staleness bound (SSP): how long a worker waits for its peers in a round.

A peer's clock is its latest completely received round. Round t may be applied once every participating peer's clock is
at least t - slack. Slack 0 is synchronous training; slack None never waits. Each worker decides from the messages that
it has received; there is no coordinator.

In a network partition each side drops the other. With `min_peers`, the smaller side pauses until the others are back.
`peers.session.sides` decides which side yields. Without a history, a worker yields if it finds most peers further ahead
than the bound allows.

Invariants: a peer's clock never decreases while it stays a member. If all workers obey the bound, none leads
another by more than slack + 1 rounds.

Source: Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server", NIPS 2013, section
3; the parameter server's global clock is replaced by local ones.
"""

from __future__ import annotations

from peers.errors import LeaseExpiredError
from peers.session.roster import Roster


class Bound:
    """One worker's staleness bound.

    Args:
        roster: the peers' clocks; the main thread waits on it.
        slack: how many rounds a peer may lag; None for unbounded.
        lead: how far ahead a peer can be while it still waits for this worker; None if peers never wait.
        min_peers: with fewer peers, this worker is on the minority side of a partition.

    Attributes:
        is_replaying: True after a restart, until the entries that existed at that time have been read.
    """

    def __init__(self, roster: Roster, slack: int | None, lead: int | None = None, min_peers: int = 0):
        self._roster = roster
        self.slack = slack
        self._max_lead = lead
        self._min_peers = min_peers
        self.is_replaying = False
        # Whether this incarnation has caught up far enough that the others wait for it.
        self._is_caught_up = False

    def awaited(self, round: int, slack: int | None = None) -> list[int]:
        """Return the peers that block `round`, under the configured slack or a tighter one."""
        slack = self.slack if slack is None else slack
        if slack is None:
            return []
        with self._roster.lock:
            peers = self._roster.peers.items()
            return [number for number, peer in peers if peer.takes_part and peer.clock < round - slack]

    def contributors(self, round: int) -> tuple[int, ...]:
        """Return the peers that count in the mean of `round`, including those that left or were lost after it."""
        with self._roster.lock:
            return tuple(
                number
                for number, peer in self._roster.peers.items()
                if peer.since < round and (peer.clock >= round or peer.takes_part)
            )

    def unfinished(self, round: int) -> list[int]:
        """Return the peers that have neither said goodbye nor reached `round`.

        Without a bound, a peer may use more parts and so have a later last round. Only its goodbye shows that it is
        done.
        """
        members = self._roster.members()
        return [peer for peer in members if self.slack is None or self._roster.peers[peer].clock < round]

    def wait(self, round: int, slack: int | None = None) -> tuple[int, ...]:
        """Wait until no peer blocks `round`, and return the peers that count in its mean.

        Raises:
            StalledError: a live peer made no progress for the stall timeout.
            LeaseExpiredError: the others continued without this worker.
            PeersError: the first failure of another thread.
        """
        roster = self._roster

        def describe() -> str:
            if roster.missing_peer_count(round):
                return roster.lacks(round)
            return "; ".join(
                f"worker {peer} (its clock is {roster.peers[peer].clock}, this is round {round})"
                for peer in self.awaited(round, slack)
            )

        with roster.awaiting(lambda: self.awaited(round, slack)):
            roster.until(lambda: not self.awaited(round, slack) and not roster.missing_peer_count(round), describe)
        with roster.lock:
            self._check_lead(round)
            return self.contributors(round)

    def _check_lead(self, round: int) -> None:
        """Raise LeaseExpiredError if most peers have continued without this worker, unless an arbiter decides."""
        if self._max_lead is None or self._roster.arbiter is not None:
            return
        peers = self._roster.peers.items()
        clocks = {number: peer.clock for number, peer in peers if peer.takes_part or peer.last is not None}
        ahead = [number for number, clock in clocks.items() if clock > round + self._max_lead]
        # A single peer ahead may be the isolated one.
        is_majority_ahead = len(ahead) > max(len(clocks) / 2, self._min_peers)
        if is_majority_ahead and self._is_caught_up:
            raise LeaseExpiredError(
                f"worker {ahead[0]} is at round {clocks[ahead[0]]}, this one at {round}: the others "
                "continued without it"
            )
        # During the replay after a restart, the others are legitimately ahead.
        self._is_caught_up = self._is_caught_up or not ahead and not self.is_replaying
