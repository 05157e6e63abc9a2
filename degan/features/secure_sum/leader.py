"""A leader's side of a secure round: repeat attempts until one is complete, then collect its seeds.

| event | result |
| --- | --- |
| a site dies, declines or misses a deadline | a new attempt among the sites that have answered |
| too few sites meet a deadline | the missing sites get `deadline.ceiling_s` more; then the round is void |
| a seed is missing | void, once that site's lease has expired, after which it sends none |
| the check word is wrong | void |
| too few sites are live | no round begins; the workers save and wait |
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from degan.algorithms import Vectors
from degan.core.runtime.mode import DesertedError
from degan.core.runtime.rounds.leader import Gathered, Leader, Round
from degan.core.runtime.rounds.member import RoundParts
from degan.core.runtime.rounds.reminders import DECLINE
from degan.data.base import Batch
from degan.features.secure_sum.aggregator import MASKED, SEED, SecureAggregator
from degan.features.secure_sum.fixed_point import FixedPoint
from degan.features.secure_sum.masks import Attempt, Card
from degan.features.secure_sum.member import ATTEMPT, SecureMember
from degan.features.secure_sum.sites import NOISE, Sites
from peers.rounds.rounds import AwaitedAnswers
from peers.types import PeerMessage

# Without a deadline, how long a live site may take to send its seed.
GRACE_S = 300.0


class SecureLeader(Leader):
    """The leader's side of a secure round; main thread only."""

    _member: SecureMember

    def __init__(self, sites: Sites, encoding: FixedPoint, parts: RoundParts, member: SecureMember):
        super().__init__(parts, member)
        self.are_too_few = self._lacks_sites
        self._sites = sites
        self._encoding = encoding
        self._min_sites = sites.keyring.least
        self._cards: dict[int, Card] = {}
        # How long to wait for a live site that the round cannot do without.
        self._grace_s = (self._mode.deadline.ceiling_s or GRACE_S) + 2 * self._link.settings.bus.lease_s

    def meet(self, incarnations: Mapping[int, str]) -> None:
        self._sites.cards(incarnations)

    def _has_peers(self, step: int) -> bool:
        # The leader may see a site that this worker does not.
        newest = self._rounds.newest()
        return self._sites.are_enough() or (newest is not None and newest[0] != self._me and newest[1].round > step)

    def _lacks_sites(self) -> bool:
        return self._sites.are_too_few() and not self._rounds.roster.company(self._link.settings.run.steps).has_finished

    def lead(self, step: int, next_batch: Callable[[], Batch]) -> dict[str, float]:
        if not self._sites.are_enough():
            self._link.check_unfinished()
            raise DesertedError(f"too few sites are here for the secure sum of round {step}")
        return super().lead(step, next_batch)

    def _await_live(self) -> list[int]:
        live = super()._await_live()
        self._cards = self._sites.cards({worker: self._incarnations[worker] for worker in live if worker != self._me})
        self._cards[self._me] = self._sites.keyring.card
        return [worker for worker in live if worker in self._cards]

    def _are_too_few(self, live: list[int]) -> bool:
        return len(live) < self._min_sites or super()._are_too_few(live)

    def _open_round(self, step: int) -> dict[str, Any]:
        for kind in (MASKED, DECLINE):
            self._rounds.messages.open_round(kind, step)
        identities = self._member.share_noise([self._sites.noise.get(worker) for worker in sorted(self._cards)])
        return {NOISE: identities} if identities else {}

    def _gather(self, round: Round, asked: Vectors) -> Gathered:
        step, cohort = round.step, round.cohort
        attempt = self._call(step, cohort)
        losses = self._member.train(asked) if self._me in cohort else {}
        awaited = self._awaited_answers(round)
        aggregator, first_answers = self._collect(round, attempt, cohort, awaited)

        while self._min_sites <= len(aggregator.summed) < len(cohort) and not self._is_deposed():
            missing = ", ".join(str(worker) for worker in cohort if worker not in aggregator.summed)
            self._log(f"round {step}: a new attempt without worker {missing}")
            self._rounds.recycle(aggregator.release())
            cohort = sorted(aggregator.summed)
            attempt = self._call(step, cohort)
            aggregator, _ = self._collect(round, attempt, cohort, awaited._replace(timeout_s=round.deadline_s))

        if len(aggregator.summed) == len(cohort) and not self._is_deposed():
            self._open(step, attempt, cohort, aggregator)
        self._rounds.messages.close_round(MASKED, step)
        self._rounds.messages.close_round(DECLINE, step)
        return Gathered(aggregator, {}, losses, is_unheard=not first_answers)

    def _call(self, step: int, cohort: list[int]) -> Attempt:
        attempt = Attempt.among(self._cards[worker] for worker in cohort)
        self._publish(step, attempt, is_open=False)
        return attempt

    def _publish(self, step: int, attempt: Attempt, is_open: bool) -> None:
        encoded = msgspec.to_builtins(attempt, builtin_types=(bytes,))
        self._rounds.session.publish(
            ATTEMPT, step, {"term": self._state.own_term, ATTEMPT: encoded, "is_open": is_open}
        )

    def _collect(
        self, round: Round, attempt: Attempt, cohort: list[int], awaited: AwaitedAnswers
    ) -> tuple[SecureAggregator, dict[int, PeerMessage]]:
        """Sum the vectors that arrive for an attempt; returns the aggregator and the other workers' messages."""
        cards = {worker: self._cards[worker] for worker in cohort}
        aggregator = SecureAggregator(self._aggregation, self._encoding, cards, self._shared.asked_vectors())
        if self._me in cohort and self._member.masker.asked is not None:
            words = self._member.masked(attempt, round.step, round.cohort)
            aggregator.add(PeerMessage(MASKED, self._me, "", round.step, values=words))

        awaited = self._awaited_for(attempt, MASKED, round.step, cohort, awaited.timeout_s)
        awaited = awaited._replace(least=self._min_sites - len(aggregator.summed), grace_s=self._grace_s)
        answered = self._rounds.gather(awaited, aggregator.add)
        self._link.predicted.add(received_bytes=len(answered) * self._link.layout.payload_bytes(MASKED))
        return aggregator, answered

    def _open(self, step: int, attempt: Attempt, cohort: list[int], aggregator: SecureAggregator) -> None:
        """Request the mask seeds of a complete attempt, and add them to the aggregator."""
        self._publish(step, attempt, is_open=True)
        if self._me in cohort:
            aggregator.add(PeerMessage(SEED, self._me, "", step, fields={"seed": self._member.masker.open(attempt)}))
        awaited = self._awaited_for(attempt, SEED, step, cohort, self._grace_s)
        seeds = self._rounds.gather(awaited, aggregator.add)
        self._rounds.messages.take(SEED, step)
        if missing := [str(worker) for worker in awaited.senders if worker not in seeds]:
            self._log(f"round {step}: the seed of worker {', '.join(missing)} is missing, so the sum stays closed")

    def _awaited_for(
        self, attempt: Attempt, kind: str, step: int, cohort: list[int], timeout_s: float
    ) -> AwaitedAnswers:
        others = [worker for worker in cohort if worker != self._me]
        return AwaitedAnswers(
            kind, step, others, timeout_s, self._incarnations, tag={ATTEMPT: attempt.tag}, refusal=DECLINE
        )
