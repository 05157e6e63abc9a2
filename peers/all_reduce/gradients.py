"""Delivers the sums of `peers.rules.gradients` by all-reduce. Each arrives exactly `slack` rounds late."""

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from peers.all_reduce.layout import Plan
from peers.all_reduce.mean import encode_term
from peers.all_reduce.reducer import Result
from peers.all_reduce.rules import Submit, Values, for_chunks
from peers.all_reduce.transfer import Term
from peers.bus.states import Vectors
from peers.rules import remote
from peers.rules.gradients import GradientRule
from peers.vectors.divergence import Growth
from peers.vectors.reduce import norm


class GradientTerms:
    """See `peers.all_reduce.rules.Rule`. A result is a sum, or a robust aggregate.

    Args:
        parts: the number of parts of the vector.
        sharers: returns the number of workers among which a gradient that is applied at once is shared.
    """

    def __init__(self, rule: GradientRule, parts: int, sharers: Callable[[], int]):
        self._rule, self._sharers = rule, sharers
        self.growth = Growth()
        self.needs_flush = parts > 1
        # Of the latest result; 0 before the first.
        self._contributors = 0

    def run(self, values: Values, plan: Plan, due: list[Result], submit: Submit, is_synchronous: bool) -> None:
        outgoing = self._rule.take(plan.span, values)
        outgoing = outgoing() if callable(outgoing) else outgoing
        # Honest gradients spike and vanish. The root squares every limit, and a small norm counts as 1.
        measure = self.growth.measure(plan.span, math.sqrt(1 + norm(outgoing)) if self.growth.limit else 0.0)
        term = encode_term(self._rule.feedback, plan, outgoing)
        term.measure = measure._replace(excess=0.0)
        del outgoing
        due += submit(term)
        is_whole_and_fresh = not self.needs_flush and plan.is_exact and len(due) == 1 and due[0].term is term
        self._apply(values, due, self._rule.is_delayed or is_whole_and_fresh)

    def flush(self, values: Values, plans: Sequence[Plan], submit: Submit) -> None:
        left = self._rule.take_all()
        parts = (encode_term(self._rule.feedback, plan, left[plan.span.start : plan.span.stop]) for plan in plans)
        self._apply(values, [result for term in parts for result in submit(term)], self._rule.is_delayed)

    def _apply(self, values: Values, results: list[Result], includes_own: bool) -> None:
        """Add the results to this worker's gradient, or replace it by them if they include it."""
        if includes_own:
            remote.clear(values)
        while results:
            self._add(values, results.pop(0), includes_own)

        divisor = self._rule.divisor(self._contributors or self._sharers())
        if includes_own or divisor == 1:
            return
        if isinstance(values, np.ndarray):
            values /= np.float32(divisor)
        else:
            values.divide(divisor)

    def _add(self, values: Values, result: Result, includes_own: bool) -> None:
        term, plan, sums = result.term, result.term.plan, result.values
        if term.weight:
            for number, chunk in enumerate(plan.chunks):
                self._rule.note_applied(chunk.span, partial(term.decode, number))
        if sums is None:
            return
        self._contributors = len(result.weights)
        divisor = self._rule.divisor(self._contributors)

        def add(number: int) -> None:
            chunk = plan.chunks[number]
            total = sums[plan.local(chunk)]
            if includes_own and divisor > 1:
                total /= np.float32(divisor)
            elif not includes_own and term.weight:
                total -= term.decode(number)
            remote.add(values, chunk.span, total)

        for_chunks(values, plan, add)
        term.payloads, result.values = [], None

    def set_in_flight(self, terms: Sequence[Term]) -> None:
        pass

    def drop_in_flight(self) -> None:
        self._rule.drop_in_flight()

    def shared(self) -> Vectors:
        return {}

    def state(self) -> Vectors:
        return self._rule.state(has_window=self.needs_flush) | {"contributors": np.array([self._contributors])}

    def load_state(self, vectors: Vectors) -> None:
        # A joiner gets no vectors.
        if vectors:
            self._rule.load_state(vectors)
            self._contributors = int(vectors["contributors"][0])
