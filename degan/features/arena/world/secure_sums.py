"""Simulated secure sums: the masks and the aggregator of a real run, a second upload after a dropout, and the seeds.

With too few answers a round is void. A real run would wait for the missing sites instead of beginning the next one.
"""

import contextlib
from collections.abc import Iterable

import numpy as np

from degan.core.runtime.rounds.aggregator import Aggregation
from degan.features.arena.world.workers import SimulatedWorker, World, null_log
from degan.features.secure_sum.aggregator import MASKED, SEED, SecureAggregator
from degan.features.secure_sum.fixed_point import RangeError
from degan.features.secure_sum.masks import SEED_BYTES, Attempt, Masker
from degan.features.secure_sum.protocol import SecureProtocol
from degan.training.optim import names
from peers.types import PeerMessage


class SecureSums:
    """The keys and the updates of all workers."""

    def __init__(self, world: World, protocol: SecureProtocol, aggregation: Aggregation):
        self._world, self._aggregation = world, aggregation
        self._encoding = protocol.encoding(world.learner, world.rehearsed)
        samples = world.counts.sum(axis=1).tolist()
        self._keyrings = [protocol.create_keyring(number, one, None, null_log) for number, one in enumerate(samples)]
        self._maskers = [Masker(keyring, self._encoding) for keyring in self._keyrings]

    def take(
        self,
        step: int,
        leader: SimulatedWorker,
        cohort: list[int],
        question: np.ndarray,
        answers: dict[int, np.ndarray],
    ) -> SecureAggregator:
        """The sum of the answers that have arrived in time; their first upload has been counted."""
        rehearsal = self._world.rehearsed
        cards = {}
        asked = names.split(question, rehearsal.asked or rehearsal.given, rehearsal.asked or rehearsal.given)
        for number, answer in answers.items():
            with contextlib.suppress(RangeError):
                update = self._encoding.update(names.split(answer, rehearsal.answer, rehearsal.answer), asked)
                self._maskers[number].hold(b"", update)
                cards[number] = self._keyrings[number].card

        aggregator = SecureAggregator(self._aggregation, self._encoding, cards, asked)
        if len(cards) < self._keyrings[0].least:
            return aggregator
        if len(cards) < len(cohort):
            self._round_trip(leader, cards, 4 * self._encoding.size)
        self._round_trip(leader, cards, SEED_BYTES)

        attempt = Attempt.among(cards.values())
        for number in cards:
            masked = self._maskers[number].mask(attempt, step, np.empty(self._encoding.size, np.float32))
            aggregator.add(PeerMessage(MASKED, number, "", step, values=masked))
            aggregator.add(PeerMessage(SEED, number, "", step, fields={"seed": self._maskers[number].open(attempt)}))
        return aggregator

    def _round_trip(self, leader: SimulatedWorker, members: Iterable[int], size_bytes: int) -> None:
        world = self._world
        ends_s = [self._world.clock.now_s]
        for worker in (world.workers[number] for number in members if number != leader.number):
            worker.time_s = max(worker.time_s, world.send(leader, worker, SEED_BYTES, ends_s[0]))
            ends_s.append(world.send(worker, leader, size_bytes, worker.time_s))
        world.clock.sleep_until(max(ends_s))
