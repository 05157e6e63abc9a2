"""State transfer between workers: named vectors and a small dict, on a board with few readers.

    post_state(bus, layout, "a1b2", 7, vectors, facts)             on the sender thread
    fetch_state(bus, layout, 3, RoundQuery("c3d4", 7, 7, "a1b2"))  on any thread, once it is posted

Invariant: a state is either read completely, with the expected vectors, or rejected.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from itertools import chain
from typing import Any

import numpy as np

from peers.bus.interface import Bus
from peers.codecs.base import Codec
from peers.codecs.registry import CODECS
from peers.errors import MessageError, StalledError
from peers.types import PostedRound, RoundQuery
from peers.vectors.buffers import BufferPool
from peers.wire.assembler import Assembler
from peers.wire.encode import encode_fields, encode_state
from peers.wire.fields import MAX_FIELDS_BYTES
from peers.wire.header import MAX_HEADER_BYTES
from peers.wire.layout import WholeVectors

Vectors = dict[str, np.ndarray]

# The message kind of a state's small dict.
METADATA_KIND = "facts"
POLL_S = 0.05
# How much longer than a lease a joining worker waits for a state.
STATE_GRACE_S = 5.0


def state_layout(fingerprint: bytes, sizes: Mapping[str, int], codec: Codec = CODECS["raw"]) -> WholeVectors:
    """Return the layout of a state with vectors of these sizes."""
    return WholeVectors(fingerprint, {name: (size, codec) for name, size in sizes.items()}, frozenset({METADATA_KIND}))


def post_state(
    bus: Bus,
    layout: WholeVectors,
    board: str,
    round: int,
    vectors: Mapping[str, np.ndarray],
    facts: dict[str, Any],
    kept: int = 1,
) -> None:
    """Write a state of named float32 vectors. See `Bus.post` for the other arguments and the errors."""
    entries = chain(encode_fields(layout, METADATA_KIND, round, facts), encode_state(layout, round, vectors, {}))
    bus.post(round, entries, kept, board)


def fetch_state(bus: Bus, layout: WholeVectors, peer: int, query: RoundQuery) -> tuple[Vectors, dict[str, Any]] | None:
    """Return a state's vectors and dict, or None if it is not on the board.

    Raises:
        BusError: the server of the peer does not answer.
        MessageError: the state is corrupted, or has a different layout.
    """
    entries = sum(map(layout.entries, layout.kinds))
    max_bytes = sum(map(layout.payload_bytes, layout.kinds)) + MAX_FIELDS_BYTES + (1 + entries) * MAX_HEADER_BYTES
    posted = bus.fetch(peer, query, max_bytes)
    return None if posted is None else read_state(layout, posted, layout.kinds, BufferPool())


def read_state(
    layout: WholeVectors, posted: PostedRound, names: Collection[str], buffers: BufferPool
) -> tuple[Vectors, dict[str, Any]]:
    """Decode a posted state into named float32 vectors and their metadata.

    Raises:
        MessageError: the state is corrupted, or its vectors are not `names`.
    """
    assembler = Assembler(layout, buffers)
    vectors = Vectors()
    values = dict[str, Any]()
    for entry in posted.entries or ():
        received = assembler.feed(entry)
        if received is None or received.round != posted.round:
            continue
        values |= received.extras | received.fields
        if received.kind != METADATA_KIND:
            vectors[received.kind] = received.values
    if vectors.keys() != set(names):
        found_names = ", ".join(sorted(vectors)) or "nothing"
        raise MessageError("layout", f"expected a state with the vectors {', '.join(sorted(names))}, got {found_names}")
    return vectors, values


def await_state(
    bus: Bus,
    layout: WholeVectors,
    helper: int,
    incarnation: str,
    lease_s: float,
    check: Callable[[], None],
    step_s: float = 0.0,
) -> tuple[Vectors, dict[str, Any]]:
    """Wait for the state that a helper posts for this worker's incarnation.

    Args:
        incarnation: the helper's incarnation.
        lease_s: how long a lease lasts.
        check: called between polls; raises the failure of another thread.
        step_s: extra time for a helper that is still training, because it posts states only between steps.

    Raises:
        StalledError: no state arrived in time, or the helper has restarted.
        BusError, MessageError: as in `fetch_state`.
    """
    deadline = time.monotonic() + step_s + lease_s + STATE_GRACE_S
    server = next(number for number, peers in enumerate(bus.servers) if helper in peers)
    while True:
        check()
        state = fetch_state(bus, layout, helper, RoundQuery(incarnation, 0, None, bus.incarnation))
        if state is not None:
            return state
        if time.monotonic() >= deadline:
            raise StalledError(f"worker {helper} has not sent its state")
        lease = bus.leases(server, [helper])[helper]
        if lease is not None and lease.incarnation != incarnation:
            raise StalledError(f"worker {helper} was restarted before it sent its state")
        if lease is None or lease.phase != "training":
            deadline = min(deadline, time.monotonic() + lease_s + STATE_GRACE_S)
        time.sleep(POLL_S)


class JoinStates:
    """The states that a worker posts for joining peers, each on a board named after the joiner's incarnation.

    Args:
        bus: this worker's bus.
        submit: queues a job for the sender thread.
        lease_s: the lease duration; a state is kept for twice as long.
    """

    def __init__(self, bus: Bus, submit: Callable[[Callable[[], None]], None], lease_s: float):
        self._bus = bus
        self._submit = submit
        self._lease_s = lease_s
        # The expiry time of each board.
        self._expires_at: dict[str, float] = {}

    def put(self, layout: WholeVectors, joiner: str, vectors: Vectors, facts: dict[str, Any]) -> None:
        """Write a state for this incarnation of a joiner. Runs on the sender thread."""
        self._expires_at[joiner] = time.monotonic() + 2 * self._lease_s
        post_state(self._bus, layout, joiner, 0, vectors, facts)

    def delete_expired(self) -> None:
        """Delete the expired states. Runs on the main thread."""
        now = time.monotonic()
        for joiner in [joiner for joiner, until_s in self._expires_at.copy().items() if now >= until_s]:
            del self._expires_at[joiner]
            self._submit(partial(self._bus.clear, joiner))
