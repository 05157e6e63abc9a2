"""Finds a worker whose training diverges. No I/O.

`Growth` compares workers. Each contribution is sent with its norm, and with the growth of that norm over its sender's
usual one. A worker has diverged if its growth exceeds the limit, and both are `APART` times the median of the others'.
So a site that always sends larger updates passes, and so does a change at all workers, such as the end of a warm-up.

Honest updates grow too, as when one site unfreezes a layer. So unless the user has set the limit, a sender reports
growth beyond it only for an update that is far larger than the weights themselves.

`Health` compares a worker's weights with its own earlier ones, so it also works during a partition.

The sender measures itself, so this is no defence against a compromised worker; see `peers.vectors.update_filter`.

Invariant: the verdict is a function of one round's measures, so all workers that have them agree.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

import numpy as np

from peers.errors import LeaseExpiredError, MessageError, PeersError
from peers.types import MAX_WEIGHT, Slice
from peers.vectors import reduce

LIMIT, APART = 30.0, 10.0
# A worker's usual norm may itself come from a diverged contribution. So its early contributions are also judged by
# their norm alone.
EARLY_TERMS, EARLY_APART = 16, 1e6
# A first contribution has also diverged if it is `APART` times the initial weights, and so many times the others',
# which are not larger than those weights.
FIRST_APART = 100.0
# Where only the weights' norm is known, an update counts as at least this share of it.
MIN_CHANGE = 0.03
# The usual norm is the largest so far, but follows a rise only by this factor a round.
MAX_RISE = 1.2
# The norm of few values varies more: for this many, the limit is twice as high.
FEW_VALUES = 100
# A worker stops when it diverges so often, each time within `CALM_ROUNDS` of the last.
MAX_RESETS, CALM_ROUNDS = 5, 100
# "Far larger" is this factor: for a network, and for one or two arrays, which may be counts and sums.
FAR_PARAMETERS, FAR_ARRAYS = 10.0, 1e5
# Without a peer's contribution to compare with, weights must grow at least so many times; initial ones as much again.
FAR_ALONE = 100.0
# Weights that begin at zero, such as LoRA's, count as having this magnitude.
MIN_MAGNITUDE = 0.05
# The sound magnitude follows a rise only by this factor a round, so that an explosion cannot raise its own baseline.
# Small weights may rise to the usual magnitude at once.
MAX_WEIGHT_RISE, USUAL_MAGNITUDE = 1.5, 0.5
# A part that has not moved reports this share of the weights, or nobody could judge a peer's explosion in it.
IDLE_SHARE = 0.5
SAMPLED_VALUES = 1024
# A few large values may be variances or counts, but not if they are so many times the others.
MAX_SPREAD = 1e12


class Measure(NamedTuple):
    """A contribution with the norm 0 is not judged.

    Attributes:
        growth: as a multiple of the limit; 0 for a first contribution.
        excess: for a first contribution of more than `APART` times the initial weights, that factor; else 0.
    """

    norm: float = 0.0
    growth: float = 0.0
    is_early: bool = False
    excess: float = 0.0

    @property
    def is_suspect(self) -> bool:
        return self.is_early or self.growth > 1

    def extras(self) -> dict[str, float]:
        """For the header of a message."""
        return {name: float(value) for name, value in self._asdict().items() if value}

    @classmethod
    def of(cls, extras: Mapping[str, float]) -> Measure:
        return cls(extras.get("norm", 0.0), extras.get("growth", 0.0), "is_early" in extras, extras.get("excess", 0.0))


def diverged(measures: Mapping[int, Measure]) -> list[int]:
    """The workers whose contributions must be left out of a round."""
    found = []
    for worker, own in measures.items():
        if own.is_suspect and (others := [one for peer, one in measures.items() if peer != worker and one.norm > 0]):
            norm, growth = median_low(one.norm for one in others), median_low(one.growth for one in others)
            has_grown = own.growth > max(1, APART * growth) and own.norm > APART * norm
            has_exploded = own.excess and own.norm > max(FIRST_APART, own.excess) * norm
            if has_grown or has_exploded or (own.is_early and own.norm > EARLY_APART * norm):
                found.append(worker)
    return found


def unusual(measures: Mapping[int, Measure]) -> list[int]:
    """The workers at the limit of growth, whose contributions count because the weights are not far smaller."""
    usual = [one.norm for one in measures.values() if one.norm > 0 and one.growth < 1]
    return [worker for worker, one in measures.items() if one.growth == 1 and usual and one.norm > APART * max(usual)]


def unusual_warning(worker: int, round: int) -> str:
    return (
        f"warning: in round {round} the update of worker {worker} is unusually large, but counts; if its training "
        "has not changed on purpose, check its learning rate and its data"
    )


def require_finite(weights: np.ndarray) -> np.ndarray:
    """Return a peer's weights, which this worker is about to adopt. Raises MessageError."""
    if not reduce.is_finite(weights):
        raise MessageError("not_finite", "a peer has sent weights with NaN or infinite values")
    return weights


class DivergedError(LeaseExpiredError):
    """This worker must replace its weights by a peer's, because its contribution of `round` has diverged."""

    def __init__(self, message: str = "", round: int = 0):
        super().__init__(message)
        self.round = round


def rms(blocks: Iterable[np.ndarray]) -> float:
    """The root mean square of all values."""
    norm = 0.0
    size = 0
    for block in blocks:
        norm = math.hypot(norm, reduce.norm(block))
        size += block.size
    return norm / math.sqrt(max(1, size))


def bulk_magnitude(values: np.ndarray, sizes: Sequence[int]) -> float:
    """Replaces `rms` where a minority may be of any scale: what 60% of the values reach, and 60% of the tensors."""
    sampled = values[:: values.size // SAMPLED_VALUES | 1]
    by_value = np.sort(np.abs(sampled))
    by_tensor = np.sort([rms([one]) for one in np.split(values, np.cumsum(sizes)[:-1])])
    # A NaN is sorted last.
    return min(float(one[int(0.4 * one.size)]) for one in (by_value, by_tensor)) + float(by_tensor[-1]) / MAX_SPREAD


class Health:
    """Whether one worker's weights are ruined: not finite, or suddenly far larger. It outlives the incarnations.

    A jump that the peers accept in their means is part of the training, and becomes the baseline.

    Attributes:
        far: one of the `FAR_` factors; infinite to check only that the weights are finite.
        delay: after how many rounds the peers have judged all of a step, and their mean has replaced a NaN.
        magnitude: the largest of the sound weights so far.
        has_jumped: whether the weights are `far` times that, or not finite.
    """

    def __init__(self, far: float = FAR_PARAMETERS, delay: int = 1):
        self.far, self.delay = far, delay
        self.adopt(0.0, is_initial=True)

    def adopt(self, magnitude: float, is_initial: bool = False) -> None:
        """Begin with other weights: initial ones, a checkpoint's or a peer's."""
        self.is_ruined = self.has_jumped = not math.isfinite(magnitude)
        self.magnitude = 0.0 if self.is_ruined else magnitude
        self._is_initial = is_initial
        self._ruined_rounds = self._accepted_rounds = 0

    @property
    def needs_reset(self) -> bool:
        """Whether the rounds cannot repair the weights any more."""
        return self.is_ruined and self._ruined_rounds > self.delay

    def condemn(self) -> None:
        """Record that the weights are known to be ruined."""
        self.is_ruined, self._ruined_rounds = True, self.delay + 1

    def ratio(self, magnitude: float) -> float:
        return magnitude / max(self.magnitude, MIN_MAGNITUDE)

    @property
    def _has_no_scale(self) -> bool:
        """Counts begin at zero, and may then be of any size."""
        return self._is_initial and not self.magnitude and self.far >= FAR_ARRAYS

    def inspect(self, magnitude: float) -> None:
        """Judge the current weights."""
        limit = max(self.far, FAR_ALONE) * (FAR_ALONE if self._is_initial else 1)
        self.has_jumped = not self.ratio(magnitude) < self.far
        self.is_ruined = not self.ratio(magnitude) < (math.inf if self._has_no_scale else limit)

    def end_round(self, magnitude: float, is_accepted: bool) -> None:
        """Judge the weights after a round. `is_accepted`: whether peers have averaged them with their own."""
        self.inspect(magnitude)
        self._ruined_rounds = self._ruined_rounds + 1 if self.is_ruined else 0
        self._accepted_rounds = self._accepted_rounds + 1 if self.has_jumped and is_accepted else 0
        # The first steps may take the values to a scale of their own.
        is_settled = (self._is_initial and not self.has_jumped) or self._has_no_scale
        if (is_settled or self._accepted_rounds > self.delay) and 0 < magnitude < math.inf:
            self.adopt(magnitude)
        elif not self.is_ruined:
            highest = max(MAX_WEIGHT_RISE * self.magnitude, MIN_MAGNITUDE if self.has_jumped else USUAL_MAGNITUDE)
            self.magnitude = max(self.magnitude, min(magnitude, highest))


class Growth:
    """One worker's usual norms.

    Attributes:
        limit: 0 turns the check off.
        scale: the `rms` of the initial weights; 0 for values that may legitimately be of any size.
        health: that of the weights to which the contributions belong.
        is_strict: whether growth alone is evidence, because the user has set the limit.
        inspects_first: whether `health` sees the weights before each contribution is measured.
        buffers: the spans that `distance` leaves out.
    """

    def __init__(self, limit: float = 0.0, scale: float = 0.0, health: Health | None = None):
        self.limit, self.scale, self.health = limit, scale, health or Health()
        self.is_strict = limit != LIMIT
        self.inspects_first = False
        self.buffers: Sequence[Slice] = ()
        self._usual: dict[Slice, float] = {}
        self._before_rise: dict[Slice, float] = {}
        self._weights: dict[Slice, float] = {}
        self._warned: set[int] = set()
        self._resets = self._calm_rounds = 0

    def begin(self) -> Growth:
        """Begin an incarnation, which may have other weights. Returns this object."""
        self._weights = {}
        return self

    def set_limit(self, limit: float, is_strict: bool, far: float = FAR_PARAMETERS) -> None:
        """A limit that tolerates more growth than `far` also raises that."""
        self.limit, self.is_strict = limit, is_strict
        self.health.far = max(far, limit or math.inf) if is_strict else far

    def distance(self, span: Slice, values: np.ndarray, other: np.ndarray | None) -> float:
        """Between two versions of a span, or with None from zero."""
        edges = (min(max(edge - span.start, 0), span.size) for one in self.buffers for edge in one)
        bounds = [0, *edges, span.size]
        pieces = (slice(start, stop) for start, stop in zip(bounds[::2], bounds[1::2], strict=True) if start < stop)
        return math.hypot(
            *(reduce.norm(values[one]) if other is None else reduce.distance(values[one], other[one]) for one in pieces)
        )

    def measure(self, span: Slice, norm: float, work: float = 1.0) -> Measure:
        """Record an update's norm. Steps add up roughly as a random walk, so it counts by the root of their number."""
        if not (self.limit and 0 < norm < math.inf and work):
            return self._weigh_evidence(Measure(), span, norm)
        per_step = min(norm / math.sqrt(max(1.0, work)), MAX_WEIGHT)
        self._calm_rounds += 1
        if (usual := self._usual.get(span)) is None:
            measure = self._weigh_evidence(Measure(per_step, 0.0, True, self._excess(span, norm)), span, norm)
            self._usual |= {} if measure.excess else {span: per_step}
            return measure

        self._usual[span], self._before_rise = min(max(usual, per_step), MAX_RISE * usual), {span: usual}
        growth = per_step / usual / self.limit / (1 + FEW_VALUES / span.size)
        return self._weigh_evidence(Measure(per_step, growth, self._calm_rounds <= EARLY_TERMS), span, norm)

    def measure_weights(self, span: Slice, norm: float) -> Measure:
        """Like `measure`, from the norm of the weights: it has changed by no more than the update's."""
        if not (self.limit and self.scale and 0 < norm < math.inf):
            return self.measure(span, norm)._replace(is_early=False)
        initial = self.scale * math.sqrt(span.size)
        before = self._weights.get(span, initial)
        change = abs(norm - before) + MIN_CHANGE * max(before, initial)
        if span in self._weights:
            measure = self.measure(span, change)
        else:
            first = Measure(min(change, MAX_WEIGHT), 0.0, True, self._excess(span, change))
            measure = self._weigh_evidence(first, span, change)
        if measure.growth <= 1 and not measure.excess:
            self._weights[span] = norm
        return measure

    def _excess(self, span: Slice, norm: float) -> float:
        initial = self.scale * math.sqrt(span.size)
        return min(norm / initial, MAX_WEIGHT) if 0 < APART * initial < norm else 0.0

    def _weigh_evidence(self, measure: Measure, span: Slice, norm: float) -> Measure:
        """What to report of an update with this norm, given the weights."""
        health = self.health
        if self.limit and health.needs_reset:
            return Measure(MAX_WEIGHT, MAX_WEIGHT)
        if self.is_strict or not self.limit or not math.isfinite(norm):
            return measure
        if not measure.norm:
            return Measure(min(IDLE_SHARE * max(health.magnitude, MIN_MAGNITUDE) * math.sqrt(span.size), MAX_WEIGHT))
        if self.inspects_first and health.is_ruined:
            return measure._replace(growth=MAX_WEIGHT)

        # A small model may reach its optimum in the first pass, wherever that is.
        far = FAR_PARAMETERS * (1 + FEW_VALUES / span.size if measure.excess else 1)
        if health.ratio(norm / math.sqrt(span.size)) > far and (health.has_jumped or not self.inspects_first):
            return measure
        return Measure(measure.norm, min(measure.growth, 1.0))

    def would_ruin(self, span: Slice, norm: float, is_first: bool) -> bool:
        """For a contribution without a peer's to compare with. One that keeps recurring is part of the training."""
        if not self.limit or self.health.has_jumped or self._resets >= MAX_RESETS:
            return False
        return self.health.ratio(norm / math.sqrt(span.size)) >= max(self.limit, FAR_ALONE ** (1 + is_first))

    def is_first_warning(self, worker: int) -> bool:
        """True once for each worker: an `unusual` update is followed by more of its size."""
        is_first = worker not in self._warned
        self._warned.add(worker)
        return is_first

    @property
    def has_diverged(self) -> bool:
        """Whether this worker's training has diverged since its process began."""
        return self._resets > 0

    def note_diverged(self, measures: Mapping[int, Measure]) -> None:
        """A contribution that has diverged must not become the usual one, also if it was the first."""
        most = EARLY_APART * min((one.norm for one in measures.values() if one.norm > 0), default=math.inf)
        self._usual = {span: norm for span, norm in (self._usual | self._before_rise).items() if norm < most}
        self._resets = 1 + (self._resets if self._calm_rounds < CALM_ROUNDS else 0)
        self._calm_rounds = 0

    def error(self, round: int, measures: Mapping[int, Measure]) -> PeersError:
        """Record that this worker has diverged, and return what ends its incarnation."""
        self.note_diverged(measures)
        self.health.condemn()
        what = f"this worker's training has diverged in round {round}, and its update is left out"
        if self._resets < MAX_RESETS:
            return DivergedError(what, round)
        return PeersError(f"{what}, for the {MAX_RESETS}th time; lower its learning rate, or check its data")


class DivergenceWatch:
    """Judges the rounds of one incarnation. It measures nothing until it gets the worker's `Growth`.

    Attributes:
        growth: measures this worker's contributions, if its peers can judge them.
        health: that of this worker's weights, also if `growth` measures nothing.
        counts: how many contributions were left out, by a reason that names their worker.
    """

    def __init__(self, log: Callable[[str], None]):
        self.growth = Growth()
        self.health = Health()
        self.counts = Counter[str]()
        self._log = log

    def leave_out(self, worker: int, round: int, measures: Mapping[int, Measure]) -> list[int]:
        """Return the peers that have diverged in a round. Raises PeersError if `worker`, which is this one, has."""
        found = diverged(measures)
        if worker in found:
            raise self.growth.error(round, measures)
        for number in found:
            self.counts[f"worker {number} diverged"] += 1
            self._log(f"round {round}: the training of worker {number} has diverged; left out")
        for number in filter(self.growth.is_first_warning, unusual(measures)):
            self._log(unusual_warning(number, round))
        return found
