"""A stream of parameters on the direct route: each worker reads all contributions, and computes their weighted mean.

A contribution's header has its `peers.rules.contributions.Label`. An alignment and the final rounds are sent raw.
"""

import math
from typing import Any

import numpy as np

from peers.exchange.layout import ExchangeLayout
from peers.exchange.parameters import ParameterRule
from peers.exchange.rule import OutgoingPart, Owner, State
from peers.rules.contributions import Contributions, Label
from peers.rules.outer import OuterStep
from peers.rules.remote import Gathered, Remote
from peers.rules.weights import Sent, WeightRule
from peers.types import MAX_WEIGHT, PeerMessage, Slice
from peers.vectors.buffers import MAX_KEPT_BYTES, BufferPool
from peers.vectors.divergence import Measure
from peers.vectors.reduce import Reduce, distance, is_finite, mean, weighted_mean
from peers.vectors.update_filter import UpdateFilter

# An update counts as at least this share of the weights. Beside a mere rounding error, any step would seem to diverge.
ROUNDING = 1e-5


def label_of(message: PeerMessage) -> Label | None:
    """None if the header has no valid label."""
    sent, weight, check = (message.extras.get(key, -1.0) for key in "knb")
    is_valid = sent in tuple(Sent) and 0 <= weight <= MAX_WEIGHT and 0 <= check < 2**32
    return Label(Sent(int(sent)), weight, int(check)) if is_valid else None


class DilocoRule(ParameterRule):
    """See `ParameterRule`. Collect the round that is due before each `offer`, and let the earlier ones be encoded.

    Attributes:
        contributors: the workers in the latest mean.
    """

    def __init__(
        self,
        worker: int,
        layout: ExchangeLayout,
        initial: np.ndarray,
        lag: int,
        outer: OuterStep,
        buffers: BufferPool,
        reduce: Reduce,
        screen: UpdateFilter,
    ):
        rule = WeightRule(initial, outer)
        super().__init__(worker, layout, initial, lag, 0, buffers, reduce, True, screen, rule)
        self._is_relative = lag > layout.schedule.parts or not layout.codec.is_exact
        self._stream = Contributions(rule, layout.schedule.slices, self._is_relative)
        self._work = 1.0
        # A peer's contribution that is too large for the pool holds the mean, and then the contribution that leaves
        # right after it.
        self._spare: np.ndarray | None = None
        self.contributors: tuple[int, ...] = ()

    @property
    def void_rounds(self) -> int:
        return self._stream.void_rounds

    def align(self) -> None:
        """Make each part's next round a plain mean of the weights."""
        self._stream.note_diverged(range(self._schedule.parts))

    def _measure(self, leaving: OutgoingPart) -> None:
        """`offer` has measured the update."""

    def end_pass(self, round: int, work: float) -> None:
        """Note the work of the pass before a round. It has changed the weights since the last `offer`."""
        self._newest, self._work = round, work

    def offer(self, round: int, part: Slice, values: np.ndarray | Remote) -> OutgoingPart:
        self._newest = round
        label = self._stream.final_label if self._is_flushing else self._stream.label(round, self._work)
        spare, self._spare = self._spare, None
        buffer = self._buffers.take(part.size) if spare is None or spare.size < part.size else spare[: part.size]
        earlier = self._outgoing.of(part) if label.sent is Sent.DIFFERENCES else []
        if isinstance(values, np.ndarray):
            weights = values[part.start : part.stop]
        elif isinstance(values, Gathered) and not earlier:
            weights = values.gather(part, buffer)
        else:
            weights = values.read(part)()
        measure = Measure()
        if self.divergence is not None and self.divergence.growth.limit:
            growth, shared = self.divergence.growth, self.weights.shared_in(part)
            update = growth.distance(part, weights, shared)
            update = update and max(update, ROUNDING * growth.distance(part, shared, None))
            measure = growth.measure(part, update, label.weight)
        if label.sent is Sent.DIFFERENCES:
            in_flight = [(own.sent, one.values) for one in earlier if (own := label_of(one)) and own.weight]
            # A contribution that is not finite enters no mean. Subtracted here, it would ruin each later one in turn.
            in_flight = [(sent, term) for sent, term in in_flight if is_finite(term)]
            with np.errstate(over="ignore", invalid="ignore"):
                self.weights.difference(part, weights, in_flight, buffer)
        else:
            buffer[:] = weights
        is_whole = label.sent >= Sent.ALIGNMENT
        extras = dict(zip("knb", map(float, label), strict=True)) | measure.extras()
        return OutgoingPart(round, part, buffer, extras, is_whole, Owner.RULE if is_whole else self._owner)

    def _apply(
        self, round: int, values: np.ndarray | Remote, mine: PeerMessage | None, items: list[PeerMessage]
    ) -> None:
        if mine is None and round <= self._applied:
            # A joiner reads a peer from its beginning if the helper has lost that peer. These steps are in its weights.
            self.counts["late"] += len(items)
            return
        part = self._schedule.slice(round)
        own = None if mine is None else label_of(mine)
        is_final = own is not None and own.sent is Sent.FINAL
        # Workers that finish and workers that continue ignore each other.
        items = [one for one in items if not (label := label_of(one)) or is_final == (label.sent is Sent.FINAL)]
        items = self._without_diverged(round, mine, items)
        terms = self._usable(part, items if mine is None else [*items, mine])
        sent = Sent.FINAL if is_final else self._stream.judge(round, [label for label, _ in terms])
        if sent is None or not terms:
            self.counts["diverged"] += bool(terms)
            return

        vectors = [vector for _, vector in terms]
        if self._reduce is mean:
            theirs = (one for one in vectors[:2] if mine is None or one is not mine.values)
            out = next((one for one in theirs if one.nbytes > MAX_KEPT_BYTES and one.flags.owndata), None)
            average: np.ndarray | None = weighted_mean(vectors, [label.weight for label, _ in terms], out)
            self._spare = out if round < self._newest and not self._is_flushing else None
        else:
            average = self._reduce(vectors) if sent is Sent.DIFFERENCES else self._average(round, vectors, part)
        if average is None or not is_finite(average):
            return

        is_fresh = round == self._newest and sent is not Sent.DIFFERENCES
        term: np.ndarray | None
        if mine is None or own is None or own.sent is not sent or (not own.weight and not is_final):
            term = self.weights.idle_term(part, sent)
        elif is_final or is_fresh or not (math.isfinite(mine.norm) or is_finite(mine.values)):
            term = None
        else:
            # The sender thread may still read this array.
            term = mine.values
        self.weights.apply_in_blocks(values, part, sent, average, term)

    def _usable(self, part: Slice, messages: list[PeerMessage]) -> list[tuple[Label, np.ndarray]]:
        """The contributions that count, in worker order."""
        labelled = []
        for message in sorted(messages, key=lambda one: one.sender):
            label = label_of(message)
            if label is None:
                self.counts["malformed"] += 1
            elif label.weight:
                # Without the gate, a norm only has to be finite.
                if label.sent is not Sent.DIFFERENCES and (self.screen.is_gating or not math.isfinite(message.norm)):
                    message.norm = distance(message.values, self.weights.shared_in(part))
                labelled.append((label, message))
        accepted = self.screen.usable(part, [message for _, message in labelled])
        self.contributors = tuple(sorted(accepted))
        return [(label, message.values) for label, message in labelled if message.sender in accepted]

    def begin_flush(self) -> int:
        parts = super().begin_flush()
        are_equal = parts == 1 and not self._is_relative and self._applied == self._newest
        return 0 if are_equal else parts

    def state(self) -> tuple[State, dict[str, Any]]:
        arrays, values = super().state()
        return arrays | {"stream": self._stream.state}, values

    def load_state(self, arrays: State, values: dict[str, Any]) -> None:
        super().load_state(arrays, values)
        self._stream.state[:] = arrays.get("stream", 0)

    def shared(self) -> tuple[State, dict[str, Any]]:
        arrays, values = super().shared()
        return arrays, values | {"aligns": self._stream.diverged_parts()}

    def load_shared(self, arrays: State, values: dict[str, Any], helper: int, round: int, applied: int) -> None:
        super().load_shared(arrays, values, helper, round, applied)
        self._stream.note_diverged(values.get("aligns", ()))
