"""Robust aggregation: combines vectors of the same slice so that a few bad ones have limited influence.

| rule          | result | influence of a bad vector |
| ------------- | ------ | ------------------------- |
| mean          | sum in worker order / n | unbounded |
| clipped_mean  | clip every vector to the median norm, then the mean | at most 1/n of that norm |
| median        | the median per coordinate | none beyond the honest vectors, while they are the majority |
| trimmed_mean  | per coordinate the mean without the largest and smallest | none beyond the honest vectors |
| centered_clip | the mean of the vectors around a centre, clipped to a radius | at most radius/n |

Invariants: the result depends only on the vectors and their order, so two workers with the same input get bitwise equal
results. Median and trimmed mean are coordinate-wise, so they do not depend on the number of parts. Neutral settings
(`byzantine` 0, an infinite radius) are bitwise equal to the mean. Every rule runs slice by slice on the thread pool
(`peers.vectors.pool`).

Sources: Yin et al., "Byzantine-Robust Distributed Learning", ICML 2018 (median, trimmed mean); Karimireddy, He, Jaggi,
"Learning from History for Byzantine Robust Optimization", ICML 2021, algorithm 2 (centred clipping). There the centre
starts at the previous aggregate. Here it starts at the median, so that workers keep no state, and the radius adapts to
the data.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from peers.vectors.pool import POOL

BLOCK_VALUES = 16 * 1024
CLIP_ROUNDS = 3

Reduce = Callable[[list[np.ndarray]], np.ndarray]

RULES = ("clipped_mean", "median", "trimmed_mean", "centered_clip")


def build(rule: str, byzantine: int = 1) -> Reduce:
    """Return an aggregation by name. `sum` is handled by the caller, and gives the mean here.

    Args:
        rule: mean, or one of `RULES`.
        byzantine: for trimmed_mean, how many of the vectors may be byzantine.
    """
    match rule:
        case "clipped_mean":
            return clipped_mean
        case "median":
            return median
        case "trimmed_mean":
            return lambda vectors: trimmed_mean(vectors, byzantine)
        case "centered_clip":
            return centered_clip
        case "mean" | "sum":
            return mean
        case _:
            raise ValueError(f"unknown rule {rule!r}; expected one of mean, {', '.join(RULES)}")


def mean(vectors: list[np.ndarray]) -> np.ndarray:
    """Return the mean, summed in the given order so that every worker gets the same result.

    Args:
        vectors: at least one, float32 (size,) each; not changed.

    Returns:
        float32 (size,), a new array.
    """
    result = np.empty_like(vectors[0])

    def work(span: slice) -> None:
        _sum_slice(vectors, span, result)
        result[span] /= np.float32(len(vectors))

    with np.errstate(over="ignore", invalid="ignore"):
        POOL.map_slices(work, result.size)
    return result


def ordered_sum(vectors: list[np.ndarray]) -> np.ndarray:
    """Return the sum in the given order; see `mean` for the arguments."""
    total = np.empty_like(vectors[0])
    with np.errstate(over="ignore", invalid="ignore"):
        POOL.map_slices(lambda span: _sum_slice(vectors, span, total), total.size)
    return total


def _sum_slice(vectors: list[np.ndarray], span: slice, total: np.ndarray) -> None:
    out = total[span]
    if len(vectors) == 1:
        out[:] = vectors[0][span]
        return
    first, second = vectors[0][span], vectors[1][span]
    np.add(first, second, out=out)
    for vector in vectors[2:]:
        out += vector[span]


def weighted_sum(terms: Iterable[tuple[float, np.ndarray]], total: np.ndarray) -> np.ndarray:
    """Compute the weighted sum of vectors in the given order. Equal weights are applied once, to the sum.

    Args:
        terms: weights and vectors, at least one, float32 (size,) each; not changed.
        total: float32 (size,); receives the sum, and is returned. It may be the first vector.
    """
    terms = list(terms)
    (first, vector), *others = terms

    def equally(span: slice) -> None:
        _sum_slice([one for _, one in terms], span, total)
        total[span] *= np.float32(first)

    def unequally(span: slice) -> None:
        out = np.multiply(vector[span], np.float32(first), out=total[span])
        for weight, other in others:
            out += other[span] * np.float32(weight)

    if others and all(weight == first for weight, _ in others):
        with np.errstate(over="ignore", invalid="ignore"):
            POOL.map_slices(equally, total.size)
    else:
        POOL.map_slices(unequally, total.size)
    return total


def weighted_mean(vectors: list[np.ndarray], weights: list[float], out: np.ndarray | None = None) -> np.ndarray:
    """Return the weighted mean, computed as a leader computes it. `out` may be the first or the second vector."""
    total = sum(weights)
    result = np.empty_like(vectors[0]) if out is None else out
    terms = list(zip((one / total for one in weights), vectors, strict=True))
    # The first addition commutes.
    terms[:2] = sorted(terms[:2], key=lambda term: term[1] is not out)
    with np.errstate(over="ignore", invalid="ignore"):
        weighted_sum(terms, result)
    return result


def add_to(values: np.ndarray, change: np.ndarray, weight: float = 1.0) -> None:
    """`values += weight * change`, float32 (size,) each."""

    def work(span: slice) -> None:
        values[span] += change[span] if weight == 1 else change[span] * np.float32(weight)

    POOL.map_slices(work, values.size)


def subtract(values: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Return `values - other`, float32 (size,), without warnings for non-finite results."""
    difference = np.empty_like(values)

    def subtract_slice(span: slice) -> None:
        first, second, out = values[span], other[span], difference[span]
        np.subtract(first, second, out=out)

    with np.errstate(over="ignore", invalid="ignore"):
        POOL.map_slices(subtract_slice, difference.size)
    return difference


def clipped_mean(vectors: list[np.ndarray], factor: float = 1.0, weights: Sequence[float] | None = None) -> np.ndarray:
    """Clip every vector to at most `factor` times the median norm, and return the mean.

    The norm of the result is at most factor x the median norm, and one vector contributes at most 1/n of that. A
    non-finite vector counts as zero.

    Args:
        weights: the vectors' weights, which sum to 1; None for equal weights.
    """
    norms = [norm(vector) for vector in vectors]
    clipped = _clip_norms(vectors, norms, factor * _lower_median(norms))
    if weights is None or len(set(weights)) == 1:
        return mean(clipped)
    return weighted_sum(zip(weights, clipped, strict=True), np.empty_like(vectors[0]))


def median(vectors: list[np.ndarray]) -> np.ndarray:
    """The coordinate-wise median; for an even count, the mean of the middle two.

    If fewer than half of the vectors are bad, every coordinate lies between the smallest and the largest honest value.
    NaN counts as plus infinity.
    """
    half = len(vectors) // 2

    def middle(rows: np.ndarray) -> Any:
        if len(vectors) % 2:
            return rows[half]
        with np.errstate(over="ignore", invalid="ignore"):
            between = (rows[half - 1] + rows[half]) * np.float32(0.5)
        # If the sum of two huge values overflows, keep the median between them.
        return np.clip(between, rows[half - 1], rows[half])

    return _reduce_sorted(vectors, middle)


def trimmed_mean(vectors: list[np.ndarray], byzantine: int = 1) -> np.ndarray:
    """The coordinate-wise mean without the `byzantine` smallest and largest values.

    With at most `byzantine` bad vectors, every coordinate lies between the smallest and the largest honest value, up to
    rounding. Trimming always leaves at least one vector. NaN counts as plus infinity.
    """
    trimmed = min(byzantine, (len(vectors) - 1) // 2)
    if trimmed <= 0:
        return mean(vectors)
    return _reduce_sorted(vectors, lambda rows: mean(list(rows[trimmed : len(vectors) - trimmed])))


def centered_clip(vectors: list[np.ndarray], radius: float | None = None, rounds: int = CLIP_ROUNDS) -> np.ndarray:
    """Centred clipping: `rounds` times, move the centre to the mean of the vectors clipped to `radius` around it.

    A vector moves the result by at most radius / n in each round. A non-finite vector counts as the centre.

    Args:
        radius: None for the median distance from the centre, in each round.
    """
    centre = median(vectors)
    for _ in range(rounds):
        differences = [subtract(vector, centre) for vector in vectors]
        distances = [norm(difference) for difference in differences]
        max_norm = _lower_median(distances) if radius is None else radius
        if all(distance <= max_norm for distance in distances):
            return mean(vectors)
        centre = centre + mean(_clip_norms(differences, distances, max_norm))
    return centre


def norm(values: np.ndarray) -> float:
    """Return the Euclidean norm, which is infinite or NaN if and only if a value is.

    It usually takes one pass over memory. Only if the sum of squares is not finite does a second pass distinguish large
    finite values from non-finite ones.

    Args:
        values: float32 (size,).
    """
    total = _sum_of_squares(lambda span: values[span], values.size)
    if math.isfinite(total):
        return math.sqrt(total)
    largest = float(np.abs(values).max())
    if not math.isfinite(largest):
        return largest
    scaled = values.astype(np.float64) / largest
    return min(largest * math.sqrt(float(np.dot(scaled, scaled))), float(np.finfo(np.float64).max))


def distance(values: np.ndarray, other: np.ndarray) -> float:
    """Return the norm of the difference of two float32 (size,) vectors; non-finite values behave as in `norm`."""
    total = _sum_of_squares(lambda span: values[span] - other[span], values.size)
    return math.sqrt(total) if math.isfinite(total) else norm(subtract(values, other))


def is_finite(values: np.ndarray) -> bool:
    """Whether all values are finite; see `norm`."""
    return math.isfinite(norm(values))


def _sum_of_squares(get_block: Callable[[slice], np.ndarray], size: int) -> float:
    def work(span: slice) -> float:
        block = get_block(span)
        return float(np.dot(block, block))

    total = 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        # Not `sum`, whose rounding depends on the version of Python.
        for squares in POOL.map_slices(work, size):
            total += squares
    return total


def _clip_norms(vectors: list[np.ndarray], norms: list[float], max_norm: float) -> list[np.ndarray]:
    """Clip every vector to the norm `max_norm`. A vector with a smaller norm is returned without a copy."""
    clipped = []
    for vector, vector_norm in zip(vectors, norms, strict=True):
        if not math.isfinite(vector_norm):
            vector = np.zeros_like(vector)
        elif vector_norm > max_norm:
            vector = vector * np.float32(max_norm / vector_norm)
        clipped.append(vector)
    return clipped


def _lower_median(norms: list[float]) -> float:
    """Return the lower median, which is at most an honest norm if at most half are bad. NaN counts as infinite."""
    ascending = sorted(value if math.isfinite(value) else math.inf for value in norms)
    return ascending[(len(norms) - 1) // 2]


def _reduce_sorted(vectors: list[np.ndarray], reduce: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Apply a coordinate-wise rule. `reduce` maps sorted float32 (vectors, block) values to float32 (block,)."""
    result = np.empty_like(vectors[0])

    def work(span: slice) -> None:
        for block, rows in _sorted_blocks([vector[span] for vector in vectors]):
            result[span][block] = reduce(rows)

    POOL.map_slices(work, result.size)
    return result


def _sorted_blocks(vectors: list[np.ndarray]) -> Iterator[tuple[slice, np.ndarray]]:
    """Yield each block's slice and its values sorted per coordinate, in a reused float32 (vectors, block) array.

    Sorts by compare-and-exchange of whole rows (an odd-even transposition network). For 3 to 16 vectors this is 2 to 30
    times faster than numpy's sort along the first axis, which sorts one coordinate at a time.
    """
    count = len(vectors)
    size = vectors[0].size
    block = np.empty((count, min(BLOCK_VALUES, size)), dtype=np.float32)
    lower = np.empty((max(1, count // 2), block.shape[1]), dtype=np.float32)
    for start in range(0, size, BLOCK_VALUES):
        span = slice(start, min(start + BLOCK_VALUES, size))
        rows = block[:, : span.stop - span.start]
        for row, vector in zip(rows, vectors, strict=True):
            row[:] = vector[span]
        np.copyto(rows, np.float32(np.inf), where=np.isnan(rows))
        for turn in range(count):
            left = rows[turn % 2 : count - 1 : 2]
            right = rows[turn % 2 + 1 : count : 2]
            minima = lower[: len(left), : rows.shape[1]]
            np.minimum(left, right, out=minima)
            np.maximum(left, right, out=right)
            left[:] = minima
        yield span, rows
