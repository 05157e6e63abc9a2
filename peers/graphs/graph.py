"""The communication graph: whose states a worker averages in a round, and with which weights.

| kind                 | neighbours of a worker |
| -------------------- | ---------------------- |
| ring                 | the next one on each side |
| torus                | the next one on each of the four sides of a wrapping grid |
| complete             | all others |
| star                 | worker 0; worker 0 has all others |
| regular              | `degree` random ones |
| small_world          | `degree / 2` on each side of a ring; a fraction `p` of these edges is rewired at random |
| erdos_renyi          | each other worker with probability `p` |
| exponential          | those at the distances 1, 2, 4, ... on each side of a ring |
| one_peer_exponential | one, at the distance 1, 2, 4, ... in turn; directed |
| epidemic             | the workers that send to this one; each sends to `degree` random others in a round; directed |
| file                 | as given by an edge list or an adjacency list |

A graph is a pure function of its arguments and the round, so every worker computes the same graph locally. Regular,
small_world and erdos_renyi are drawn once, or redrawn in each round. A disconnected draw is rejected and repeated.

Metropolis weights are 1 / (1 + the larger degree of the two workers), and uniform weights are 1 / (1 + own degree). A
worker's own state gets the remainder up to 1, including the weight of every absent neighbour.

Invariants: a worker's weights sum to 1. The Metropolis weights of an undirected graph are symmetric, even if two
workers miss each other, so averaging preserves the sum over all workers.

Sources: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004 (weights); Ying et al., "Exponential
Graph is Provably Efficient for Decentralized Deep Training", NeurIPS 2021 (exponential graphs; there the static one is
directed); de Vos et al., "Epidemic Learning", NeurIPS 2023 (epidemic, and dynamic regular graphs; there an absent
state's weight is spread over all received states).
"""

import hashlib
import math
import operator
from collections.abc import Callable, Collection
from functools import cached_property, lru_cache, partial, reduce

import numpy as np

from peers.errors import GraphError
from peers.graphs import edges
from peers.graphs.edges import Edges

KINDS = (
    *("ring", "torus", "complete", "star", "regular", "small_world", "erdos_renyi", "exponential"),
    *("one_peer_exponential", "epidemic", "file"),
)
# The kinds whose edges can be drawn once, or redrawn in each round.
RANDOM_KINDS = ("regular", "small_world", "erdos_renyi")
WEIGHTS = ("metropolis", "uniform")
# For an aperiodic graph, the number of rounds used for its diameter, mean gap and digest.
ROUNDS = 16
# How many drawn rounds are cached: enough to span a worker and its neighbours under a small slack.
CACHED_ROUNDS = 16
# A lower probability of drawing a connected graph is refused, because every round would need many draws.
MIN_CONNECTED_PROBABILITY = 0.1
# With more workers, the spectral gap is omitted and a static graph's diameter is only bounded: both take cubic time.
LARGE = 2048
# How many rows of the adjacency matrix the digest holds in memory at once; a multiple of 8.
DIGEST_ROWS = 64

_SEED_SALT = 0x67A9  # keeps this stream of random numbers apart from others drawn from the same seed


class Graph:
    """The graph of the workers; made by `build`. Thread-safe.

    Args:
        draw: a pure function that returns the edges of a round.
        period: the number of rounds after which the edges repeat; None for never.
        is_directed: whether a worker may follow one that does not follow it.
        is_uniform: whether the weights are uniform; else they are Metropolis weights.
    """

    def __init__(
        self,
        workers: int,
        draw: Callable[[int], Edges],
        period: int | None = 1,
        is_directed: bool = False,
        is_uniform: bool = False,
    ):
        self.workers = workers
        self.is_directed = is_directed
        self._period = period
        self._is_uniform = is_uniform
        self._cached_edges = lru_cache(CACHED_ROUNDS)(draw)
        self._cached_row = lru_cache(CACHED_ROUNDS)(self._row)
        self._cached_neighbours = lru_cache(CACHED_ROUNDS)(lambda worker, round: self._edges_at(round).of(worker))

    @property
    def is_dynamic(self) -> bool:
        """Whether the edges change from round to round."""
        return self._period != 1

    # --- the edges of a worker ----------------------------------------------------------------

    def neighbours(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """Return the peers whose states this worker averages in a round, ascending.

        Raises:
            ValueError: the worker number is outside 0..workers-1. All methods that take a worker check this.
        """
        return self._cached_neighbours(self._check_worker(worker), round % self._period if self._period else round)

    def readers(self, worker: int, round: int = 0) -> tuple[int, ...]:
        """Return the peers that average this worker's state in a round, ascending."""
        return self._edges_at(round).reversed.of(self._check_worker(worker))

    def all_neighbours(self, worker: int) -> tuple[int, ...]:
        """The peers that are neighbours of this worker in any round, ascending."""
        if self._period is None:
            return (*range(self._check_worker(worker)), *range(worker + 1, self.workers))
        return self._union.of(self._check_worker(worker))

    def rendezvous_peers(self, worker: int) -> tuple[int, ...]:
        """Return this worker's rendezvous peers, ascending: those that it follows, and those that follow it.

        For a dynamic graph, the first rounds are combined until they connect all workers.
        """
        return self._first.of(self._check_worker(worker))

    def degree(self, worker: int, round: int = 0) -> int:
        return int(self._edges_at(round).degrees[self._check_worker(worker)])

    def weights(self, worker: int, round: int = 0, present: Collection[int] | None = None) -> dict[int, float]:
        """Return the weights of this worker's average, including its own, in worker order. They sum to 1.

        Args:
            present: the peers whose states are available; None for all neighbours. This worker's state gets the
                weights of the absent neighbours.
        """
        if present is None or set(present).issuperset(self.neighbours(worker, round)):
            return self._cached_row(self._check_worker(worker), round % self._period if self._period else round).copy()
        is_present = np.isin(np.arange(self.workers), list(present))
        return self._row(worker, round, is_present)

    def _row(self, worker: int, round: int, is_present: np.ndarray | None = None) -> dict[int, float]:
        row = self._weights(self._check_worker(worker), worker + 1, round, is_present)[0]
        workers = np.flatnonzero(row)
        return dict(zip(workers.tolist(), row[workers].tolist(), strict=True))

    # --- the graph as a whole -----------------------------------------------------------------

    @property
    def is_large(self) -> bool:
        """Whether the graph is too large for `matrix` and the gaps; `diameter` may then be an overestimate."""
        return self.workers > LARGE

    @cached_property
    def is_symmetric(self) -> bool:
        """Whether the weight matrix is static and symmetric."""
        round_edges = self._edges_at(0)
        has_equal_degrees = bool(
            (round_edges.degrees[round_edges.readers] == round_edges.degrees[round_edges.neighbours]).all()
        )
        return not self.is_dynamic and (has_equal_degrees or not self._is_uniform)

    def matrix(self, round: int = 0) -> np.ndarray:
        """float64 (workers, workers): [i, j] is the weight of worker j's state in the average of worker i."""
        return self._weights(0, self.workers, round)

    def spectral_gap(self, round: int = 0) -> float:
        """Return the minimum fraction by which a round reduces the workers' distance from their mean.

        It is 1 minus the second largest eigenvalue modulus of `matrix`, or singular value for a directed graph. A
        dynamic graph's rounds may mix well together although a single one has a gap of 0. An epidemic round shifts the
        mean, and can even increase the distance. For such graphs, see `mean_gap`.
        """
        weights = self.matrix(round)
        if self.is_directed:
            return 1.0 - _contraction(weights)
        # With uniform weights the matrix is not symmetric; this similar matrix is.
        moduli = np.sort(np.abs(np.linalg.eigvalsh(np.sqrt(weights * weights.T))))
        return 1.0 - float(moduli[-2]) if self.workers > 1 else 1.0

    def mean_gap(self) -> float:
        """Return the spectral gap of a static graph that would mix as fast as this graph's sequence of rounds.

        The sequence is one period, or the first `ROUNDS` rounds of an aperiodic graph. The gap is 1 if all workers then
        have the exact mean, as with one_peer_exponential when the number of workers is a power of two.
        """
        if not self.is_dynamic:
            return self.spectral_gap()
        product = np.identity(self.workers)
        rounds = 0
        # Below this distance, only rounding error remains.
        while rounds < (self._period or ROUNDS) and np.linalg.norm(product - product.mean(axis=0)) > 1e-9:
            product = self.matrix(rounds) @ product
            rounds += 1
        return 1.0 - float(_contraction(product) ** (1 / max(1, rounds)))

    @cached_property
    def diameter(self) -> int:
        """The number of rounds until any worker's message has reached every other worker.

        For an aperiodic graph, it is the maximum over messages sent in the first `ROUNDS` rounds. For a large static
        graph, it is twice the eccentricity of worker 0, which is at most twice the true value.
        """
        if self.is_large and not self.is_dynamic:
            levels = self._edges_at(0).bfs_levels(0, np.zeros(self.workers, dtype=bool))
            return 2 * (sum(1 for _ in levels) - 1)
        return max(self.broadcast_rounds(round) for round in range(self._period or ROUNDS))

    def broadcast_rounds(self, round: int = 0) -> int:
        """Return the number of rounds until the messages that all workers send in `round` have reached every worker.

        Each worker forwards every message that it has received.
        """
        ids = np.arange(self.workers)
        # Bit j % 64 of heard[j // 64, i] is set if worker i has the message of worker j.
        heard = np.zeros((self.workers // 64 + 1, self.workers), dtype=np.uint64)
        heard[ids // 64, ids] = np.left_shift(np.uint64(1), (ids % 64).astype(np.uint64))
        everything = np.bitwise_or.reduce(heard, axis=1, keepdims=True)
        rounds = 0
        while (heard != everything).any():
            round_edges = self._edges_at(round + rounds)
            listeners = np.flatnonzero(round_edges.degrees)
            starts = round_edges.starts[listeners]
            for messages in heard:
                messages[listeners] |= np.bitwise_or.reduceat(messages[round_edges.neighbours], starts)
            rounds += 1
        return rounds

    @cached_property
    def digest(self) -> str:
        """A hash of the edges, as 16 hex digits. For an aperiodic graph it covers the first `ROUNDS` rounds."""
        digest = hashlib.sha256(str(self.workers).encode())
        for round in range(self._period or ROUNDS):
            for first in range(0, self.workers, DIGEST_ROWS):
                rows = self._edges_at(round).rows(first, min(first + DIGEST_ROWS, self.workers))
                digest.update(np.packbits(rows).tobytes())
        return digest.hexdigest()[:16]

    def _weights(self, first: int, end: int, round: int, is_present: np.ndarray | None = None) -> np.ndarray:
        """Return the rows `first:end` of `matrix`.

        `is_present`, bool (workers,), marks the available states; None for all.
        """
        round_edges = self._edges_at(round)
        neighbours = round_edges.rows(first, end)
        own_degrees = round_edges.degrees[first:end, None]
        share = 1 / (1 + own_degrees)
        matrix = np.where(
            neighbours, share if self._is_uniform else 1 / (1 + np.maximum(own_degrees, round_edges.degrees)), 0.0
        )
        if is_present is not None:
            matrix[:, ~is_present] = 0.0
        # Summing differences makes the self-weight bitwise equal to the neighbours' weights when all degrees are equal.
        rest = np.where(neighbours, share - matrix, 0.0).sum(axis=1)
        matrix[np.arange(end - first), np.arange(first, end)] = share[:, 0] + rest
        return matrix

    # --- rounds -------------------------------------------------------------------------------

    def _edges_at(self, round: int) -> Edges:
        return self._cached_edges(round % self._period if self._period else round)

    @cached_property
    def _union(self) -> Edges:
        """The edges of all rounds of a period together."""
        return reduce(operator.or_, map(self._edges_at, range(self._period or 1)))

    @cached_property
    def _first(self) -> Edges:
        """The edges, in both directions, of the first rounds that together connect all workers."""
        union = self._edges_at(0).to_undirected()
        for round in range(1, self._period or ROUNDS):
            if len(edges.connected_components(union)) == 1:
                break
            union |= self._edges_at(round).to_undirected()
        return union

    def _check_worker(self, worker: int) -> int:
        if not 0 <= worker < self.workers:
            raise ValueError(f"worker {worker} is outside 0..{self.workers - 1}")
        return worker


def build(
    kind: str,
    workers: int,
    *,
    degree: int | None = None,
    p: float | None = None,
    seed: int = 0,
    listed: Edges | None = None,
    shape: tuple[int, int] | None = None,
    is_dynamic: bool = False,
    weights: str = "metropolis",
) -> Graph:
    """Build a connected graph of the given kind. Arguments that the kind does not use are ignored.

    Args:
        kind: one of `KINDS`.
        workers: the number of workers, at least 1.
        degree: the degree for regular and epidemic, or the mean degree for small_world.
        p: the probability for small_world and erdos_renyi.
        seed: the seed for the random kinds, >= 0.
        listed: the edges for the kind file, from `peers.graphs.graph_file`.
        shape: width and height of a torus; None for the most nearly square shape.
        is_dynamic: whether to redraw a kind in `RANDOM_KINDS` in each round.
        weights: one of `WEIGHTS`. The weights of epidemic are always uniform, because Metropolis weights need an
            undirected graph.

    Raises:
        GraphError: the arguments describe no graph that connects all workers.
    """
    _check(kind, workers, degree, p, is_dynamic, weights)
    is_uniform = weights == "uniform"
    # `_check` has ensured that they are set if the kind needs them.
    degree, p = degree or 0, p or 0.0

    def random(round: int) -> np.random.Generator:
        return np.random.default_rng(np.random.SeedSequence([seed, round, _SEED_SALT]))

    draw: Callable[[np.random.Generator], Edges]
    match kind:
        case "regular":
            draw = partial(edges.random_ring, workers) if degree == 2 else partial(edges.regular, workers, degree)
        case "small_world":
            draw = partial(edges.small_world, workers, degree, p)
        case "erdos_renyi":
            draw = partial(edges.erdos_renyi, workers, p)
        case "epidemic":
            send = partial(edges.epidemic, workers, degree)
            return Graph(workers, lambda round: send(random(round)), None, is_directed=True, is_uniform=True)
        case "one_peer_exponential":
            turns = [edges.circulant(workers, [distance]) for distance in edges.powers_of_two(workers)]
            return Graph(workers, turns.__getitem__, len(turns), is_directed=True, is_uniform=is_uniform)
        case _:
            fixed = _fixed_edges(kind, workers, listed, shape)
            return Graph(workers, lambda round: fixed, is_uniform=is_uniform)
    period = None if is_dynamic else 1
    return Graph(workers, lambda round: _draw_connected(draw, random(round)), period, is_uniform=is_uniform)


def lattice(width: int, height: int, neighbourhood: str, radius: int = 1) -> Graph:
    """Build the graph of a wrapping grid of width x height workers; worker n is at x = n mod width.

    Args:
        neighbourhood: as in `peers.graphs.edges.neighbourhood_offsets`, or `ring`: `radius` workers on each side.
    """
    if neighbourhood == "ring":
        graph_edges = edges.circulant(width * height, [*range(1, radius + 1), *range(-radius, 0)])
    else:
        graph_edges = edges.grid(width, height, edges.neighbourhood_offsets(neighbourhood, radius))
    return Graph(width * height, lambda round: graph_edges)


def _draw_connected(draw: Callable[[np.random.Generator], Edges], random: np.random.Generator) -> Edges:
    """Draw graphs until one is connected."""
    while True:
        graph_edges = draw(random)
        if len(edges.connected_components(graph_edges)) == 1:
            return graph_edges


def _fixed_edges(kind: str, workers: int, listed: Edges | None, shape: tuple[int, int] | None) -> Edges:
    """Return the edges of a deterministic kind. Raises GraphError."""
    match kind:
        case "ring":
            return edges.circulant(workers, [1, -1])
        case "complete":
            return edges.circulant(workers, range(1, workers))
        case "star":
            return edges.star(workers)
        case "exponential":
            near = [distance for distance in edges.powers_of_two(workers) if distance <= workers // 2]
            return edges.circulant(workers, [*near, *(-distance for distance in near)])
        case "torus":
            return edges.grid(*_torus_shape(workers, shape), edges.neighbourhood_offsets("von_neumann", 1))
        case _:
            if listed is None:
                raise GraphError("graph: the kind file needs the edges of a file")
            return listed


def _torus_shape(workers: int, shape: tuple[int, int] | None) -> tuple[int, int]:
    """Width and height of a torus. Raises GraphError."""
    if shape is None:
        height = next(side for side in range(math.isqrt(workers), 0, -1) if workers % side == 0)
        if height == 1 < workers:
            raise GraphError(
                f"graph: {workers} workers cannot form a torus, because {workers} is prime; use a ring, or another "
                "number of workers"
            )
        return workers // height, height
    if min(shape) < 1 or math.prod(shape) != workers:
        raise GraphError(
            f"graph: a torus of shape {shape[0]} x {shape[1]} does not have {workers} workers; change the shape"
        )
    return shape


def _check(kind: str, workers: int, degree: int | None, p: float | None, is_dynamic: bool, weights: str) -> None:
    """Raise GraphError if no graph of this kind exists for these arguments, with any seed."""
    if kind not in KINDS:
        raise GraphError(f"graph: unknown kind {kind!r}; known: {', '.join(KINDS)}")
    if weights not in WEIGHTS:
        raise GraphError(f"graph: unknown weights {weights!r}; known: {', '.join(WEIGHTS)}")
    if workers < 1:
        raise GraphError(f"graph: expected at least 1 worker, not {workers}")
    if is_dynamic and kind not in (*RANDOM_KINDS, "one_peer_exponential", "epidemic"):
        raise GraphError(f"graph: {kind} is the same in every round; only {', '.join(RANDOM_KINDS)} can be dynamic")
    if kind in ("regular", "small_world", "epidemic"):
        _check_degree(kind, workers, degree)
    if kind in ("small_world", "erdos_renyi") and (p is None or not 0 <= p <= 1):
        raise GraphError(f"graph: {kind} needs a probability p from 0 to 1")
    if kind == "erdos_renyi" and p is not None and edges.connected_probability(workers, p) < MIN_CONNECTED_PROBABILITY:
        min_p = next(
            k / 100 for k in range(1, 101) if edges.connected_probability(workers, k / 100) >= MIN_CONNECTED_PROBABILITY
        )
        raise GraphError(
            f"graph: with p {p:g} hardly any random graph of {workers} workers is connected; p must be at least {min_p}"
        )


def _check_degree(kind: str, workers: int, degree: int | None) -> None:
    if degree is None or degree < 1:
        raise GraphError(f"graph: {kind} needs a degree of at least 1")
    if degree >= workers:
        raise GraphError(f"graph: degree {degree} needs at least {degree + 1} workers, but there are {workers}")
    if kind == "small_world" and degree % 2:
        raise GraphError(
            f"graph: the degree of small_world must be even, not {degree}, because half of the neighbours are on each "
            "side"
        )
    if kind == "regular" and workers * degree % 2:
        raise GraphError(
            f"graph: {workers} workers cannot have {degree} neighbours each, because {workers} x {degree} is odd; use "
            f"degree {degree - 1} or {degree + 1}, or one more worker"
        )
    if kind == "regular" and degree == 1 and workers > 2:
        raise GraphError(f"graph: with degree 1 the {workers} workers form pairs that are not connected; use 2 or more")


def _contraction(weights: np.ndarray) -> float:
    """Return the contraction factor: the worst-case ratio of consensus distances after and before one round."""
    return float(np.linalg.norm(weights - weights.mean(axis=0), 2))
