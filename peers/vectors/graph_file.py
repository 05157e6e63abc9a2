"""Reads a graph from a text file: an edge list or an adjacency list.

A row holds a worker and one or more of its neighbours, such as `0 1` or `0 1 2 5`. Edges are undirected, and may be
listed twice. A row with a single worker adds no edge.

Other programs write edge lists with a weight in a third column, attributes in braces, or a header row. All of these are
ignored. If every row has three integers, the third may be a neighbour or a weight, and the file is refused if both
interpretations connect all workers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from peers.errors import GraphError
from peers.vectors.edges import Edges, described, pieces

_NUMBER = re.compile(r"[-+]?[0-9]*[.,]?[0-9]+(?:[eE][-+]?[0-9]+)?")
_TITLE = re.compile(r"(?:source|src|from|node|worker|peer|u|i)[ _]?[01]?", re.IGNORECASE)

Row = tuple[int, list[str]]


class FileEdges(NamedTuple):
    """The edges of a file, each in both directions, and whether columns were ignored."""

    edges: Edges
    has_more: bool


def edges_of(rows: Iterable[Row], workers: int, name: str) -> FileEdges:
    """Parse the rows of a file into edges.

    Args:
        rows: the line number and the words of each non-empty line.
        name: the file's name, for error messages.

    Raises:
        GraphError: the rows are invalid, or do not connect the workers 0..workers-1.
    """
    rows = list(rows)
    has_attributes = any(word.startswith("{") and word != "{}" for _, words in rows for word in words)
    rows = [(line, _without_attributes(words)) for line, words in rows]
    pairs = [(line, words[:2]) for line, words in rows]
    if rows and _TITLE.fullmatch(rows[0][1][0]):
        return FileEdges(_edges(pairs[1:], workers, name), has_attributes or rows != pairs)
    third = [words[2] for _, words in rows if len(words) == 3]
    if not rows or len(third) < len(rows) or not all(map(_NUMBER.fullmatch, third)):
        return FileEdges(_edges(rows, workers, name), has_attributes)
    if not all(map(str.isdigit, third)):
        return FileEdges(_edges(pairs, workers, name), True)
    try:
        edges = _edges(pairs, workers, name)
    except GraphError:
        return FileEdges(_edges(rows, workers, name), False)
    try:
        neighbours = _edges(rows, workers, name)
    except GraphError:
        return FileEdges(edges, True)
    if len(neighbours) != len(edges) and not _has_both_directions(rows, neighbours):
        line, words = rows[0]
        raise GraphError(
            f"graph: {name}, line {line}: {words[2]} could be a neighbour of {words[0]} or the weight of an edge; "
            f"write one edge per line, such as: {words[0]} {words[1]}"
        )
    return FileEdges(neighbours, False)


def _without_attributes(words: list[str]) -> list[str]:
    """Drop the attributes in braces that networkx writes after an edge."""
    return words[: next((place for place, word in enumerate(words) if place and word.startswith("{")), None)]


def _has_both_directions(rows: list[Row], edges: Edges) -> bool:
    """Whether the rows name each edge from both of its workers, as only adjacency lists do."""
    named = {(int(words[0]), int(word)) for _, words in rows for word in words[1:]}
    return len(named) == len(edges)


def _edges(rows: list[Row], workers: int, name: str) -> Edges:
    """Parse rows that contain only worker numbers. Raises GraphError."""
    pairs: list[tuple[int, int]] = []
    is_there = np.zeros(workers, dtype=bool)
    for line, words in rows:
        for word in words:
            if not re.fullmatch("[0-9]{1,9}", word):
                raise GraphError(
                    f"graph: {name}, line {line}: {word[:20]!r} is not a worker number; "
                    "expected a worker and its neighbours, such as: 0 1 2"
                )
            if int(word) >= workers:
                raise GraphError(f"graph: {name}, line {line}: worker {int(word)} is outside 0..{workers - 1}")
        worker, *neighbours = map(int, words)
        if worker in neighbours:
            raise GraphError(f"graph: {name}, line {line}: worker {worker} is its own neighbour; remove it there")
        pairs += [(worker, neighbour) for neighbour in neighbours]
        is_there[[worker, *neighbours]] = True
    if not is_there.all():
        missing = int(np.flatnonzero(~is_there)[0])
        raise GraphError(
            f"graph: {name} has only {is_there.sum()} of the {workers} workers, and no worker {missing}; add its edges"
        )
    ends = np.reshape(pairs, (-1, 2))
    edges = Edges(workers, ends, ends[:, ::-1])
    groups = pieces(edges)
    if len(groups) > 1:
        raise GraphError(f"graph: {name} has {described(groups)}; add an edge between them")
    return edges
