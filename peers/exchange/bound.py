"""The staleness bound (SSP): how long a worker waits for its peers in a round.

A peer's clock is its latest completely received round. Round t may be applied once every participating peer's clock is
at least t - slack. Slack 0 is synchronous training; slack None never waits. Each worker decides from the messages that
it has received; there is no coordinator.

In a network partition each side drops the other. With `min_peers`, the smaller side pauses until the others are back.
`peers.membership.sides` decides which side yields.

Invariants: a peer's clock never decreases while it stays a member. If all workers obey the bound, none leads
another by more than slack + 1 rounds.

Source: Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server", NIPS 2013, section
3; the parameter server's global clock is replaced by local ones.
"""

from peers.membership.roster import Roster


class Bound:
    """One worker's staleness bound.

    Args:
        roster: the peers' clocks; the main thread waits on it.
        slack: how many rounds a peer may lag; None for unbounded.
    """

    def __init__(self, roster: Roster, slack: int | None):
        self._roster = roster
        self.slack = slack

    def awaited(self, round: int, slack: int | None = None) -> list[int]:
        """Return the peers that block `round`, under the configured slack or a tighter one."""
        if slack is None:
            slack = self.slack
        if slack is None:
            return []
        with self._roster.lock:
            peers = self._roster.peers.items()
            return [number for number, peer in peers if peer.takes_part and peer.clock < round - slack]

    def contributors(self, round: int) -> tuple[int, ...]:
        """Return the peers that count in the mean of `round`, including those that left or were lost after it."""
        with self._roster.lock:
            admitted = [(number, peer) for number, peer in self._roster.peers.items() if peer.since < round]
            return tuple(number for number, peer in admitted if peer.clock >= round or peer.takes_part)

    def unfinished(self, round: int) -> list[int]:
        """Return the peers that have neither said goodbye nor reached `round`.

        Without a bound, a peer may use more parts and so have a later last round. Only its goodbye shows that it is
        done.
        """
        members = self._roster.members()
        if self.slack is None:
            return list(members)
        return [peer for peer in members if self._roster.peers[peer].clock < round]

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
        return self.contributors(round)
