"""The sum over all sites of `degan.core.runtime.sums`, with masked contributions.

That sum has a contribution from every seat, so nobody can drop out, and pair masks are enough. They depend on the cards
of all seats: when a site restarts, each other site posts its contribution again under new masks.

The contributions are float64 of any magnitude, such as the squares of a table's columns. They are summed in a ring of
192 bits, with a step of 2^-96, and are sent as 32-bit limbs, the lowest first.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from degan.core.runtime.context import Context
from degan.core.runtime.sums import VECTOR, SumOverSites
from degan.errors import UsageError
from degan.features.secure_sum import masks
from degan.features.secure_sum.masks import Card, Mask, sha256
from degan.features.secure_sum.sites import Sites
from degan.training.learner.total import Summed, Total, digest_of
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.states import state_layout

BOARD = "masked_sums"
LIMBS, FRACTION_BITS = 6, 96
# The largest value in a contribution; the ring has room for the sum of 2^15 such contributions.
MAX_VALUE = 2.0**80


def _propagate_carries(limbs: np.ndarray) -> np.ndarray:
    """Propagate carries in place, so that each limb of int64 (LIMBS, values) is in [0, 2^32), modulo the ring."""
    for index in range(LIMBS - 1):
        limbs[index + 1] += limbs[index] >> 32
    limbs &= 0xFFFFFFFF
    return limbs


def mask_term(term: np.ndarray, pair_masks: list[Mask]) -> np.ndarray:
    """Append a check word to a contribution, and mask it; returns uint32 (LIMBS, values + 1)."""
    values = np.append(term, 1.0)
    scaled = np.rint(np.ldexp(np.abs(values), FRACTION_BITS))
    limbs = np.stack([np.floor(np.ldexp(scaled, -32 * index)) % 2.0**32 for index in range(LIMBS)]).astype(np.int64)
    limbs[:, values < 0] *= -1
    for mask in pair_masks:
        stream = np.zeros(limbs.size, "<u4")
        masks.apply([Mask(mask.seed, np.add)], [stream])
        mask.operation(limbs, stream.reshape(limbs.shape), out=limbs)
    return _propagate_carries(limbs).astype("<u4")


def sum_masked(terms: list[np.ndarray]) -> np.ndarray | None:
    """The sum of all results of `mask_term`, float64 (values,); None if their masks do not cancel."""
    limbs = np.zeros(terms[0].shape, np.int64)
    for term in terms:
        limbs += term
    signs = np.where(_propagate_carries(limbs)[-1] >> 31, -1, 1)
    magnitudes = [
        np.ldexp(limb, 32 * index - FRACTION_BITS) for index, limb in enumerate(_propagate_carries(limbs * signs))
    ]
    values: np.ndarray = signs * sum(magnitudes)
    return values[:-1] if values[-1] == len(terms) else None


class MaskedSumOverSites(SumOverSites):
    """One worker's side of the sum. In a posted total, the digest of the cards replaces each contribution's digest.

    Args:
        sites: returns the `Sites`, which exists only after the rendezvous is set up.
        others: as for `SumOverSites`.
    """

    def __init__(self, sites: Callable[[], Sites], context: Context, bus: Bus, agreed: dict[str, Any], summed: Summed):
        super().__init__(context, bus, agreed, summed)
        if not np.abs(self._own).max() <= MAX_VALUE:
            raise UsageError(f"{summed.what} are not finite, or too large for the secure sum; check or scale the data")
        self._sites = sites
        self._seat = self._seats[bus.worker]
        layout = state_layout(self._layout.fingerprint, {VECTOR: LIMBS * (self._own.size + 1)})
        self._masked = Board(bus, BOARD, layout, kept=1)
        # The digests of the cards with which this process has posted its contribution, oldest first.
        self._posted: list[str] = []

    def _post_own_term(self) -> None:
        """Nothing can be masked before the cards of all seats are known."""

    def _sum_terms(self) -> Total | None:
        sites, me = self._sites(), self._bus.worker
        cards = dict(sorted((sites.cards(self._incarnations) | {me: sites.keyring.card}).items()))
        if len(cards) < len(self._seats):
            self._terms = dict.fromkeys(cards, self._own)
            return None

        digest = sha256(*(card.key for card in cards.values())).hex()[:32]
        if self._posted[-1:] != [digest]:
            self._post_term(list(cards.values()), digest)
        for worker in cards.keys() - self._terms.keys():
            if (term := self._read_term(worker, digest)) is not None:
                self._terms[worker] = term
        if len(self._terms) < len(cards):
            return None

        if (values := sum_masked(list(self._terms.values()))) is None:
            raise UsageError(f"the masks of {self._summed.what} do not cancel; a site has not followed the protocol")
        return Total(values, dict.fromkeys(self._seats, digest) | {self._seat: digest_of(self._own)})

    def _post_term(self, cards: list[Card], digest: str) -> None:
        facts = [BOARD, self._layout.fingerprint.hex(), self._own.size]
        words = mask_term(self._own, self._sites().keyring.pair_masks(cards, facts))
        self._masked.post({"cards": digest}, {VECTOR: words.reshape(-1).view("<f4")})
        self._posted.append(digest)
        self._terms = {self._bus.worker: words}

    def _read_term(self, peer: int, digest: str) -> np.ndarray | None:
        post = self._masked.read(peer, self._incarnations[peer])
        if post is None or post.fields.get("cards") != digest:
            return None
        return post.vectors[VECTOR].view("<u4").reshape(LIMBS, -1)

    def _fetch_peer_total(self) -> Total | None:
        total = super()._fetch_peer_total()
        if total is not None and total.terms.get(self._seat) in self._posted:
            return Total(total.values, total.terms | {self._seat: digest_of(self._own)})
        return total

    def _post_total(self, total: Total) -> None:
        cards_digest = next(digest for seat, digest in total.terms.items() if seat != self._seat)
        super()._post_total(Total(total.values, total.terms | {self._seat: cards_digest}))
