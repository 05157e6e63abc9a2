"""A named board of each worker, for values that workers exchange outside of their rounds.

    board = Board(bus, "scores", layout)
    board.post({"score": 0.9})
    for _ in Wait(timeout_s):
        if post := board.read_latest(peer):
            break
    else:
        raise StalledError(f"worker {peer} has not sent its score")

A board belongs to one incarnation, and nothing notifies its readers. The caller decides whom it awaits, usually by
`live_leases`, and when it has enough. Read the leases before the boards: a worker posts before it releases its lease.

Invariant: a post is read completely, with the expected vectors and fingerprint, or not at all.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from peers import activity
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.states import Vectors, fetch_state, post_state, state_layout
from peers.errors import BusError, MessageError
from peers.membership.lease import live_leases
from peers.types import RoundQuery
from peers.wire.layout import WholeVectors

MIN_POLL_S, MAX_POLL_S = 0.005, 0.5


class Post(NamedTuple):
    """What an incarnation has posted: plain values, which the reader must validate, and float32 vectors."""

    incarnation: str
    fields: dict[str, Any]
    vectors: Vectors


class Board:
    """One worker's access to the boards of one name. One thread at a time may post.

    Args:
        layout: the fingerprint and the vectors of a post (`peers.bus.states.state_layout`).
        kept: how many posts stay readable, if posts replace each other; None if only an incarnation's first counts.

    Attributes:
        posts: the number of calls of `post`.
    """

    def __init__(self, bus: Bus, name: str, layout: WholeVectors, kept: int | None = None):
        self._bus, self._name, self._layout, self._kept = bus, name, layout, kept
        self.posts = 0

    def post(
        self, fields: dict[str, Any], vectors: Mapping[str, np.ndarray] | None = None, keep_s: float | None = None
    ) -> None:
        """Post on this worker's board; `keep_s` is as in `keep`. Raises as `Bus.post`."""
        # A failed post may have arrived, so its number is not used again.
        number = self.posts if self._kept else 0
        self.posts += 1
        post_state(self._bus, self._layout, self._name, number, vectors or {}, fields, self._kept or 1)
        if keep_s is not None:
            self.keep(keep_s)

    def keep(self, seconds: float) -> None:
        """Keep this worker's board readable for so long after its exit. Raises as `Bus.retain_board`."""
        self._bus.retain_board(self._name, seconds)

    def fetch(self, peer: int, incarnation: str) -> Post | None:
        """The newest post of a peer's incarnation, if it has one. Raises BusError, MessageError."""
        query = RoundQuery(incarnation, 0, None if self._kept else 0, self._name)
        state = fetch_state(self._bus, self._layout, peer, query)
        return None if state is None else Post(incarnation, state[1], state[0])

    def read(self, peer: int, incarnation: str) -> Post | None:
        """Like `fetch`, but None also if the node does not answer, or the post is damaged or has another layout."""
        with contextlib.suppress(BusError, MessageError):
            return self.fetch(peer, incarnation)
        return None

    def read_latest(self, peer: int) -> Post | None:
        """`read` for a peer's latest incarnation, which may have exited, or belong to an earlier run."""
        with contextlib.suppress(BusError, MessageError):
            if incarnation := self._bus.latest_incarnation(peer):
                return self.fetch(peer, incarnation)
        return None


class Noticeboard:
    """A board of plain values, of which the newest post counts. It follows its worker through the incarnations."""

    def __init__(self, name: str):
        self._name = name
        self._posts = 0

    def _board(self, bus: Bus) -> Board:
        board = Board(bus, self._name, state_layout(bytes(8), {}), kept=1)
        board.posts = self._posts
        return board

    def post(self, bus: Bus, fields: dict[str, Any]) -> bool:
        """Returns whether this worker's node has answered."""
        board = self._board(bus)
        self._posts += 1
        with contextlib.suppress(BusError):
            board.post(fields)
            return True
        return False

    def read(self, bus: Bus) -> dict[int, dict[str, Any]]:
        """The fields that the live peers have posted, unvalidated."""
        board = self._board(bus)
        peers = {peer: lease.incarnation for peer, lease in live_leases(bus).items() if peer != bus.worker}
        posts = zip(peers, ask_all(lambda holder: board.read(*holder), peers.items()), strict=True)
        return {peer: post.fields for peer, post in posts if post}


def transfers(bus: Bus) -> dict[str, int]:
    """The `progress` of a `Wait` for something that the peers must first read or write themselves."""
    return {lease.incarnation: lease.transfers for lease in live_leases(bus).values() if lease.transfers}


class Wait:
    """The polls of one wait. Iteration yields the seconds waited, and ends after a poll that finishes too late.

    There is at least one poll. The pause between two grows from `MIN_POLL_S` to `max_poll_s`.

    Args:
        timeout_s: `math.inf` if the caller ends the wait by its own rule.
        progress: returns a value that changes with progress. If it has changed, the timeout begins again when it ends.
    """

    def __init__(
        self,
        timeout_s: float,
        max_poll_s: float = MAX_POLL_S,
        now: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
        progress: Callable[[], object] = lambda: None,
    ):
        self._max_poll_s, self._now, self._sleep = max_poll_s, now, sleep
        self._began_s = now()
        self._timeout_s, self._progress = timeout_s, progress
        self._end_s = math.inf

    def shorten(self, seconds: float) -> None:
        """End the wait in so many seconds at the latest."""
        self._end_s = min(self._end_s, self._now() + seconds)

    def __iter__(self) -> Iterator[float]:
        poll_s = MIN_POLL_S
        deadline_s = self._began_s + self._timeout_s
        latest = self._progress()
        while True:
            yield self._now() - self._began_s
            now_s = self._now()
            if now_s >= deadline_s:
                before, latest = latest, self._progress()
                if latest != before:
                    deadline_s = now_s + self._timeout_s
            if now_s >= min(deadline_s, self._end_s):
                return
            activity.safe_point()
            self._sleep(poll_s)
            poll_s = min(1.5 * poll_s, self._max_poll_s)
