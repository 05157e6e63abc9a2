"""The rules of `peers.rules` on this route: a part becomes a contribution, and a result is applied, chunk by chunk.

Weights are sent as differences if the codec is lossy, or if a part is sent again before its mean has arrived. For
gradients see `peers.all_reduce.gradients`.

Invariant: every worker applies round t - slack in round t, so a run without faults is bitwise reproducible.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Protocol

import numpy as np

from peers.all_reduce.layout import Plan
from peers.all_reduce.reducer import Result
from peers.all_reduce.transfer import Term
from peers.bus.states import Vectors
from peers.rules.contributions import Contributions, Label
from peers.rules.remote import Remote
from peers.rules.weights import Sent, WeightRule
from peers.types import Buffer, Slice
from peers.vectors.divergence import Growth
from peers.vectors.pool import POOL
from peers.vectors.reduce import distance, is_finite, norm

# How many chunks are copied from a device at a time.
BATCH_CHUNKS = 32

Values = np.ndarray | Remote
# Submits this round's contribution. In a synchronous round it returns the results of all pending rounds; otherwise
# none.
Submit = Callable[[Term], list[Result]]


class Rule(Protocol):
    """One worker's rule. `growth` measures its contributions."""

    growth: Growth

    @property
    def needs_flush(self) -> bool:
        """Whether something is left to exchange after a synchronous round; the same at all workers."""

    def run(self, values: Values, plan: Plan, due: list[Result], submit: Submit, is_synchronous: bool) -> None:
        """Apply the results that are due, and submit a contribution. Changes `values`, and empties `due`."""

    def flush(self, values: Values, plans: Sequence[Plan], submit: Submit) -> None:
        """Exchange all that is left, synchronously, part by part. `plans` have exact codecs."""

    def set_in_flight(self, terms: Sequence[Term]) -> None:
        """Replace the contributions whose results will be applied."""

    def shared(self) -> Vectors:
        """The vectors that a joiner needs; not copies."""

    def state(self) -> Vectors:
        """The vectors for a checkpoint, including `shared`; not copies."""

    def load_state(self, vectors: Vectors) -> None:
        """Adopt the vectors of `state` or `shared`."""


def for_chunks(values: Values, plan: Plan, work: Callable[[int], None]) -> None:
    """Call `work` for each chunk: on the thread pool, unless the vector is on a device, whose calls are ordered."""
    with np.errstate(over="ignore", invalid="ignore"):
        if isinstance(values, np.ndarray):
            POOL.map(work, range(len(plan.chunks)))
        else:
            for number in range(len(plan.chunks)):
                work(number)


def _read_chunks(values: Values, plan: Plan) -> Iterator[list[tuple[int, np.ndarray]]]:
    """Yield the number and values of each chunk, in batches. They are views of an array, and copies from a device."""
    numbered = list(enumerate(plan.chunks))
    for first in range(0, len(numbered), BATCH_CHUNKS):
        batch = numbered[first : first + BATCH_CHUNKS]
        start, stop = batch[0][1].span.start, batch[-1][1].span.stop
        block = values[start:stop] if isinstance(values, np.ndarray) else values.read(Slice(start, stop))()
        yield [(number, block[chunk.span.start - start : chunk.span.stop - start]) for number, chunk in batch]


class WeightChunks:
    """See `Rule`. In a stream, a contribution's note and check are those of its label.

    Args:
        is_relative: whether differences are sent.
        needs_flush: whether the workers' weights differ after a synchronous round.

    Attributes:
        turn: in a stream, the round of the next `run` and the work of its pass.
        ahead_until: before this round, a joiner's shared weights include results that the others have not applied.
    """

    def __init__(self, rule: WeightRule, is_relative: bool, needs_flush: bool, stream: Contributions | None = None):
        self.weights, self.stream = rule, stream
        self._ordinary = Sent.DIFFERENCES if is_relative else Sent.WEIGHTS
        self.needs_flush = needs_flush
        self.turn = 0, 1.0
        self.ahead_until = 0
        self.growth = Growth()
        self._in_flight: list[Term] = []

    def run(self, values: Values, plan: Plan, due: list[Result], submit: Submit, is_synchronous: bool) -> None:
        self.apply(values, due)
        label = self.stream.label(*self.turn) if self.stream else Label(self._ordinary, 1.0)
        if self.turn[0] < self.ahead_until:
            label = label._replace(check=0)
        # The weights do not change while a synchronous round waits.
        term = self._encode(values, plan, label, may_borrow=is_synchronous)
        self._in_flight.append(term)
        for result in submit(term):
            self._apply(values, result, self._judge(result), is_fresh=result.term is term)

    def apply(self, values: Values, due: list[Result]) -> None:
        """Apply the results of earlier rounds, and empty the list."""
        while due:
            result = due.pop(0)
            self._apply(values, result, self._judge(result), is_fresh=False)

    def flush(self, values: Values, plans: Sequence[Plan], submit: Submit) -> None:
        # The mean of the weights includes what the earlier rounds would still correct.
        self._in_flight = []
        label = self.stream.final_label if self.stream else Label(Sent.FINAL, 1.0)
        for plan in plans:
            self._apply(values, submit(self._encode(values, plan, label, may_borrow=True))[-1], Sent.FINAL, True)

    def _sent(self, term: Term) -> Sent:
        return Sent(term.note[0]) if term.note else self._ordinary

    def _judge(self, result: Result) -> Sent | None:
        if self.stream is None:
            return self._ordinary
        votes = [vote for _, vote in sorted(result.votes.items()) if vote.weight]
        # No ordinary round is final, so an invalid note makes it void.
        kinds: dict[tuple[int, ...], Sent] = {(kind.value,): kind for kind in Sent}
        labels = [Label(kinds.get(vote.note, Sent.FINAL), vote.weight, vote.check) for vote in votes]
        return self.stream.judge(result.operation.round, labels)

    def _encode(self, values: Values, plan: Plan, label: Label, may_borrow: bool) -> Term:
        note = (label.sent.value,) if self.stream else ()
        if not label.weight:
            return Term(plan, [], 0.0, note=note)
        earlier = [term for term in self._in_flight if term.plan is plan and term.weight]
        must_copy = isinstance(values, np.ndarray) and not may_borrow
        norms = [0.0] * len(plan.chunks)
        # Otherwise the workers need not have the same shared weights, which only a joiner takes.
        shared = self.weights.shared if self.stream or self._ordinary is Sent.DIFFERENCES else None

        def encode(item: tuple[int, np.ndarray]) -> Buffer | None:
            number, weights = item
            chunk = plan.chunks[number]
            if not is_finite(weights):
                return None
            if self.growth.limit and not chunk.is_statistic:
                norms[number] = norm(weights) if shared is None else distance(weights, shared[chunk.place])
            if label.sent is not Sent.DIFFERENCES or chunk.is_statistic:
                return chunk.codec.encode(weights.copy() if must_copy else weights)
            in_flight = ((self._sent(term), term.decode(number)) for term in earlier)
            return chunk.codec.encode(self.weights.difference(chunk.span, weights, in_flight))

        payloads: list[Buffer] = []
        with np.errstate(over="ignore", invalid="ignore"):
            for batch in _read_chunks(values, plan):
                encoded = POOL.map(encode, batch)
                payloads += [payload for payload in encoded if payload is not None]
        if len(payloads) < len(plan.chunks):
            return Term(plan, [], 0.0, note=note, is_finite=False)
        if shared is None:
            measure = self.growth.measure_weights(plan.span, math.hypot(*norms))
        else:
            measure = self.growth.measure(plan.span, math.hypot(*norms), label.weight)
        return Term(plan, payloads, label.weight, label.check, note, measure=measure)

    def _apply(self, values: Values, result: Result, sent: Sent | None, is_fresh: bool) -> None:
        """`sent` is None for a void round. `is_fresh`: whether the weights have not changed since they were sent."""
        term, plan, means = result.term, result.term.plan, result.values
        self._in_flight = [one for one in self._in_flight if one is not term]
        if means is None or sent is None:
            return
        are_sent = is_fresh and sent is not Sent.DIFFERENCES and plan.is_exact and bool(term.weight)
        overwrites = are_sent or sent is Sent.FINAL or not term.is_finite

        def apply(number: int) -> None:
            chunk = plan.chunks[number]
            own = None
            if not overwrites and not chunk.is_statistic:
                own = term.decode(number) if term.weight else self.weights.idle_term(chunk.span, sent)
            kind = Sent.FINAL if chunk.is_statistic else sent
            self.weights.apply(values, chunk.span, kind, means[plan.local(chunk)], own)

        for_chunks(values, plan, apply)
        term.payloads, result.values = [], None

    def set_in_flight(self, terms: Sequence[Term]) -> None:
        self._in_flight = list(terms)

    def shared(self) -> Vectors:
        return self.weights.vectors()

    def shared_after(self, results: list[Result]) -> Vectors:
        """A copy of `shared`, as it will be after these results."""
        rule, stream = copy.deepcopy((self.weights, self.stream))
        ahead = WeightChunks(rule, self._ordinary is Sent.DIFFERENCES, self.needs_flush, stream)
        for result in results:
            no_term = Term(result.term.plan, [], 0.0, is_finite=False)
            assert rule.shared is not None, "a stream has shared weights"
            ahead.apply(rule.shared, [replace(result, term=no_term, values=copy.copy(result.values))])
        return rule.vectors()

    def state(self) -> Vectors:
        return self.shared() | ({"stream": self.stream.state} if self.stream else {})

    def load_state(self, vectors: Vectors) -> None:
        self.weights.load(vectors, self._ordinary is Sent.DIFFERENCES)
        if self.stream:
            self.stream.state[:] = vectors.get("stream", 0)
