"""Logs other workers' problems: being refused from the run, and clock skew.

A refused worker never publishes an entry, and a duplicate worker has no lease. It therefore leaves one line on its
node, which the others read along with the leases.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any

from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.diagnosis import printable
from peers.types import Lease

# Longer than the longest interval between two polls of the leases.
NOTICE_TTL_S = 15
MAX_CHARACTERS = 500
# Far more than the time between two renewals of a lease.
MAX_CLOCK_SKEW_S = 600


class Notices:
    """Logs each problem once.

    Args:
        authenticator: decrypts the notices.
        now: returns the Unix time.
    """

    def __init__(self, authenticator: Authenticator, log: Callable[[str], None], now: Callable[[], float] = time.time):
        self._authenticator = authenticator
        self._log = log
        self._now = now
        self._logged: dict[int, Any] = {}
        # The notices by peer. Replaced and never modified, because other threads read it.
        self.present: Mapping[int, str] = {}
        self._beats: dict[int, int] = {}
        self._skewed_peers: set[int] = set()

    def note_refusal(self, peer: int, key: str, value: Any) -> None:
        """Log a peer's notice if it is new and passes authentication."""
        if value is None and self._logged.pop(peer, None) is not None:
            self.present = {other: line for other, line in self.present.items() if other != peer}
        if value is None or self._logged.get(peer) == value:
            return
        self._logged[peer] = value
        line = self._authenticator.open_value(key, value)
        if line is not None:
            text = printable(bytes(line), MAX_CHARACTERS)
            self.present = {**self.present, peer: text}
            if text:
                self._log(f"worker {peer} was refused, and reports: {text}")

    def note_clock(self, lease: Lease) -> None:
        """Log a large clock skew. Only a lease renewed since the last poll carries a current timestamp."""
        peer = lease.worker
        is_renewed = self._beats.get(peer, lease.beat) != lease.beat
        self._beats[peer] = lease.beat
        if not is_renewed or peer in self._skewed_peers or lease.is_leaving or peer >= len(lease.heard):
            return
        ahead_s = lease.heard[peer] - self._now()
        if abs(ahead_s) > MAX_CLOCK_SKEW_S:
            self._skewed_peers.add(peer)
            self._log(
                f"the clock of worker {peer} is {abs(ahead_s) / 60:.0f} minutes "
                f"{'ahead of' if ahead_s > 0 else 'behind'} this one; training continues, but correct the wrong "
                "clock, because records and certificates depend on the date"
            )
