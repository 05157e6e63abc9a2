"""The exceptions of this package. The type shows who must act.

PeersError
├── SetupError              the user: one clear line, exit code 2
│   ├── UnreachableError    no usable Redis responds at an address
│   ├── DuplicateError      this worker number is already running
│   ├── DisagreementError   two workers have different settings, models or versions
│   ├── GraphError          the settings or a file do not describe a connected graph
│   └── AbsentError         a peer did not start in time
├── MessageError            a peer: it sent an invalid message; counted, never fatal
├── LeaseExpiredError       this worker: its lease expired, so the others continued without it
├── OtherValuesError        this worker: it must begin again with values of the run that it joins
├── NotReportedError        nobody: a server does not provide optional information
├── BusError                a Redis that worked, and then failed for longer than a lease
│   └── NodeEndedError      a peer's Redis that has ended, and has lost its data
└── StalledError            a live peer that stopped making progress
"""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from peers.wording import fix_for


class PeersError(Exception):
    """The base class of all exceptions that this package raises deliberately.

    Attributes:
        code: a machine-readable cause: the class's own, a Redis cause from `peers.bus.redis.diagnosis` such as
            `wrong_password`, or the name of the failed doctor check. `peers.wording` looks up fixes by this code.
    """

    code = "failed"


class SetupError(PeersError):
    """The user must fix something before the workers can train together."""

    code = "setup"


class UnreachableError(SetupError):
    """No Redis that can serve this run responds.

    Args:
        address: the server's address, without its password.
        seen: the cause.
        fix: what the user must do.
        after_s: how long the connection was retried; 0 if retrying cannot help.
    """

    def __init__(self, address: str, seen: str, fix: str, after_s: float = 0.0, code: str = "unreachable"):
        problem = (
            f"no Redis answers at {address} ({seen}) after {after_s:g} s" if after_s else f"Redis at {address}: {seen}"
        )
        super().__init__(f"{problem}; {fix}")
        self.address = address
        self.seen = seen
        self.fix = fix
        self.after_s = after_s
        self.code = code


class DuplicateError(SetupError):
    """The worker number is in use.

    Args:
        host, pid: the process that holds the number; the host is formatted by `peers.membership.processes.this_host`.
    """

    code = "duplicate"

    def __init__(self, worker: int, host: str, pid: int):
        fix = fix_for(
            self.code, "give this worker another number, stop that process first, or replace it with {take_over}"
        )
        super().__init__(f"worker {worker} is already running on {host.split('/', 1)[0]} as process {pid}; {fix}")
        self.worker = worker
        self.host = host
        self.pid = pid


class DisagreementError(SetupError):
    """Two workers have different experiments. The message names the key that differs.

    Attributes:
        peer: the other worker, if agreed values differ.
        ours, theirs: the values that differ.
    """

    code = "disagreement"
    peer: int | None = None
    ours: Mapping[str, object] = MappingProxyType({})
    theirs: Mapping[str, object] = MappingProxyType({})


class GraphError(SetupError):
    """The settings or a file do not describe a graph that connects all workers."""

    code = "graph"


class AbsentError(SetupError):
    """A peer did not start in time. The message says where it was expected."""

    code = "absent"


class MessageError(PeersError):
    """An entry violates the protocol or the layout. It is rejected before any memory is allocated.

    Attributes:
        reason: one word for the counters (`dropped` in stats.jsonl).
        is_damage: whether the entry fails its checksum, and so was corrupted in transit.
        is_offence: whether it counts as a violation by its sender.
    """

    code = "invalid_message"
    is_damage = False
    is_offence = True

    def __init__(self, reason: str, detail: str):
        super().__init__(f"{reason}: {detail}")
        self.reason = reason


class LeaseExpiredError(PeersError):
    """This worker's lease expired while it or its Redis was unavailable. It must rejoin as a new incarnation."""

    code = "lease_expired"


class AwayError(LeaseExpiredError):
    """This worker has not renewed its lease in time, although its Redis answers."""


class OutrankedError(LeaseExpiredError):
    """This worker has trained up to `step` apart from others, whose model has more work."""

    def __init__(self, message: str = "", step: int = 0):
        super().__init__(message)
        self.step = step


class ResultWantedError(PeersError):
    """This worker has finished the run, and a peer that waits in the rendezvous has not."""


class OtherValuesError(PeersError):
    """The run has other values for `keys`, which this worker leaves to it. `values` lacks those that it omits."""

    def __init__(self, peer: int, keys: Sequence[str], values: Mapping[str, object]):
        listing = ", ".join(f"{key} is {values.get(key)!r}" for key in keys)
        super().__init__(f"at worker {peer}, {listing}")
        self.keys = keys
        self.values = values


class NotReportedError(PeersError):
    """A server does not provide the requested information. The message says why."""

    code = "unseen"


class BusError(PeersError):
    """A Redis failed during a run, for longer than the timeout allows."""

    def __init__(self, message: str = "", code: str | None = None):
        super().__init__(message)
        self.code = code or "bus"


class NodeEndedError(BusError):
    """A peer's Redis refuses connections, and kept its data only in memory. No incarnation on it can continue."""


class StalledError(PeersError):
    """A wait exceeded its deadline. The message names the awaited peer and the duration."""

    code = "stalled"
