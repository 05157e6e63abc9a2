"""What each round must return, in plain NumPy and one thread, as the docs and the modules' docstrings describe it.

It uses the codecs, and the bounds and owners of the chunks; nothing else of the product. Each round starts from the
inputs that the workers really had, so errors do not add up. What goes into a lossy codec is computed in float32 and in
worker order, because a different last bit could be rounded to a different step.

A reference has `step(round, inputs, is_synchronous, seen)` and `finish(round, inputs, seen)`, which take and return
vectors by worker, and `join(worker, helper)` and `resume()`. Only where the product promises no more than a bound does
it read `seen`, the workers' outputs, to choose among the results that are allowed. `join` returns the joiner's
values, unless they are its helper's.
"""

import functools
import itertools
from collections import defaultdict
from typing import NamedTuple

import numpy as np

from peers.all_reduce.layout import Plan, Segment
from peers.codecs.base import round_trip
from peers.codecs.differences import REFERENCE_ROUNDS, Content, Differences
from peers.codecs.registry import CODECS
from peers.types import Slice

RAW = CODECS["raw"]


def lossy(codec, values):
    return round_trip(codec, values.copy())


def with_feedback(codec, values, residual):
    """What arrives of `values + residual`. The rest stays in `residual`, unless it is not finite."""
    total = values + residual
    sent = lossy(codec, total)
    residual[:] = np.nan_to_num(total - sent, nan=0, posinf=0, neginf=0)
    return sent


def rounded(draw, values, start=0):
    """A copy of the values from `start` on, as the tensors hold them."""
    if draw.tensors[0].dtype == "float32":
        return values.copy()
    whole = np.zeros(draw.size, np.float32)
    whole[start : start + values.size] = values
    for span, tensor in draw.spans():
        whole[span] = lossy(CODECS.get(tensor.dtype, RAW), whole[span])
    return whole[start : start + values.size]


def is_finite(values):
    return bool(np.isfinite(values).all())


def repaired(values):
    return np.where(np.isfinite(values), values, np.float32(0.5))


def is_close(found, expected):
    return np.array_equal(found, expected) or np.allclose(found, expected, rtol=1e-6, atol=1e-6, equal_nan=True)


def total(vectors):
    return functools.reduce(np.add, vectors)


def aggregate(draw, terms, reduce):
    """Reduce the vectors of some workers."""
    rows = [terms[worker] for worker in sorted(terms)]
    if reduce == "sum":
        return total(rows)
    if reduce == "median":
        return np.median(rows, axis=0)
    if reduce == "trimmed_mean" and (trimmed := min(draw.byzantine, (len(rows) - 1) // 2)):
        rows = np.sort(rows, axis=0)[trimmed:-trimmed]
    if reduce != "weighted":
        return total(rows) / np.float32(len(rows))

    weights = [draw.weights[worker] if draw.weights else 1.0 for worker in sorted(terms)]
    shares = [np.float32(weight / sum(weights)) for weight in weights]
    if len(set(weights)) == 1:
        return total(rows) * shares[0]
    return total([row * share for row, share in zip(rows, shares, strict=True)])


def part_of(draw, round):
    number = (round - 1) % draw.parts
    return slice(draw.size * number // draw.parts, draw.size * (number + 1) // draw.parts)


def plans_of(draw):
    """For each part, its weights in the run's codec, and its buffers in an exact one."""
    codec, plans = draw.build_codec(), []
    weights = sum(tensor.size for tensor in draw.tensors if not tensor.is_buffer)
    for round in range(1, draw.parts + 1):
        part = part_of(draw, round)
        segments = [
            Segment(Slice(part.start, min(part.stop, weights)), codec),
            Segment(Slice(max(part.start, weights), part.stop), codec if codec.is_exact else RAW, True),
        ]
        plans.append(Plan([one for one in segments if one.span.start < one.span.stop], draw.workers))
    return plans


class Reference:
    """All workers of a run.

    Attributes:
        contributors: by worker, those of the latest result that it has applied.
        are_equal: whether all workers must have got bitwise the same from the latest call.
        pending: by worker, for `own: lookahead`.
        collected: the rounds that `due` has returned; the caller empties it.
    """

    def __init__(self, draw):
        self.draw, self.codec = draw, draw.build_codec()
        self.contributors, self.are_equal = {}, False
        self.pending = self.vectors()
        self.in_flight, self.collected = [], []

    def vectors(self):
        return defaultdict(functools.partial(np.zeros, self.draw.size, np.float32))

    def due(self, through):
        """Remove and return the rounds in flight up to this one."""
        due = [one for one in self.in_flight if one.round <= through]
        self.in_flight = self.in_flight[len(due) :]
        self.collected += [one.round for one in due]
        return due

    def resume(self):
        """A checkpoint of an exchange changes no result."""
        self.contributors = {}


# --- all-reduce -------------------------------------------------------------------------------


class Reduced(NamedTuple):
    """One all-reduce. `sent` has the finite terms as they arrive; all vectors have the full size."""

    round: int
    plan: Plan
    sent: dict[int, np.ndarray]
    result: np.ndarray | None

    @property
    def part(self):
        return slice(self.plan.span.start, self.plan.span.stop)


class AllReduce(Reference):
    """Each chunk's owner reduces the terms, and sends the result through the codec with error feedback."""

    def __init__(self, draw):
        super().__init__(draw)
        self.plans = plans_of(draw)
        # By owner and chunk.
        self.owed = {}

    def plan(self, round):
        return self.plans[(round - 1) % len(self.plans)]

    def reduce(self, round, plan, sent, members):
        if not sent:
            return Reduced(round, plan, sent, None)
        result = np.zeros(self.draw.size, np.float32)
        owners = plan.owners({worker: self.draw.shares[worker] for worker in sorted(members)})
        for chunk, owner in zip(plan.chunks, owners, strict=True):
            residual = self.owed.get((owner, chunk.span), np.zeros(chunk.span.size, np.float32))
            self.owed = {key: one for key, one in self.owed.items() if key[1] != chunk.span}
            self.owed[owner, chunk.span] = residual
            result[chunk.place] = self._reduce_chunk(chunk, {one: sent[one][chunk.place] for one in sent}, residual)
        return Reduced(round, plan, sent, result)

    def _reduce_chunk(self, chunk, terms, residual):
        draw, rule = self.draw, self.draw.reduce
        if len(terms) == 1:
            return next(iter(terms.values()))
        if rule == "mean" and draw.exchange == "gradients":
            rule = "sum"
        elif rule == "mean" and (draw.weights or draw.exchange == "values"):
            rule = "weighted"
        mean = aggregate(draw, terms, rule)
        if not chunk.codec.is_exact:
            return with_feedback(chunk.codec, mean, residual)
        if any(len(chunk.codec.encode(term)) == term.nbytes for term in terms.values()):
            return mean

        # Terms that travel in 16 bits get a result that does.
        residual += mean
        mean = rounded(draw, residual, chunk.span.start)
        residual -= mean
        return mean

    def encode(self, plan, values, residual):
        """The term of a sender with error feedback."""
        sent = np.zeros_like(values)
        for chunk in plan.chunks:
            place, codec = chunk.place, chunk.codec
            sent[place] = values[place] if codec.is_exact else with_feedback(codec, values[place], residual[place])
        return sent

    def join(self, worker, helper):
        self.owed = {key: one for key, one in self.owed.items() if key[0] != worker}
        self.contributors.pop(worker, None)


class SynchronousAverage(AllReduce):
    """All get the mean. A lossy codec carries differences from the previous mean, if there is one."""

    def __init__(self, draw):
        super().__init__(draw)
        self.resume()

    def resume(self):
        self.previous, self.residuals, self.owed = None, self.vectors(), {}

    def step(self, round, inputs, is_synchronous, seen):
        plan = self.plans[0].exact() if self.previous is None else self.plans[0]
        base = np.zeros(self.draw.size, np.float32)
        for chunk in plan.chunks:
            if not chunk.codec.is_exact:
                base[chunk.place] = self.previous[chunk.place]
        sent = {w: self.encode(plan, x - base, self.residuals[w]) for w, x in inputs.items() if is_finite(x)}
        result = self.reduce(round, plan, sent, inputs).result

        self.contributors, self.are_equal = dict.fromkeys(inputs, tuple(sent)), bool(sent)
        self.previous = None if result is None else base + result
        return inputs if result is None else dict.fromkeys(inputs, self.previous)

    def finish(self, round, inputs, seen):
        return inputs

    def join(self, worker, helper):
        super().join(worker, helper)
        self.residuals.pop(worker, None)


class ReducedWeights(AllReduce):
    """`weights += mean - sent`, `slack` rounds later; see `peers.all_reduce.rules`."""

    def __init__(self, draw):
        super().__init__(draw)
        self.is_relative = not self.codec.is_exact or draw.slack > draw.parts
        self.agreed = rounded(draw, draw.initial(0))

    def step(self, round, inputs, is_synchronous, seen):
        self.apply(inputs, self.due(round - self.draw.slack))
        plan = self.plan(round)
        sent = {w: self._term(w, plan, x) for w, x in inputs.items() if is_finite(x[part_of(self.draw, round)])}
        self.in_flight.append(self.reduce(round, plan, sent, inputs))
        if is_synchronous:
            self.apply(inputs, self.due(round))
        self.are_equal = is_synchronous and bool(sent) and not self.is_relative and self.draw.parts == 1
        return inputs

    def _term(self, worker, plan, weights):
        term = weights.copy()
        for chunk in plan.chunks:
            if self.is_relative and not chunk.is_statistic:
                difference = weights[chunk.place] - self.agreed[chunk.place]
                for earlier in self.in_flight:
                    if earlier.plan.span == plan.span and worker in earlier.sent:
                        difference -= earlier.sent[worker][chunk.place]
                term[chunk.place] = lossy(chunk.codec, difference)
        return term

    def apply(self, weights, results):
        for _, plan, sent, mean in results:
            self.contributors = dict.fromkeys(weights, tuple(sent))
            for chunk in plan.chunks if sent else ():
                place = chunk.place
                is_difference = self.is_relative and not chunk.is_statistic
                self.agreed[place] = self.agreed[place] + mean[place] if is_difference else mean[place]
                for worker, values in weights.items():
                    if worker in sent and not chunk.is_statistic:
                        values[place] += mean[place] - sent[worker][place]
                    else:
                        values[place] = self.agreed[place]

    def align(self, round, weights):
        """All parts are sent exactly, and replaced by their mean, which includes the corrections in flight."""
        self.in_flight, self.are_equal = [], True
        for plan in self.plans:
            part = slice(plan.span.start, plan.span.stop)
            sent = {worker: values for worker, values in weights.items() if is_finite(values[part])}
            mean = self.reduce(round, plan.exact(), sent, weights).result
            self.contributors = dict.fromkeys(weights, tuple(sent))
            self.are_equal &= bool(sent)
            for values in (self.agreed, *weights.values()) if sent else ():
                values[part] = mean[part]
        return weights

    def finish(self, round, inputs, seen):
        return self.align(round, inputs) if self.is_relative or self.draw.parts > 1 or self.in_flight else inputs

    def join(self, worker, helper):
        super().join(worker, helper)
        return self.agreed if self.is_relative or self.draw.parts > 1 else None


class StaleAverage(ReducedWeights):
    """The workers may begin apart, so differences need a first round that is exact and synchronous."""

    def __init__(self, draw):
        super().__init__(draw)
        self.resume()

    def resume(self):
        self.in_flight, self.owed, self.contributors = [], {}, {}
        self.is_aligned = not self.is_relative

    def step(self, round, inputs, is_synchronous, seen):
        if self.is_aligned:
            return super().step(round, inputs, is_synchronous, seen)
        self.align(round, inputs)
        self.is_aligned = self.are_equal
        return inputs

    def join(self, worker, helper):
        shared = super().join(worker, helper)
        return shared if self.is_aligned else None

    def finish(self, round, inputs, seen):
        self.apply(inputs, self.due(round))
        self.are_equal = False
        return inputs


class ReducedGradients(AllReduce):
    """Each round sends one part of the gradients that have accumulated. Their sum arrives `slack` rounds later."""

    def __init__(self, draw):
        super().__init__(draw)
        self.windows, self.residuals = self.vectors(), self.vectors()
        # By worker: among how many a gradient that is applied at once is shared.
        self.sharers = dict.fromkeys(range(draw.workers), draw.workers)

    def _submit(self, round, plan, members):
        part, sent = slice(plan.span.start, plan.span.stop), {}
        for worker in members:
            if is_finite(self.windows[worker][part]):
                sent[worker] = self.encode(plan, self.windows[worker], self.residuals[worker])
            self.windows[worker][part] = 0
        self.in_flight.append(self.reduce(round, plan, sent, members))

    def step(self, round, inputs, is_synchronous, seen):
        for worker, gradient in inputs.items():
            self.windows[worker] += gradient
            self.pending[worker] += gradient
        self._submit(round, self.plan(round), inputs)
        due = self.due(round if is_synchronous else round - self.draw.slack)
        is_plain = self.draw.parts == 1 and self.codec.is_exact and [one.round for one in due] == [round]
        return self._apply(inputs, due, self.draw.own != "immediate" or is_plain)

    def _apply(self, gradients, results, includes_own):
        is_mean, self.are_equal = self.draw.reduce == "mean", includes_own
        for worker, values in gradients.items():
            if includes_own:
                values[:] = 0
            for one in results:
                self.contributors[worker] = tuple(one.sent)
                if one.sent:
                    own = one.sent.get(worker, 0)
                    self.sharers[worker] = len(one.sent)
                    self.pending[worker] -= own
                    values += one.result / (len(one.sent) if is_mean else 1) if includes_own else one.result - own
            if is_mean and not includes_own:
                values /= self.sharers[worker]
        return gradients

    def finish(self, round, inputs, seen):
        for plan in self.plans:
            self._submit(round, plan.exact(), inputs)
        return self._apply(inputs, self.due(round), self.draw.own != "immediate")

    def join(self, worker, helper):
        super().join(worker, helper)
        for vectors in (self.windows, self.residuals, self.pending):
            vectors.pop(worker, None)
        self.sharers[worker] = self.draw.workers


# --- the direct route -------------------------------------------------------------------------


class Published(NamedTuple):
    """One round's part of each worker, as its readers decode it.

    Attributes:
        bases: for differences, the distinct vectors from which they are taken; else None.
        moved: by worker, the corrections since: of its weights, and of its agreed weights.
    """

    round: int
    part: slice
    sent: dict[int, np.ndarray]
    bases: set[bytes] | None = None
    moved: dict[int, tuple[np.ndarray, np.ndarray]] | None = None

    def finite(self):
        return {worker: values for worker, values in self.sent.items() if is_finite(values)}


class DirectWeights(Reference):
    """`weights += average - own - the corrections since`, `slack` rounds later; see `peers.exchange.parameters`.

    A joiner has the agreed weights, and follows them. A round is skipped if it lacks corrections by other members.
    """

    def __init__(self, draw):
        super().__init__(draw)
        self.agreed = {worker: draw.initial(0) for worker in range(draw.workers)}
        self.members, self.skipped = set(self.agreed), set()
        # By the start of a part: whether the agreed weights differ, and the round in which they were last replaced.
        self.is_diverged, self.replaced_in = {}, {}
        self.newest = 0

    def _publish(self, round, weights, is_whole):
        part, self.newest = part_of(self.draw, round), round
        if self.is_diverged.pop(part.start, False) or is_whole:
            sent, bases = {worker: values[part].copy() for worker, values in weights.items()}, None
        else:
            sent = {w: lossy(self.codec, values[part] - self.agreed[w][part]) for w, values in weights.items()}
            bases = {self.agreed[worker][part].tobytes() for worker in weights}
        self.in_flight.append(Published(round, part, sent, bases, {}))

    def step(self, round, inputs, is_synchronous, seen):
        self._publish(round, inputs, self.codec.is_exact)
        self._apply(inputs, round if is_synchronous else round - self.draw.slack, round)
        self.are_equal &= self.codec.is_exact and self.draw.parts == 1 and is_synchronous
        return inputs

    def _apply(self, weights, through, overwritten_from):
        self.are_equal = True
        while self.in_flight and self.in_flight[0].round <= through:
            one = self.in_flight.pop(0)
            if len(one.bases or ()) > 1 and one.round > self.replaced_in.get(one.part.start, 0):
                self.is_diverged[one.part.start] = True
            if set(one.sent) != self.members:
                self.members = set(one.sent)
                self.skipped |= {other.round for other in (one, *self.in_flight) if other.moved}
            if not one.finite() or (one.round in self.skipped and (one.bases or one.round < overwritten_from)):
                self.are_equal = False
                continue
            if not one.bases:
                self.replaced_in[one.part.start] = self.newest
            average = aggregate(self.draw, one.finite(), self.draw.reduce)
            for worker, values in weights.items():
                self._correct(worker, values[one.part], one, average, one.round >= overwritten_from)

    def _correct(self, worker, values, one, average, is_unchanged):
        agreed, (moved, agreed_moved) = self.agreed[worker][one.part], one.moved.get(worker, (0, 0))
        if (own := one.sent.get(worker)) is None:
            own, moved = 0 if one.bases else agreed.copy(), agreed_moved
        if not one.bases:
            agreed[:] = average
        if not is_finite(own) or (is_unchanged and not one.bases):
            values[:], own = agreed, 0
            if not one.bases:
                return

        change, agreed_change = average - own - moved, average - agreed_moved if one.bases else 0
        values += change
        agreed += agreed_change
        for later in self.in_flight:
            if later.part == one.part:
                moved, agreed_moved = later.moved.get(worker, (0, 0))
                later.moved[worker] = moved + change, agreed_moved + agreed_change

    def finish(self, round, inputs, seen):
        for later in range(round + 1, round + 1 + self.draw.parts):
            self._publish(later, inputs, True)
        self._apply(inputs, self.newest, round + 1)
        return inputs

    def join(self, worker, helper):
        self.agreed[worker] = self.agreed[helper].copy()
        for one in self.in_flight:
            if helper in one.moved:
                one.moved[worker] = one.moved[helper]
        is_plain = self.codec.is_exact and self.draw.parts == 1 and not self.draw.slack
        return None if is_plain else self.agreed[worker]


class DirectGradients(Reference):
    """Each round sends one part of the gradients that have accumulated; see `peers.exchange.gradients`."""

    def __init__(self, draw):
        super().__init__(draw)
        self.windows, self.residuals = self.vectors(), self.vectors()
        self.published = {}
        # By worker and peer: the last round that has been applied.
        self.applied = {worker: dict.fromkeys(range(draw.workers), 0) for worker in range(draw.workers)}
        # By joiner: the round after which it publishes.
        self.since = defaultdict(int)

    def _publish(self, round, members):
        part, sent = part_of(self.draw, round), {}
        for worker in members:
            sent[worker] = with_feedback(self.codec, self.windows[worker][part], self.residuals[worker][part])
            self.windows[worker][part] = 0
        self.published[round] = Published(round, part, sent)
        self.in_flight.append(self.published[round])

    def step(self, round, inputs, is_synchronous, seen):
        for worker, gradient in inputs.items():
            self.windows[worker] += gradient
            self.pending[worker] += gradient
        self._publish(round, inputs)
        return self._apply(inputs, round, round if is_synchronous else round - self.draw.slack, seen)

    def finish(self, round, inputs, seen):
        last = round + self.draw.parts - 1
        for later in range(round + 1, last + 1):
            self._publish(later, inputs)
        return self._apply(inputs, last, last, seen)

    def _apply(self, gradients, round, through, seen):
        self.are_equal = self.draw.own != "immediate"
        if not self.are_equal:
            return {w: self._add_arrived(w, x, round, through, seen[w]) for w, x in gradients.items() if w in seen}

        result = np.zeros(self.draw.size, np.float32)
        for one in self.due(through):
            if one.finite():
                result[one.part] += aggregate(self.draw, one.finite(), self.draw.reduce)
            for worker in one.sent:
                if one.round > self.since[worker]:
                    self.pending[worker][one.part] -= one.sent[worker]
        return dict.fromkeys(gradients, result)

    def _add_arrived(self, worker, values, round, through, seen):
        """The peers' parts count on arrival: each once, in order, and none later than the bound allows."""
        accepted, rejected = set(), set()
        for peer in set(range(self.draw.workers)) - {worker}:
            before = self.applied[worker][peer]
            newest = round if seen.applied is None else max(before, seen.applied.get(peer, 0))
            late = [one for one in range(newest + 1, through + 1) if peer in self.published[one].sent]
            assert newest <= round and not late, f"worker {worker} has applied worker {peer} up to round {newest}"
            for one in (self.published[number] for number in range(before + 1, newest + 1)):
                if peer in one.finite():
                    values[one.part] += one.sent[peer]
                if peer in one.sent:
                    (accepted if peer in one.finite() else rejected).add(peer)
            self.applied[worker][peer] = newest
        if self.draw.reduce == "sum":
            return values

        # Within the bound, a worker may not know yet that a peer has died or joined.
        counts = [len(self.published[one].sent) for one in range(max(1, through), round + 1)]
        means = [values / max(1, count - len(rejected - accepted)) for count in counts]
        return next((mean for mean in means if is_close(seen.values, mean)), means[-1])

    def join(self, worker, helper):
        for vectors in (self.windows, self.residuals, self.pending):
            vectors.pop(worker, None)
        self.since[worker] = max(self.published)
        self.applied[worker] = self.applied[helper] | {helper: self.since[worker]}


class DirectAverage(Reference):
    """`values += average of the decoded vectors - own decoded vector`; see `peers.neighbours.differences`.

    A worker takes a recent state of each neighbour, so the reference looks for rounds that explain its result.
    """

    def __init__(self, draw):
        super().__init__(draw)
        self.differences = Differences(self.codec, [(tensor.size, Content.FLOATS) for tensor in draw.tensors])

    def publish(self, start, inputs):
        """The public vector of each round of one incarnation, which began with the values `start`."""
        if self.codec.is_exact:
            return inputs
        public, base = {}, np.nan_to_num(lossy(CODECS["bfloat16"], start))
        for age, (round, values) in enumerate(sorted(inputs.items())):
            public[round] = self.differences.decoded(self.differences.encode(values, base), base)
            if age and not age % REFERENCE_ROUNDS:
                base = np.nan_to_num(lossy(CODECS["bfloat16"], public[round]))
        return public

    def explains(self, found, values, own, offers):
        """Whether one state of each neighbour gives this result. A missing neighbour's weight goes to this worker."""

        def average(states, place):
            return values[place] + sum(state[place] - own[place] for state in states) / self.draw.workers

        likely = (states for states in itertools.product(*offers) if abs(average(states, 0) - found[0]) < 1e-4)
        return any(is_close(found, average(states, ...)) for states in likely)


def reference_of(draw):
    if draw.route == "direct":
        return {"values": DirectAverage, "parameters": DirectWeights, "gradients": DirectGradients}[draw.exchange](draw)
    averaging = StaleAverage if draw.slack else SynchronousAverage
    return {"values": averaging, "parameters": ReducedWeights, "gradients": ReducedGradients}[draw.exchange](draw)
