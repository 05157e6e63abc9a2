"""Builds the workers' graph from the settings of an experiment."""

import functools
import logging
import re

from degan.errors import UsageError
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Epidemic, ErdosRenyi, File, Gossip, Regular, SmallWorld, Torus, Zip
from degan.utils import text_files
from degan.utils.paths import expand
from degan.utils.seeds import spawn_seed
from peers.errors import GraphError
from peers.graphs.edges import Edges
from peers.graphs.graph import Graph
from peers.graphs.graph import build as build_graph
from peers.graphs.graph_file import parse_edges

log = logging.getLogger(__name__)

# The adjacency list of a complete graph of 1,000 workers takes 4 MB.
MAX_FILE_BYTES = 16 * 1024**2


def graph_of(settings: Experiment) -> Graph:
    """Build the communication graph of an experiment.

    Raises:
        UsageError: the graph cannot be built, or a worker has too few neighbours for `zip` noise.
    """
    mode = settings.mode_as(Gossip)
    block = mode.graph
    is_dynamic = isinstance(block, Regular | SmallWorld | ErdosRenyi) and block.dynamic
    seed = block.seed if isinstance(block, Regular | SmallWorld | ErdosRenyi | Epidemic) else None
    try:
        graph = build_graph(
            kind_of(block),
            settings.workers,
            degree=block.degree if isinstance(block, Regular | SmallWorld | Epidemic) else None,
            p=block.p if isinstance(block, SmallWorld | ErdosRenyi) else None,
            seed=spawn_seed(settings.seed if seed is None else seed, "graph"),
            listed=_read_edge_file(block.path, settings.workers) if isinstance(block, File) else None,
            shape=block.shape if isinstance(block, Torus) else None,
            is_dynamic=is_dynamic,
            weights=mode.weights,
        )
    except GraphError as error:
        raise UsageError(f"mode.{error}") from None

    if isinstance(mode.noise, Zip) and not mode.noise.own_noise:
        low_degree_workers = [worker for worker in range(settings.workers) if graph.degree(worker) < 2]
        if low_degree_workers or (is_dynamic and kind_of(block) != "regular"):
            who = f"worker {low_degree_workers[0]} has" if low_degree_workers else "a worker may have"
            raise UsageError(
                f"mode.noise.kind: zip needs at least two neighbours for its noise to cancel, but {who} only one; set "
                "mode.noise.own_noise: true, or choose another graph"
            )
    if graph.is_large and mode.gossip == "chebyshev":
        _warn_slow_spectral_gap(settings.workers)
    return graph


@functools.lru_cache(maxsize=1)
def _warn_slow_spectral_gap(workers: int) -> None:
    """Cached, so that a worker warns once although it builds its graph several times."""
    fix = "mode.gossip: plain starts at once"
    log.warning(
        "mode.gossip: chebyshev needs the spectral gap of %s workers, which may take minutes; %s", f"{workers:,}", fix
    )


def _read_edge_file(path: str, workers: int) -> Edges:
    return _parse_edge_file(
        text_files.read(expand(path, "mode.graph.path"), f"mode.graph: {path}", MAX_FILE_BYTES), workers, path
    )


@functools.lru_cache(maxsize=1)
def _parse_edge_file(content: str, workers: int, path: str) -> Edges:
    """Parse the edges of a graph file; cached, so that a worker warns once."""
    without_comments = re.sub("#.*", "", content)
    parsed = parse_edges(text_files.rows(without_comments, f"mode.graph: {path}", "\t;, "), workers, path)
    if parsed.has_more:
        log.warning("mode.graph: %s: an edge is two workers; further columns, such as weights, are ignored", path)
    return parsed.edges
