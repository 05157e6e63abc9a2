"""Cellular coevolution: the grid, the lineage of the generators, and the mixtures."""

from collections import Counter
from collections.abc import Mapping

from degan.reports.blocks import Block, Grid, Heading, Table
from degan.reports.figures import figure, series_of
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix
from degan.reports.sections.tolerant import as_list, as_map, newest_line
from degan.reports.text import percent, short
from degan.settings.schema.modes.cellular import Cellular
from degan.storage.runs.folder import Run
from degan.storage.runs.records import as_count, as_finite


def section(run: Run) -> list[Block]:
    """The cell with the best mixture, and the charts."""
    if not any("g_parent" in newest_line(run, cell) for cell in run.workers):
        return []
    scores = {cell: score for cell, worker in run.workers.items() if (score := worker.last("score")) is not None}
    blocks: list[Block] = [Heading("Cells")]
    if scores:
        best = min(scores, key=lambda cell: scores[cell])
        blocks.append(f"The best mixture is that of cell {best}, at a Fréchet distance of {short(scores[best])}.")
    labels = Labels.of(run.experiment)
    figures = [
        _grid(run, scores),
        _lineage(run),
        figure("Fréchet distance of the mixture", series_of(run, "score"), labels=labels, may_be_log=True),
        figure("Learning rate of the generator", series_of(run, "g_rate"), labels=labels, from_zero=True),
        figure("Learning rate of the discriminator", series_of(run, "d_rate"), labels=labels, from_zero=True),
    ]
    return [*blocks, Grid(figures)]


def _parent(line: Mapping[str, object]) -> tuple[int, int] | None:
    """Cell and generation of the parent of a cell's generator."""
    match [as_count(each) for each in as_list(line.get("g_parent"))]:
        case [int(cell), int(generation)]:
            return cell, generation
    return None


def _tooltip(cell: int, line: Mapping[str, object]) -> str:
    parent = _parent(line)
    if parent is None:
        return f"cell {cell} has no records"
    shares = {other: as_finite(share) for other, share in as_map(line.get("mixture")).items()}
    mixed = ", ".join(f"{percent(share)} of cell {other}" for other, share in shares.items() if share)
    origin = f"cell {cell}: its generator is a child of cell {parent[0]}, generation {parent[1]}"
    return f"{origin}; its mixture: {mixed}" if mixed else origin


def _grid(run: Run, scores: Mapping[int, float]) -> Table | None:
    """The cells in their grid positions, each with the Fréchet distance of its mixture."""
    if run.experiment is None or not isinstance(run.experiment.mode, Cellular):
        return None
    width, height = run.experiment.mode.shape(run.size)
    matrix = Matrix(
        [f"w{row * width}" for row in range(height)],
        [f"+{column}" for column in range(width)],
        {divmod(cell, width): score for cell, score in scores.items() if cell < run.size},
        tips={divmod(cell, width): _tooltip(cell, newest_line(run, cell)) for cell in range(run.size)},
    )
    return matrix.table("The grid", "The distance of each cell's mixture. Hover to see the mixture and the parent.")


def _lineage(run: Run) -> Table | None:
    """For each cell, the fraction of its logged generations whose parent came from each cell."""
    shares = {}
    for cell, worker in run.workers.items():
        parents = [parent[0] for line in worker.lines if (parent := _parent(line))]
        for parent_cell, times in Counter(parents).items():
            if max(cell, parent_cell) < run.size:
                shares[cell, parent_cell] = times / len(parents)
    names = Labels.of(run.experiment).first(run.size)
    aside = "How often the generator of a row's cell was a child of the column's cell, over the logged generations."
    return Matrix(names, names, shares, percent).table("Lineage", aside)
