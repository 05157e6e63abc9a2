"""Reads a graph from a text file: an edge list or an adjacency list.

A row holds a worker and one or more of its neighbours, such as `0 1` or `0 1 2 5`. Edges are undirected, and may be
listed twice. A row with a single worker adds no edge.

Other programs write edge lists with a weight in a third column, attributes in braces, or a header row. All of these are
ignored. If every row has three integers, the third may be a neighbour or a weight, and the file is refused if both
interpretations connect all workers.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from peers.errors import GraphError
from peers.graphs.edges import Edges, connected_components, format_components

_NUMBER = re.compile(r"[-+]?[0-9]*[.,]?[0-9]+(?:[eE][-+]?[0-9]+)?")
_HEADER_CELL = re.compile(r"(?:source|src|from|node|worker|peer|u|i)[ _]?[01]?", re.IGNORECASE)

Row = tuple[int, list[str]]


class FileEdges(NamedTuple):
    """The edges of a file, each in both directions, and whether columns were ignored."""

    edges: Edges
    has_more: bool


def parse_edges(rows: Iterable[Row], workers: int, name: str) -> FileEdges:
    """Parse the rows of a file into edges.

    Args:
        rows: the line number and the words of each non-empty line.
        name: the file's name, for error messages.

    Raises:
        GraphError: the rows are invalid, or do not connect the workers 0..workers-1.
    """
    rows = list(rows)
    has_attributes = any(cell.startswith("{") and cell != "{}" for _, cells in rows for cell in cells)
    rows = [(line, _without_attributes(cells)) for line, cells in rows]
    pairs = [(line, cells[:2]) for line, cells in rows]
    if rows and _HEADER_CELL.fullmatch(rows[0][1][0]):
        return FileEdges(_parse_adjacency(pairs[1:], workers, name), has_attributes or rows != pairs)
    third = [cells[2] for _, cells in rows if len(cells) == 3]
    if not rows or len(third) < len(rows) or not all(map(_NUMBER.fullmatch, third)):
        return FileEdges(_parse_adjacency(rows, workers, name), has_attributes)
    if not all(map(str.isdigit, third)):
        return FileEdges(_parse_adjacency(pairs, workers, name), True)
    try:
        edges = _parse_adjacency(pairs, workers, name)
    except GraphError:
        return FileEdges(_parse_adjacency(rows, workers, name), False)
    try:
        neighbours = _parse_adjacency(rows, workers, name)
    except GraphError:
        return FileEdges(edges, True)
    if len(neighbours) != len(edges) and not _has_both_directions(rows, neighbours):
        line, cells = rows[0]
        raise GraphError(
            f"graph: {name}, line {line}: {cells[2]} could be a neighbour of {cells[0]} or the weight of an edge; "
            f"write one edge per line, such as: {cells[0]} {cells[1]}"
        )
    return FileEdges(neighbours, False)


def _without_attributes(cells: list[str]) -> list[str]:
    """Drop the attributes in braces that networkx writes after an edge."""
    return cells[: next((place for place, cell in enumerate(cells) if place and cell.startswith("{")), None)]


def _has_both_directions(rows: list[Row], edges: Edges) -> bool:
    """Whether the rows name each edge from both of its workers, as only adjacency lists do."""
    directed_edges = {(int(cells[0]), int(cell)) for _, cells in rows for cell in cells[1:]}
    return len(directed_edges) == len(edges)


def _parse_adjacency(rows: list[Row], workers: int, name: str) -> Edges:
    """Parse rows that contain only worker numbers. Raises GraphError."""
    pairs: list[tuple[int, int]] = []
    is_listed = np.zeros(workers, dtype=bool)
    for line, cells in rows:
        for cell in cells:
            if not re.fullmatch("[0-9]{1,9}", cell):
                raise GraphError(
                    f"graph: {name}, line {line}: {cell[:20]!r} is not a worker number; "
                    "expected a worker and its neighbours, such as: 0 1 2"
                )
            if int(cell) >= workers:
                raise GraphError(f"graph: {name}, line {line}: worker {int(cell)} is outside 0..{workers - 1}")
        worker, *neighbours = map(int, cells)
        if worker in neighbours:
            raise GraphError(f"graph: {name}, line {line}: worker {worker} is its own neighbour; remove it there")
        pairs += [(worker, neighbour) for neighbour in neighbours]
        is_listed[[worker, *neighbours]] = True
    if not is_listed.all():
        missing = int(np.flatnonzero(~is_listed)[0])
        raise GraphError(
            f"graph: {name} has only {is_listed.sum()} of the {workers} workers, and no worker {missing}; add its edges"
        )
    ends = np.reshape(pairs, (-1, 2))
    edges = Edges(workers, ends, ends[:, ::-1])
    groups = connected_components(edges)
    if len(groups) > 1:
        raise GraphError(f"graph: {name} has {format_components(groups)}; add an edge between them")
    return edges
