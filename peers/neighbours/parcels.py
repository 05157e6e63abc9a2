"""Parcels: large, rarely changing vectors. A state carries only a version number, and peers fetch what they lack.

    parcels.put("generator", 7, vectors)                  before posting the state that names version 7
    parcels.order([ParcelVersion(2, "generator", "a1b2", 7)])     fetches concurrently, on background threads
    parcels.found()                                       what has arrived since the last call

Invariants: a version is written once for all readers, and read once by each reader. An invalid parcel is treated as
missing, and costs its reader only the transfer.
"""

import math
import threading
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from peers.bus.interface import Bus
from peers.bus.states import Vectors, fetch_state, post_state, state_layout
from peers.codecs.base import Codec
from peers.errors import BusError, MessageError
from peers.types import RoundQuery

MAX_THREADS = 8


class ParcelVersion(NamedTuple):
    peer: int
    name: str
    incarnation: str
    version: int


class Parcel(NamedTuple):
    """The content of one version: float32 vectors and finite scalars, by name."""

    vectors: Vectors
    scalars: dict[str, float]


class Parcels:
    """Publishes this worker's parcels, and fetches the peers'. Each parcel has a board, whose rounds are its versions.

    Args:
        submit: queues a job for the sender thread.
        sizes: the number of values of each vector, by parcel and by name.
        kept: how many versions of a parcel stay readable.
        touch: called when a fetch completes.
    """

    def __init__(
        self,
        bus: Bus,
        submit: Callable[[Callable[[], None]], None],
        fingerprint: bytes,
        sizes: Mapping[str, Mapping[str, int]],
        codecs: Mapping[str, Codec],
        kept: int,
        touch: Callable[[], None],
    ):
        self._bus = bus
        self._submit = submit
        self._on_fetched = touch
        self._layouts = {
            name: state_layout(fingerprint, vector_sizes, codecs[name]) for name, vector_sizes in sizes.items()
        }
        self._written = {name: deque[int](maxlen=kept) for name in sizes}
        self._lock = threading.Lock()
        self._pending: set[ParcelVersion] = set()
        self._fetched: dict[ParcelVersion, Parcel | None] = {}
        self._threads: ThreadPoolExecutor | None = None
        self.counts: Counter[str] = Counter()

    def put(self, name: str, version: int, vectors: Vectors, scalars: Mapping[str, float] = {}) -> None:
        """Queue a version for writing. The oldest version beyond `kept` is dropped.

        Args:
            vectors: float32 vectors by name. The caller must not modify them afterwards.
            scalars: sent with them.
        """
        written = self._written[name]
        written.append(version)
        kept = version - written[0] + 1
        self._submit(partial(post_state, self._bus, self._layouts[name], name, version, vectors, dict(scalars), kept))

    def order(self, versions: Collection[ParcelVersion]) -> None:
        """Start fetching these versions, unless they are already being fetched."""
        with self._lock:
            new = [parcel for parcel in dict.fromkeys(versions) if parcel not in self._pending]
            self._pending |= set(new)
        if new and self._threads is None:
            self._threads = ThreadPoolExecutor(MAX_THREADS, "degan-parcels")
        for parcel in new:
            assert self._threads is not None
            self._threads.submit(self._read, parcel)

    def _read(self, parcel: ParcelVersion) -> None:
        fetched: Parcel | None = None
        reason = ""
        try:
            query = RoundQuery(parcel.incarnation, parcel.version, parcel.version, parcel.name)
            # The version was written before the state that names it. If it is gone, a newer one will be named soon.
            state = fetch_state(self._bus, self._layouts[parcel.name], parcel.peer, query)
            if state is not None:
                scalars = {name: one for name, one in state[1].items() if isinstance(one, float) and math.isfinite(one)}
                fetched = Parcel(state[0], scalars)
        except MessageError as error:
            reason = error.reason
        except BusError:
            reason = "unread"
        with self._lock:
            self._pending.discard(parcel)
            self._fetched[parcel] = fetched
            if reason:
                self.counts[reason] += 1
        self._on_fetched()

    def has_pending(self) -> bool:
        return bool(self._pending)

    def found(self) -> dict[ParcelVersion, Parcel | None]:
        """Return the parcels fetched since the last call; None for a missing or invalid one."""
        with self._lock:
            fetched, self._fetched = self._fetched, {}
            return fetched

    def close(self) -> None:
        """Cancel the pending fetches."""
        if self._threads is not None:
            self._threads.shutdown(wait=True, cancel_futures=True)
