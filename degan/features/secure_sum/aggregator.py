"""The leader's sum of one attempt. No I/O: a real leader and the arena (the simulator) share this code."""

from collections.abc import Mapping

import numpy as np

from degan.algorithms import Received as Answers
from degan.algorithms import Vectors
from degan.core.runtime.rounds.aggregator import Aggregation, Aggregator
from degan.features.secure_sum import masks
from degan.features.secure_sum.contract import MeansOnly
from degan.features.secure_sum.fixed_point import FixedPoint
from degan.features.secure_sum.masks import Card, Mask
from degan.utils.integer_vectors import NAME
from peers.types import PeerMessage

# The message kinds of a member's answer, and of its seed.
MASKED, SEED = "masked", "seed"


class SecureAggregator(Aggregator):
    """Adds masked vectors as they arrive, and then collects their seeds. There is no update filter.

    Args:
        cards: the cards of the attempt's cohort, by worker.
        asked: the vectors that the members have trained from.

    Attributes:
        summed: the workers whose vectors have arrived.
    """

    def __init__(self, aggregation: Aggregation, encoding: FixedPoint, cards: Mapping[int, Card], asked: Vectors):
        super().__init__()
        self._aggregation, self._encoding, self._cards, self._asked = aggregation, encoding, cards, asked
        self._total: np.ndarray | None = None
        self._seeds: dict[int, bytes] = {}
        self._round = 0
        self.summed: set[int] = set()

    def add(self, answer: PeerMessage) -> None:
        self._round = answer.round
        if answer.kind == SEED:
            if isinstance(seed := answer.fields.get("seed"), bytes) and len(seed) == masks.SEED_BYTES:
                self._seeds[answer.sender] = seed
            return

        self.summed.add(answer.sender)
        if self._total is None:
            self._total = answer.values
            return
        for total, words in zip(self._encoding.parts(self._total), self._encoding.parts(answer.values), strict=True):
            total += words
        self._aggregation.buffers.give(answer.values)

    def close(self) -> bool:
        self.counted = sorted(self._seeds or self.summed)
        if self._total is None or not self._cards.keys() == self.summed == self._seeds.keys():
            return False
        masks.apply([Mask(seed, np.subtract) for seed in self._seeds.values()], self._encoding.parts(self._total))
        if self._encoding.count_terms(self._total) != len(self._cards):
            self._aggregation.log(
                f"warning: round {self._round}: the masks do not cancel; a site has trained from another model, or has "
                "not followed the protocol"
            )
            return False
        return True

    def result(self) -> Answers:
        weight = sum(card.weight for card in self._cards.values())
        weights = {worker: self._cards[worker].weight / weight for worker in self.counted}
        carriers = {name: NAME.fullmatch(name) for name in self._aggregation.found.answer}
        dtypes = {one[1] if one else name: np.dtype(one[2] if one else "float32") for name, one in carriers.items()}
        return MeansOnly(self._aggregation.settings, weights, dtypes, self._mean)

    def mean_counter_changes(self) -> np.ndarray:
        assert self._total is not None, "close has found a result"
        return self._encoding.decode_counters(self._total)

    def release(self) -> list[np.ndarray]:
        return [] if self._total is None else [self._total]

    def _mean(self, name: str, dtype: type) -> np.ndarray:
        assert self._total is not None, "close has found a result"
        size = self._encoding.size_of(name)
        out = self._aggregation.buffers.take(size) if dtype is np.float32 else np.empty(size, dtype)
        return self._encoding.decode(name, self._total, self._asked, out)
