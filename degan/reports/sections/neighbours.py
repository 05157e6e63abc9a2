"""A run on a graph: the traffic on its edges, and the distance between the workers' weights."""

import math
from collections.abc import Iterator
from dataclasses import replace

from degan.reports.blocks import Figure, Table
from degan.reports.figures import figure, series_of
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix
from degan.reports.sections.tolerant import as_map, by_peer, newest_line
from degan.reports.text import byte_size, short
from degan.storage.runs.folder import Run
from degan.storage.runs.records import SeriesPoint, as_finite


def charts(run: Run) -> Iterator[Figure | Table | None]:
    """The edges, and the distances between the workers' weights before they are averaged."""
    labels = Labels.of(run.experiment)
    yield _edges(run)
    yield figure("Distance to the neighbours", series_of(run, "distance"), labels=labels, from_zero=True)
    title = f"Distance to the mean of all {labels.worker}s"
    bound = figure(title, {0: consensus_distance_bound(run)}, names={0: "at most"}, labels=labels, from_zero=True)
    if bound is not None:
        yield replace(bound, aside="A bound from the distances between neighbours and the graph's spectral gap.")


def consensus_distance_bound(run: Run) -> list[SeriesPoint]:
    """A bound on the workers' distance to their mean, as a root mean square, at each step that all have logged.

    With symmetric weights w and the gap g, the sum of the squared distances to the mean is at most 1 / (2 g) times the
    sum of w_ij |x_i - x_j|^2 over all i and j. Each worker logs its own term of that sum.
    """
    workers = list(run.workers.values())
    gap = min((worker.last("gap") or 0.0 for worker in workers), default=0.0)
    if run.absent or gap <= 0:
        return []
    distances = [{sample.step: sample for sample in worker.series("distance")} for worker in workers]
    bounds = []
    for step, first in distances[0].items():
        squares = [value**2 for each in distances if step in each and (value := each[step].value) is not None]
        if len(squares) == len(workers):
            bounds.append(SeriesPoint(step, first.seconds, math.sqrt(sum(squares) / (2 * gap * len(squares)))))
    return bounds


def _edges(run: Run) -> Table | None:
    """The bytes that each worker has used from each neighbour, with their mean staleness."""
    sizes = {}
    tips = {}
    for reader in range(run.size):
        for sender, edge in by_peer(newest_line(run, reader).get("neighbours"), run.size).items():
            states, size, ages = (as_finite(as_map(edge).get(key)) for key in ("states", "received_bytes", "staleness"))
            if states and size is not None and ages is not None:
                sizes[reader, sender] = size
                tips[reader, sender] = f"{sender} to {reader}: {byte_size(size)}, {short(ages / states)} rounds old"
    names = Labels.of(run.experiment).first(run.size)
    aside = "Bytes that the row's worker received from the column's worker. Hover to see their age."
    return Matrix(names, names, sizes, byte_size, tips=tips).table("Traffic between workers", aside)
