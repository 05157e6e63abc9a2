"""The boards with a sender's references (`peers.codecs.differences`), for the readers that cannot compute them.

Invariant: a reference is posted before the first message that names it, and a reader uses only the one that it names.
"""

from collections.abc import Callable, Mapping

from peers.bus.interface import Bus
from peers.bus.states import fetch_state
from peers.codecs.differences import REFERENCE_CODEC, Reference
from peers.errors import BusError, MessageError, StalledError
from peers.types import RoundQuery
from peers.wire.encode import encode_state
from peers.wire.layout import WholeVectors

# The prefix of the boards' names, and the kind of their entries.
BOARD, KIND = "reference", "model"
# The scalars of a message that name its reference: its checksum, and its round on the board.
KEY, NUMBER = "reference", "reference_at"
# A slow reader may still need the previous one.
KEPT_REFERENCES = 2


class MissingReferenceError(StalledError):
    """A message cannot be decoded, because its reference cannot be read. That is no violation by its sender."""


class References:
    """Posts this worker's references and fetches its peers'; main thread only.

    Args:
        submit: queues a job for the sender thread.

    Attributes:
        sent_bytes, received_bytes: the payloads so far.
    """

    def __init__(self, bus: Bus, submit: Callable[[Callable[[], None]], None], fingerprint: bytes):
        self._bus, self._submit, self._fingerprint = bus, submit, fingerprint
        # By name: the scalars of the newest reference.
        self._posted: dict[str, dict[str, float]] = {}
        self.sent_bytes = self.received_bytes = 0

    def _layout(self, size: int) -> WholeVectors:
        return WholeVectors(self._fingerprint, {KIND: (size, REFERENCE_CODEC)})

    def publish(self, name: str, reference: Reference) -> dict[str, float]:
        """Post a vector's reference unless it is the newest one posted; returns the scalars that name it."""
        newest = self._posted.get(name, {KEY: -1.0, NUMBER: 0.0})
        if newest[KEY] != reference.key:
            number, layout = int(newest[NUMBER]) + 1, self._layout(reference.values.size)
            entries = encode_state(layout, number, {KIND: reference.values}, {})
            self._submit(lambda: self._bus.post(number, entries, KEPT_REFERENCES, f"{BOARD}/{name}"))
            self.sent_bytes += layout.payload_bytes(KIND)
            newest = self._posted[name] = {KEY: reference.key, NUMBER: float(number)}
        return newest

    def fetch(self, name: str, size: int, peer: int, incarnation: str, extras: Mapping[str, float]) -> Reference:
        """Read the reference that a peer's message names. Raises MissingReferenceError."""
        layout, number = self._layout(size), int(min(max(extras.get(NUMBER, 0), 0), 2**47))
        try:
            state = fetch_state(self._bus, layout, peer, RoundQuery(incarnation, number, number, f"{BOARD}/{name}"))
        except (BusError, MessageError) as error:
            raise MissingReferenceError(f"cannot read the reference of worker {peer}'s weights: {error}") from None
        if state is None or (reference := Reference.of(state[0][KIND])).key != extras[KEY]:
            raise MissingReferenceError(f"worker {peer} no longer has the reference of its weights")
        self.received_bytes += layout.payload_bytes(KIND)
        return reference
