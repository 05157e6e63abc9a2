"""The edges of each kind of graph. No I/O.

An edge (i, j) means that worker i's average includes worker j's state. An undirected graph has each edge in both
directions. Memory grows with the number of edges, not with the square of the number of workers.

Invariant: the result depends only on the arguments. Only uniform doubles are drawn from the random generator, because
their stream is the most stable across numpy versions, and every host must draw the same edges.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property

import numpy as np
from numpy.typing import ArrayLike

# How many random edges are tried for swapping ends with an invalid edge. Unless the graph is tiny, over a quarter work.
MAX_SWAP_TRIES = 100
# How many components, and how many workers of each, a message lists.
MAX_SHOWN = 8


class Edges:
    """The edges of a graph, ordered by reader and then by neighbour.

    Args:
        readers, neighbours: broadcastable int arrays with the i and j of each edge. Duplicates and self-loops are
            dropped.

    Attributes:
        readers, neighbours: int (edges,).
        degrees: int (workers,), the number of neighbours of each worker.
        starts: int (workers,), the index of each worker's first edge.
    """

    def __init__(self, workers: int, readers: ArrayLike, neighbours: ArrayLike):
        i, j = np.broadcast_arrays(np.asarray(readers, np.int64), np.asarray(neighbours, np.int64))
        keys = np.sort((i * workers + j)[i != j])
        self.workers = workers
        self.readers, self.neighbours = np.divmod(keys[np.diff(keys, prepend=-1) > 0], workers)
        self.degrees = np.bincount(self.readers, minlength=workers)
        self.starts = np.cumsum(self.degrees) - self.degrees

    def __len__(self) -> int:
        return len(self.readers)

    def __or__(self, other: Edges) -> Edges:
        return Edges(self.workers, np.append(self.readers, other.readers), np.append(self.neighbours, other.neighbours))

    @cached_property
    def reversed(self) -> Edges:
        return Edges(self.workers, self.neighbours, self.readers)

    def to_undirected(self) -> Edges:
        """Return these edges together with their reverses."""
        return Edges(self.workers, [self.readers, self.neighbours], [self.neighbours, self.readers])

    def of(self, worker: int) -> tuple[int, ...]:
        """Return a worker's neighbours in ascending order."""
        start = self.starts[worker]
        return tuple(self.neighbours[start : start + self.degrees[worker]].tolist())

    def rows(self, first: int, end: int) -> np.ndarray:
        """Return the rows `first:end` of the adjacency matrix, bool (end - first, workers)."""
        rows = np.zeros((end - first, self.workers), dtype=bool)
        chosen = slice(*np.searchsorted(self.readers, [first, end]))
        rows[self.readers[chosen] - first, self.neighbours[chosen]] = True
        return rows

    def bfs_levels(self, worker: int, is_reached: np.ndarray) -> Iterator[np.ndarray]:
        """Yield the levels of a breadth-first search from `worker`.

        Args:
            is_reached: bool (workers,), the workers to skip. Each level is added to it.
        """
        frontier = np.array([worker])
        while frontier.size:
            is_reached[frontier] = True
            yield frontier
            degrees = self.degrees[frontier]
            # The indices of all edges of this level: each worker's start plus 0, 1, 2, ...
            edge_indices = np.repeat(self.starts[frontier] - (np.cumsum(degrees) - degrees), degrees) + np.arange(
                degrees.sum()
            )
            near = self.neighbours[edge_indices]
            is_new = ~is_reached[near]
            frontier = np.unique(near[is_new])


def circulant(workers: int, distances: Iterable[int]) -> Edges:
    """Build a circulant graph: worker i reads worker (i + d) mod `workers` for each distance d."""
    ids = np.arange(workers)[:, None]
    return Edges(workers, ids, (ids + np.fromiter(distances, np.int64)) % workers)


def powers_of_two(workers: int) -> list[int]:
    """Return the distances 1, 2, 4, ... below the number of workers; always includes 1."""
    return [2**k for k in range(max(1, (workers - 1).bit_length()))]


def grid(width: int, height: int, offsets: Iterable[tuple[int, int]]) -> Edges:
    """Build a torus with rows of `width` workers, in which each worker reads the workers at these offsets (x, y).

    On a small grid several offsets lead to the same worker, or to itself.
    """
    ids = np.arange(width * height).reshape(height, width)
    return Edges(ids.size, ids, [ids, *(np.roll(ids, (-y, -x), (0, 1)) for x, y in offsets)])


def neighbourhood_offsets(neighbourhood: str, radius: int) -> list[tuple[int, int]]:
    """Return the offsets within `radius`: in Manhattan distance for `von_neumann`, else in Chebyshev distance."""
    sides = range(-radius, radius + 1)
    length: Callable[[Iterable[int]], int] = sum if neighbourhood == "von_neumann" else max
    return [(x, y) for y in sides for x in sides if 0 < length((abs(x), abs(y))) <= radius]


def star(workers: int) -> Edges:
    """Build a star with worker 0 at its centre."""
    return Edges(workers, 0, np.arange(workers)).to_undirected()


def regular(workers: int, degree: int, random: np.random.Generator) -> Edges:
    """Draw a random graph in which every worker has `degree` neighbours; it may be disconnected.

    Each worker has `degree` stubs, which are paired at random. A self-loop or duplicate edge swaps ends with another
    random edge. For a dense graph, the complement is drawn.

    Sources: Bollobas 1980 (random pairing); McKay and Wormald 1990 (edge switching).

    Args:
        degree: 0 to workers - 1; workers x degree is even.
    """
    if degree > (workers - 1) / 2:
        readers, neighbours = np.nonzero(~regular(workers, workers - 1 - degree, random).rows(0, workers))
        return Edges(workers, readers, neighbours)
    while True:
        drawn = _try_pairing(workers, degree, random)
        if drawn is not None:
            return drawn


def _try_pairing(workers: int, degree: int, rng: np.random.Generator) -> Edges | None:
    """Make one attempt for `regular`; None if an invalid edge finds no edge to swap ends with."""

    def key(one: int, other: int) -> int:
        return min(one, other) * workers + max(one, other)

    def is_free(one: int, other: int) -> bool:
        return one != other and key(one, other) not in taken

    ends = np.repeat(np.arange(workers), degree)[_permutation(workers * degree, rng)].reshape(-1, 2)
    keys, firsts = np.unique(ends.min(axis=1) * workers + ends.max(axis=1), return_index=True)
    taken = set(keys.tolist())
    is_good = np.zeros(len(ends), dtype=bool)
    is_good[firsts] = True
    is_good &= ends[:, 0] != ends[:, 1]

    for bad in np.flatnonzero(~is_good):
        one, other = ends[bad].tolist()
        for _ in range(MAX_SWAP_TRIES):
            chosen = int(rng.random() * len(ends))
            first, second = ends[chosen].tolist()
            if is_good[chosen] and is_free(one, first) and is_free(other, second):
                break
        else:
            return None
        taken.remove(key(first, second))
        taken.update((key(one, first), key(other, second)))
        ends[chosen], ends[bad] = (one, first), (other, second)
        is_good[bad] = True
    return Edges(workers, ends, ends[:, ::-1])


def random_ring(workers: int, random: np.random.Generator) -> Edges:
    """Draw a ring in random order: the only connected graph of degree 2."""
    order = _permutation(workers, random)
    return Edges(workers, order, [np.roll(order, 1), np.roll(order, -1)])


def small_world(workers: int, degree: int, p: float, random: np.random.Generator) -> Edges:
    """Draw a ring with `degree / 2` neighbours per side and some randomly rewired edges; it may be disconnected.

    Source: Watts and Strogatz, "Collective dynamics of 'small-world' networks", Nature 1998.

    Args:
        degree: even, at most workers - 1; the mean degree.
        p: the probability of rewiring an edge.
    """
    half = degree // 2
    # Each worker and its neighbours, which a rewired edge must avoid.
    taken = [{(worker + distance) % workers for distance in range(-half, half + 1)} for worker in range(workers)]
    for distance, worker in np.argwhere(random.random((half, workers)) < p).tolist():
        if len(taken[worker]) == workers:
            continue
        # The new end is the k-th of the workers that are not taken.
        new = int(random.random() * (workers - len(taken[worker])))
        for neighbour in sorted(taken[worker]):
            new += neighbour <= new
        old = (worker + distance + 1) % workers
        taken[worker].discard(old)
        taken[old].discard(worker)
        taken[worker].add(new)
        taken[new].add(worker)
    return _from_adjacency_list([list(neighbours) for neighbours in taken])


def erdos_renyi(workers: int, p: float, random: np.random.Generator) -> Edges:
    """Each pair of workers is connected with probability p; the graph may be disconnected."""
    drawn = _from_adjacency_list([np.flatnonzero(random.random(workers) < p) for _ in range(workers)])
    # Each pair has two draws, and only the lower-numbered worker's draw is used.
    is_used = drawn.readers < drawn.neighbours
    return Edges(workers, drawn.readers[is_used], drawn.neighbours[is_used]).to_undirected()


def epidemic(workers: int, degree: int, random: np.random.Generator) -> Edges:
    """Each worker sends its state to `degree` random others; directed.

    Source: de Vos et al., "Epidemic Learning", NeurIPS 2023, algorithm EL-Local.
    """
    distances = np.empty((degree, workers), dtype=np.int64)
    for k, last in enumerate(range(workers - 1 - degree, workers - 1)):
        # Floyd's sampling without replacement, for all workers at once: a repeated number becomes the last one.
        distance = (random.random(workers) * (last + 1)).astype(np.int64)
        distance[(distances[:k] == distance).any(axis=0)] = last
        distances[k] = distance
    ids = np.arange(workers)
    return Edges(workers, (ids + 1 + distances) % workers, ids)


def connected_components(edges: Edges) -> list[tuple[int, ...]]:
    """Return the connected components of an undirected graph, each sorted, ordered by their first worker."""
    groups = []
    is_reached = np.zeros(edges.workers, dtype=bool)
    while not is_reached.all():
        levels = edges.bfs_levels(int(is_reached.argmin()), is_reached)
        groups.append(tuple(np.sort(np.concatenate(list(levels))).tolist()))
    return groups


def format_components(groups: list[tuple[int, ...]]) -> str:
    """Format a graph's first components for a message, as in `2 components: 0, 1, 2 | 3, 4`."""
    shown = [
        ", ".join(map(str, group[:MAX_SHOWN])) + (", ..." if len(group) > MAX_SHOWN else "")
        for group in groups[:MAX_SHOWN]
    ]
    return f"{len(groups)} components: {' | '.join(shown)}{' | ...' if len(groups) > MAX_SHOWN else ''}"


def connected_probability(workers: int, p: float) -> float:
    """Return the probability that `erdos_renyi` draws a connected graph, exact up to rounding.

    In a disconnected graph, worker 0 lies in a connected component of some size k, and all k (workers - k) edges
    between that component and the rest are missing.

    Source: Gilbert, "Random Graphs", Annals of Mathematical Statistics 1959.
    """
    if p >= 1:
        return 1.0
    log_factorials = np.concatenate([[0.0], np.cumsum(np.log(np.arange(1, workers)))])  # log factorials
    connected = np.ones(workers + 1)
    for count in range(2, workers + 1):
        size = np.arange(1, count)
        log_binomials = log_factorials[count - 1] - log_factorials[size - 1] - log_factorials[count - size]
        apart = np.exp(log_binomials + size * (count - size) * np.log1p(-p))
        connected[count] = max(0.0, 1.0 - float(apart @ connected[1:count]))
    return float(connected[workers])


def _permutation(count: int, rng: np.random.Generator) -> np.ndarray:
    """A random permutation of 0..count-1."""
    return np.argsort(rng.random(count), kind="stable")


def _from_adjacency_list(neighbours: Sequence[Sequence[int] | np.ndarray]) -> Edges:
    readers = np.repeat(np.arange(len(neighbours)), [len(some) for some in neighbours])
    return Edges(len(neighbours), readers, np.concatenate(neighbours))
