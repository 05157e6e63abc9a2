"""Compares digests with the peers, so that each learns only which are equal.

The digest of a small buffer, such as a site's class counts, could be guessed. So a worker posts it as a point of
Curve25519 times a secret, and each peer answers with that point times its own secret. Both answers are equal if the
digests are. This is the Diffie-Hellman test of equality.

Each answer lets a dishonest peer test one guess, so a peer gets only a few.
"""

import contextlib
import hashlib
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from peers.board import Noticeboard, Wait
from peers.bus.interface import Bus
from peers.bus.states import POLL_S
from peers.membership.lease import live_leases

BOARD = "initial.constants"
_PRIME, _CURVE_A = 2**255 - 19, 486662
# One for each restart of a peer.
MAX_ANSWERS = 8
# The peers are polled in each of the first steps, and later for those that join.
FIRST_POLLS, POLL_INTERVAL_S = 16, 5.0
# How long a worker waits for its peers' answers after the last step.
FINAL_WAIT_S = 10.0
DIFFERENT = "different"


class BlindComparison:
    """One worker's side. `now` is a monotonic clock, in seconds."""

    def __init__(self, now: Callable[[], float] = time.monotonic):
        self._now = now
        self._board = Noticeboard(BOARD)
        self._digests: Sequence[str] = ()
        self._keys: list[X25519PrivateKey] = []
        self._points: list[str] = []
        # By peer, this worker's answer to each list of points.
        self._answers: dict[int, dict[str, list[str]]] = defaultdict(dict)
        self._posted: object = None
        self._polls, self._polled_s = 0, now()

    def end_step(self, bus: Bus, digests: Sequence[str], is_last: bool) -> dict[int, list[str]]:
        """Return the digests of each peer that has answered: this worker's own, `DIFFERENT`, or "" for unknown.

        Args:
            digests: empty until this worker has some, and then always the same; "" is compared with nothing.
        """
        if digests and not self._digests:
            self._digests, self._polls = digests, 0
            self._keys = [X25519PrivateKey.generate() for _ in digests]
            self._points = [one and _times(key, _point_of(one)) for key, one in zip(self._keys, digests, strict=True)]

        self._polls += 1
        if not is_last and self._polls > FIRST_POLLS and self._now() - self._polled_s < POLL_INTERVAL_S:
            return {}
        self._polled_s = self._now()
        results = self._exchange(bus)
        for _ in Wait(FINAL_WAIT_S, POLL_S) if is_last and any(self._points) else ():
            if live_leases(bus).keys() <= {bus.worker, *results}:
                break
            results |= self._exchange(bus)
        return results

    def _exchange(self, bus: Bus) -> dict[int, list[str]]:
        results: dict[int, list[str]] = {}
        answers: dict[str, list[str]] = {}
        for peer, post in self._board.read(bus).items() if any(self._points) else ():
            with contextlib.suppress(KeyError, TypeError, ValueError, AttributeError):
                points = post["points"]
                if not any(points) or (own := self._answer(peer, points)) is None:
                    results[peer] = []
                    continue
                answers[_name_of(points)] = own
                pairs = zip(self._digests, own, post["answers"][_name_of(self._points)], strict=True)
                results[peer] = [_verdict(*pair) for pair in pairs]

        post = {"points": self._points, "answers": answers}
        if (bus.incarnation, post) != self._posted and self._board.post(bus, post):
            self._posted = bus.incarnation, post
        return results

    def _answer(self, peer: int, points: Any) -> list[str] | None:
        """None if the peer has had its last answer. Raises ValueError, TypeError: the points are invalid."""
        known, name = self._answers[peer], _name_of(points)
        if name not in known and len(known) < MAX_ANSWERS:
            products = (
                _times(key, bytes.fromhex(theirs)) if own and theirs else ""
                for key, own, theirs in zip(self._keys, self._points, points, strict=True)
            )
            known[name] = [one and _name_of([one])[:8] for one in products]
        return known.get(name)


def _verdict(digest: str, own: str, theirs: object) -> str:
    if not own:
        return ""
    return digest if own == theirs else DIFFERENT


def _name_of(points: Sequence[str]) -> str:
    return hashlib.sha256(",".join(points).encode()).hexdigest()[:16]


def _times(key: X25519PrivateKey, point: bytes) -> str:
    return key.exchange(X25519PublicKey.from_public_bytes(point)).hex()


def _point_of(digest: str) -> bytes:
    """Half of all values lie on the curve's twist instead, which would show through the secret."""
    hashes = (hashlib.sha256(f"{digest} {attempt}".encode()).digest() for attempt in itertools.count())
    candidates = (int.from_bytes(one) % _PRIME for one in hashes)
    on_curve = (x for x in candidates if pow(x**3 + _CURVE_A * x**2 + x, (_PRIME - 1) // 2, _PRIME) == 1)
    return next(on_curve).to_bytes(32, "little")
