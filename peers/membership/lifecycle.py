"""Which errors a worker survives by meeting the others again, as a new incarnation."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from peers.errors import BusError, LeaseExpiredError, MessageError, StalledError
from peers.membership.lease import TAKEN_OVER


def can_heal(error: BaseException) -> bool:
    """Whether a new incarnation can continue, once this worker's own Redis answers."""
    return isinstance(error, LeaseExpiredError) or isinstance(error, BusError) and error.code != TAKEN_OVER


@contextlib.contextmanager
def joining(check: Callable[[], None]) -> Iterator[None]:
    """Wrap the fetch of a peer's state. Raises LeaseExpiredError from its failure, to force a new rendezvous.

    Args:
        check: raises the failure of this worker's heartbeat, which is no failed join.
    """
    try:
        yield
    except (StalledError, BusError, MessageError) as error:
        check()
        # Some peers may wait for this incarnation; only a new incarnation lets them continue.
        raise LeaseExpiredError(str(error)) from error
