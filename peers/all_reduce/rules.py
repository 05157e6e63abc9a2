"""What a worker sends of its weights or gradients, and how it applies a result `slack` rounds later.

Weights: `weights += mean - sent` keeps the progress made since sending, and the workers' mean. An exact codec sends the
weights themselves. A lossy codec sends `weights - reference - own terms in flight`, and the reference moves by each
mean. What the codec drops stays in the weights, and is part of the next difference (error feedback). An exact codec
does the same if a part is sent again before its mean has arrived, so that no disagreement is corrected twice.

Gradients: as in `peers.exchange.gradients`, but the peers' sum arrives exactly `slack` rounds late.

Invariant: every worker applies round t - slack in round t, so a run without faults is bitwise reproducible.

Sources: those of `peers.exchange.parameters` and `peers.exchange.gradients`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np

from peers.all_reduce.layout import Plan
from peers.all_reduce.mean import FeedbackEncoder
from peers.all_reduce.reducer import Result
from peers.all_reduce.transfer import Term
from peers.exchange import remote
from peers.exchange.pending import PendingGradients
from peers.exchange.remote import Remote
from peers.exchange.window import GradientWindow
from peers.session.states import Vectors
from peers.types import Buffer, Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.pool import POOL
from peers.vectors.reduce import is_finite

# How many chunks are copied from a device at a time.
BATCH_CHUNKS = 32

Values = np.ndarray | Remote
# Submits this round's term. In a synchronous round it returns the results of all pending rounds; otherwise none.
Submit = Callable[[Term], list[Result]]


class Rule(Protocol):
    """One worker's rule."""

    @property
    def needs_flush(self) -> bool:
        """Whether something is left to exchange after a synchronous round; the same at all workers."""

    def run(self, values: Values, plan: Plan, due: list[Result], submit: Submit, is_synchronous: bool) -> None:
        """Apply the results that are due, and submit a term. Changes `values`, and empties `due`."""

    def flush(self, values: Values, plans: Sequence[Plan], submit: Submit) -> None:
        """Exchange all that is left, synchronously, part by part. `plans` have exact codecs."""

    def set_in_flight(self, terms: Sequence[Term]) -> None:
        """Replace the terms whose results will be applied."""

    def shared(self) -> Vectors:
        """The vectors that a joiner needs; not copies."""

    def state(self) -> Vectors:
        """The vectors for a checkpoint, including `shared`; not copies."""

    def load_state(self, vectors: Vectors) -> None:
        """Adopt the vectors of `state` or `shared`."""


def _for_chunks(values: Values, plan: Plan, work: Callable[[int], None]) -> None:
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


class WeightRule:
    """See `Rule`.

    Args:
        reference: the weights that all workers begin with, if differences are sent; copied. Otherwise None.
        needs_flush: whether the workers' weights differ after a synchronous round.
    """

    def __init__(self, reference: np.ndarray | None, needs_flush: bool):
        self._reference = None if reference is None else reference.copy()
        self.needs_flush = needs_flush
        self._in_flight: list[Term] = []

    def run(self, values: Values, plan: Plan, due: list[Result], submit: Submit, is_synchronous: bool) -> None:
        self.apply(values, due)
        # The weights do not change while a synchronous round waits.
        term = self._encode(values, plan, self._reference, may_borrow=is_synchronous)
        self._in_flight.append(term)
        for result in submit(term):
            self._apply(values, result, self._reference, is_fresh=result.term is term)

    def apply(self, values: Values, due: list[Result]) -> None:
        """Apply the results of earlier rounds, and empty the list."""
        while due:
            self._apply(values, due.pop(0), self._reference, is_fresh=False)

    def flush(self, values: Values, plans: Sequence[Plan], submit: Submit) -> None:
        # The mean of the weights includes what the earlier rounds would still correct.
        self._in_flight = []
        for plan in plans:
            result = submit(self._encode(values, plan, None, may_borrow=True))[-1]
            if self._reference is not None and result.values is not None:
                self._reference[plan.span.start : plan.span.stop] = result.values
            self._apply(values, result, None, is_fresh=True)

    def _encode(self, values: Values, plan: Plan, reference: np.ndarray | None, may_borrow: bool) -> Term:
        earlier = [term for term in self._in_flight if term.plan is plan and term.weight]
        must_copy = isinstance(values, np.ndarray) and not may_borrow

        def encode(item: tuple[int, np.ndarray]) -> Buffer | None:
            number, weights = item
            chunk = plan.chunks[number]
            if not is_finite(weights):
                return None
            if reference is None or chunk.is_statistic:
                return chunk.codec.encode(weights.copy() if must_copy else weights)
            difference = weights - reference[chunk.place]
            for term in earlier:
                difference -= term.decode(number)
            return chunk.codec.encode(difference)

        payloads: list[Buffer] = []
        with np.errstate(over="ignore", invalid="ignore"):
            for batch in _read_chunks(values, plan):
                encoded = POOL.map(encode, batch)
                payloads += [payload for payload in encoded if payload is not None]
        return Term(plan, payloads) if len(payloads) == len(plan.chunks) else Term(plan, [], 0.0, is_finite=False)

    def _apply(self, values: Values, result: Result, reference: np.ndarray | None, is_fresh: bool) -> None:
        """`is_fresh`: whether the weights have not changed since they were sent."""
        term, plan, means = result.term, result.term.plan, result.values
        self._in_flight = [one for one in self._in_flight if one is not term]
        if means is None:
            return

        def apply(number: int) -> None:
            chunk = plan.chunks[number]
            mean = agreed = means[plan.local(chunk)]
            if reference is not None and not chunk.is_statistic:
                agreed = reference[chunk.place]
                agreed += mean
            if not term.weight or chunk.is_statistic or is_fresh and reference is None:
                remote.write(values, chunk.span, agreed)
            else:
                correction = term.decode(number)
                remote.add(values, chunk.span, np.subtract(mean, correction, out=correction))

        _for_chunks(values, plan, apply)
        term.payloads, result.values = [], None

    def set_in_flight(self, terms: Sequence[Term]) -> None:
        self._in_flight = list(terms)

    def shared(self) -> Vectors:
        return {} if self._reference is None else {"reference": self._reference}

    state = shared

    def load_state(self, vectors: Vectors) -> None:
        if self._reference is not None:
            self._reference[:] = vectors["reference"]


class GradientRule:
    """See `Rule`. A result is a sum, or a robust aggregate.

    Args:
        size, parts: the number of values in the vector, and of its parts.
        is_delayed: whether this worker's gradient is applied with the others', instead of at once.
        is_mean: whether to divide a result by the number of its contributors.
        sharers: returns the number of workers among which a gradient that is applied at once is shared.
        pending: kept up to date for `own: lookahead`; needs `is_delayed`.
    """

    def __init__(
        self,
        size: int,
        parts: int,
        is_delayed: bool,
        is_mean: bool,
        sharers: Callable[[], int],
        pending: PendingGradients | None = None,
    ):
        self._pending = pending
        self._window = GradientWindow(size, BufferPool(0))
        self._encoder = FeedbackEncoder(size)
        self._is_delayed, self._is_mean, self._sharers = is_delayed, is_mean, sharers
        self.needs_flush = parts > 1
        # Of the latest result; 0 before the first.
        self._contributors = 0

    def run(self, values: Values, plan: Plan, due: list[Result], submit: Submit, is_synchronous: bool) -> None:
        if self._pending is not None:
            self._pending.add(values)
        if not isinstance(values, np.ndarray) or self._window.is_remote:
            outgoing = self._window.accumulate_and_take_remote(plan.span, values)()
        else:
            outgoing = self._window.pass_through(plan.span, values)
        term = self._encoder.encode(plan, outgoing)
        del outgoing
        due += submit(term)
        is_whole_and_fresh = not self.needs_flush and plan.is_exact and len(due) == 1 and due[0].term is term
        self._apply(values, due, self._is_delayed or is_whole_and_fresh)

    def flush(self, values: Values, plans: Sequence[Plan], submit: Submit) -> None:
        left = self._window.state()
        self._window = GradientWindow(values.size, BufferPool(0))
        parts = (self._encoder.encode(plan, left[plan.span.start : plan.span.stop]) for plan in plans)
        self._apply(values, [result for term in parts for result in submit(term)], self._is_delayed)

    def _apply(self, values: Values, results: list[Result], includes_own: bool) -> None:
        """Add the results to this worker's gradient, or replace it by them if they include it."""
        if includes_own and isinstance(values, np.ndarray):
            values[:] = 0
        elif includes_own and not isinstance(values, np.ndarray):
            values.clear(Slice(0, values.size))
        while results:
            self._add(values, results.pop(0), includes_own)

        divisor = self._contributors or self._sharers()
        if includes_own or not self._is_mean or divisor == 1:
            return
        if isinstance(values, np.ndarray):
            values /= np.float32(divisor)
        else:
            values.divide(divisor)

    def _add(self, values: Values, result: Result, includes_own: bool) -> None:
        term, plan, sums = result.term, result.term.plan, result.values
        if self._pending is not None and term.weight:
            for number, chunk in enumerate(plan.chunks):
                self._pending.remove(chunk.span, term.decode(number))
        if sums is None:
            return
        self._contributors = len(result.weights)

        def add(number: int) -> None:
            chunk = plan.chunks[number]
            total = sums[plan.local(chunk)]
            if includes_own and self._is_mean:
                total /= np.float32(self._contributors)
            elif not includes_own and term.weight:
                total -= term.decode(number)
            remote.add(values, chunk.span, total)

        _for_chunks(values, plan, add)
        term.payloads, result.values = [], None

    def set_in_flight(self, terms: Sequence[Term]) -> None:
        pass

    def shared(self) -> Vectors:
        return {}

    def state(self) -> Vectors:
        window = {"window": self._window.state()} if self.needs_flush else {}
        pending = {} if self._pending is None else {"pending": self._pending.values}
        return window | pending | {"residual": self._encoder.residual, "contributors": np.array([self._contributors])}

    def load_state(self, vectors: Vectors) -> None:
        if "window" in vectors:
            self._window.load_state(vectors["window"])
        if "pending" in vectors and self._pending is not None:
            self._pending.values[:] = vectors["pending"]
        if "residual" in vectors:
            self._encoder.residual = vectors["residual"].copy()
            self._contributors = int(vectors["contributors"][0])
