"""Prints the table of figures in benchmarks/algorithms/README.md: `python -m docs.graphs`.

`tests/docs/test_graphs.py` fails where the page has other figures.
"""

from peers.graphs.graph import Graph, build

WORKERS = (16, 64)
# Graphs of about four neighbours, where the kind leaves a choice.
ROWS: dict[str, dict[str, object]] = {
    "ring": {},
    "star": {},
    "torus": {},
    "small_world, degree 4, p 0.2": {"degree": 4, "p": 0.2},
    "regular, degree 4": {"degree": 4},
    "regular, degree 4, dynamic": {"degree": 4, "is_dynamic": True},
    "epidemic, degree 4": {"degree": 4},
    "one_peer_exponential": {},
    "exponential": {},
    "erdos_renyi, p 0.3": {"p": 0.3},
    "complete": {},
}


def table() -> str:
    """The figures of every row as Markdown."""
    head = [
        "graph",
        *(f"{what}, {workers} workers" for workers in WORKERS for what in ("neighbours", "gap", "diameter")),
    ]
    lines = [head, ["---"] * len(head)]
    for name, options in ROWS.items():
        graphs = [build(name.partition(",")[0], workers, **options) for workers in WORKERS]
        lines.append([name, *(figure for graph in graphs for figure in figures(graph))])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def figures(graph: Graph) -> list[str]:
    """Neighbours (fewest to most, in the first round), mean gap and diameter."""
    degrees = sorted(graph.degree(worker) for worker in range(graph.workers))
    spread = f"{degrees[0]}" if degrees[0] == degrees[-1] else f"{degrees[0]} to {degrees[-1]}"
    return [spread, f"{graph.mean_gap():.2g}", str(graph.diameter)]


if __name__ == "__main__":
    print(table(), end="")
