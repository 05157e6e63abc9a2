"""A synchronous mean that is bitwise equal at all workers, for federated rounds and for `peers.averaging`.

With a lossy codec, a worker sends its difference from a reference that all workers share, usually the previous mean.
What the codec drops stays in a residual, and is added to its next difference (error feedback).
"""

import math
from collections.abc import Callable

import numpy as np

from peers.all_reduce.group import Group
from peers.all_reduce.layout import Plan, Segment
from peers.all_reduce.reducer import Result
from peers.all_reduce.transfer import Term, WeightedReduce
from peers.codecs.feedback import ErrorFeedback
from peers.types import Buffer
from peers.vectors import reduce as robust
from peers.vectors.divergence import Measure
from peers.vectors.pool import POOL

# Returns the shared values from which a chunk is sent as a difference; None to send the chunk itself.
Reference = Callable[[Segment], np.ndarray | None]
# The rules of `peers.vectors.reduce` that work coordinate by coordinate. The others need the norm of a whole
# contribution.
RULES = ("mean", "sum", "median", "trimmed_mean")


def unweighted(rule: str, byzantine: int = 1) -> WeightedReduce:
    """One of `RULES`, for which every contributor counts the same."""
    reduce = robust.ordered_sum if rule == "sum" else robust.build(rule, byzantine)
    return lambda vectors, weights: reduce(vectors)


def no_reference(chunk: Segment) -> None:
    """The `Reference` of values that are changes already, such as gradients."""


def encode_term(
    feedback: ErrorFeedback, plan: Plan, values: np.ndarray, reference: Reference = no_reference, weight: float = 1.0
) -> Term:
    """Encode float32 (plan.span.size,). The payloads of an exact codec may be views of it."""
    is_finite = robust.is_finite(values)
    if not is_finite or not weight:
        return Term(plan, [], 0.0, is_finite=is_finite)
    feedback.reserve(plan.is_exact)

    def encode(chunk: Segment) -> Buffer:
        return feedback.encode(chunk.codec, chunk.span, values[plan.local(chunk)], reference(chunk))

    with np.errstate(over="ignore", invalid="ignore"):
        return Term(plan, POOL.map(encode, plan.chunks), weight)


def add_reference(result: Result, reference: Reference) -> None:
    """Turn the differences in a result into values, in place."""
    plan, values = result.term.plan, result.values

    def add(chunk: Segment) -> None:
        if values is not None and not chunk.codec.is_exact and (known := reference(chunk)) is not None:
            values[plan.local(chunk)] += known

    POOL.map(add, plan.chunks)


def measure(group: Group, term: Term, values: np.ndarray, reference: Reference = no_reference) -> Measure:
    """The measure of a contribution with these values, if the group checks for divergence."""
    plan, growth = term.plan, group.divergence.growth
    if not term.weight or not growth.limit:
        return Measure()
    pairs = ((values[plan.local(one)], reference(one)) for one in plan.chunks if not one.is_statistic)
    norms = (robust.norm(own) if known is None else robust.distance(own, known) for own, known in pairs)
    return (growth.measure_weights if reference is no_reference else growth.measure)(plan.span, math.hypot(*norms))


def reduce_now(group: Group, round: int, term: Term) -> Result:
    """Run one operation to its end. The result does not keep the contribution's memory. Raises as `Group.collect`."""
    group.submit(round, term)
    (result,) = group.collect(round)
    term.payloads = []
    return result
