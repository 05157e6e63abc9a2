"""The files of a comparison: a page, all points as CSV, and the tables as LaTeX and Markdown."""

import csv
import io
import math
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path

from markupsafe import Markup

from degan.features.arena import tables
from degan.features.arena.budget import AXES
from degan.features.arena.cells import AVERAGED, MEAN, MEASURES, OWN, WORST, Point
from degan.features.arena.claims import FAILS, HOLDS, OPEN, TIE_TOLERANCE, evaluate_claims
from degan.features.arena.standings import Standing, Standings
from degan.reports import svg, text
from degan.reports.blocks import Block, Cell, Code, Figure, Grid, Heading, Row, Table
from degan.reports.page import render_page, write_page
from degan.storage.runs.metrics import kind_of, plain
from degan.utils.atomic import write_atomically

PAGE, CSV, LATEX, MARKDOWN = "arena.html", "arena.csv", "arena.tex", "arena.md"
AXIS_TITLES = {"batches": "batches of a worker", "received_bytes": "bytes to a worker", "time_s": "simulated time"}
# The columns of the ranking metric; the column of the mean is named after the metric. Other metrics add their name as a
# prefix.
COLUMNS = {WORST: "worst_worker", AVERAGED: "averaged_model", OWN: "own_data"}
LATEX_ESCAPES = str.maketrans(
    {sign: f"\\{sign}" for sign in "%&#_${}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "µ": r"$\mu$", "–": "--"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "[": "{[}", "]": "{]}"}
)
# A chart whose values span this factor has a logarithmic axis.
LOG_SCALE_MIN_RATIO = 10
MARKDOWN_ESCAPES = str.maketrans({sign: f"\\{sign}" for sign in "\\|<`["})


def write(folder: Path, standings: Standings, command: str) -> None:
    """Write all files. Raises UsageError, OSError."""
    write_page(folder / PAGE, _page(standings, command))
    write_atomically(folder / CSV, _csv(standings))
    write_atomically(folder / LATEX, _latex(standings))
    write_atomically(folder / MARKDOWN, _markdown(standings))


def _markdown(standings: Standings) -> str:
    lines = [tables.caption(standings), ""]
    for head, *rows in (
        tables.score_table(standings),
        tables.cost_table(standings),
        tables.other_metrics_table(standings),
    ):
        for row in (head, ["---"] * len(head), *rows):
            lines.append(f"| {' | '.join(cell.translate(MARKDOWN_ESCAPES) for cell in row)} |")
        lines.append("")
    return "\n".join([*lines, *(f"* {line.translate(MARKDOWN_ESCAPES)}" for line in tables.sentences(standings)), ""])


def _csv(standings: Standings) -> str:
    rows = tables.visible_rows(standings)
    fixed = ["algorithm", "rate", "seed", *AXES, "workers"]
    scores = {}
    for metric in dict.fromkeys([standings.metric, *tables.metric_names(rows)]):
        name = plain(metric)
        for measure in standings.measures:
            prefix = "" if metric == standings.metric else f"{name}_"
            scores[name if measure == MEAN else prefix + COLUMNS[measure]] = measure, metric
    used_columns = {*fixed, *scores, "step", "settings"}
    notes: dict[str, str] = {}
    for name in (names := tables.note_names(rows)):
        column = name
        while column in used_columns or column in notes or (column != name and column in names):
            column = f"note_{column}"
        notes[column] = name

    content = io.StringIO()
    writer = csv.writer(content, lineterminator="\n")
    writer.writerow(map(_escape_formula, [*fixed, *scores, *notes, "step", "settings"]))
    for row in rows:
        label = _escape_formula(row.cell.label)
        settings = tables.settings_text(row)
        for seed, result in enumerate(row.results, start=row.cell.settings.seed):
            for point in result.points:
                work = [f"{value:.12g}" for value in point.work]
                values = [point.scores.get(measure, {}).get(metric) for measure, metric in scores.values()]
                values += map(point.notes.get, notes.values())
                writer.writerow(
                    [label, f"{row.cell.rate:g}", seed, *work, point.workers, *values, point.step, settings]
                )
    return content.getvalue()


def _escape_formula(cell: str) -> str:
    """Escape a cell, so that no spreadsheet reads it as a formula."""
    return f"'{cell}" if cell.startswith(("=", "+", "-", "@", "\t", "\r")) else cell


def _latex(standings: Standings) -> str:
    lines = [r"% Needs \usepackage{booktabs,graphicx}."]
    captions = " ".join([tables.caption(standings), *tables.remarks(standings)]), "The work of the same runs."
    for cells, caption in zip((tables.score_table(standings), tables.cost_table(standings)), captions, strict=True):
        head, *rows = (" & ".join(cell.translate(LATEX_ESCAPES) for cell in row) + r" \\" for row in cells)
        lines += [
            r"\begin{table}",
            rf"\caption{{{caption.translate(LATEX_ESCAPES)}}}",
            r"\resizebox{\linewidth}{!}{%",
            rf"\begin{{tabular}}{{l{'r' * (len(cells[0]) - 1)}}}",
            r"\toprule",
            head,
            r"\midrule",
            *rows,
            r"\bottomrule",
            r"\end{tabular}}",
            r"\end{table}",
        ]
    return "\n".join(lines) + "\n"


def _chart(
    rows: Sequence[Standing],
    axis: str,
    title: str,
    value_of: Callable[[Point], float | None],
    is_fraction: bool = False,
    target: float | None = None,
) -> Markup:
    """Chart the median and the range over the seeds, for each row that has the value."""
    curves, bands = [], []
    for index, row in enumerate(rows):
        curve, band = [], []
        # Under a budget of time the runs of an entry may differ in length.
        for points in zip(*(result.points for result in row.results), strict=False):
            x = statistics.median(getattr(point.work, axis) for point in points)
            values = [value for value in map(value_of, points) if value is not None and math.isfinite(value)]
            if len(values) == len(points) and x > 0:
                curve.append((x, statistics.median(values)))
                band.append((x, min(values), max(values)))
        curves.append((index, row.cell.label, curve))
        if band:
            bands.append((index, band))
    medians = [value for *_, curve in curves for _, value in curve]
    return svg.chart(
        curves,
        x_label=AXIS_TITLES[axis],
        x_text=AXES[axis][1],
        y_text=text.percent if is_fraction else text.short,
        describe=title,
        areas=bands,
        floor=target,
        log=not is_fraction and max(medians, default=0) > LOG_SCALE_MIN_RATIO * min(medians, default=0),
        log_x=axis == "received_bytes",
    )


def _score_figure(standings: Standings, rows: Sequence[Standing], axis: str, measure: str, metric: str) -> Figure:
    title = f"{text.title(metric)}, {MEASURES[measure]}, over {AXES[axis][0]}"
    target = standings.target if (measure, metric) == (standings.measure, standings.metric) else None
    is_fraction = kind_of(metric).unit == "share"
    return Figure(title, _chart(rows, axis, title, lambda point: point.score(measure, metric), is_fraction, target))


def _note_figure(rows: Sequence[Standing], name: str) -> Figure:
    return Figure(name, _chart(rows, "batches", name, lambda point: point.notes.get(name)))


def _table(rows: Sequence[Standing], lines: tables.Lines) -> Table:
    body: list[Row] = [
        [Cell(line[0], line=index, is_strong=row.cell.settings.mode.is_own), *line[1:]]
        for index, (row, line) in enumerate(zip(rows, lines[1:], strict=True))
    ]
    return Table(lines[0], body, css="dense")


def _page(standings: Standings, command: str) -> str:
    rows = tables.visible_rows(standings)
    ranking = standings.measure
    metric = standings.metric
    blocks: list[Block] = [
        Grid([_score_figure(standings, rows, axis, ranking, metric) for axis in AXES], "arena"),
        "Line: median of the seeds. Band: their range. Level line: the target. Point at a row to see its curves.",
        _table(rows, tables.score_table(standings)),
        *tables.remarks(standings),
    ]
    if claims := sorted(evaluate_claims(standings), key=lambda claim: (HOLDS, OPEN, FAILS).index(claim.outcome)):
        lines: list[Row] = [
            [Cell(claim.outcome, is_strong=claim.outcome == HOLDS), f"{claim.sentence} {claim.terms}"]
            for claim in claims
        ]
        meaning = f"A claim holds where its algorithm is ahead by more than {TIE_TOLERANCE:.1%} with every seed."
        blocks += [Heading("Claims"), Table([], lines), f"{meaning} This is about this task; the papers have others."]

    figures = [_score_figure(standings, rows, "batches", one, metric) for one in standings.measures if one != ranking]
    figures += [
        _score_figure(standings, rows, "batches", ranking, one) for one in tables.metric_names(rows) if one != metric
    ]
    figures += [_note_figure(rows, name) for name in tables.note_names(rows)]
    blocks += [
        Heading("Work"),
        _table(rows, tables.cost_table(standings)),
        Heading("Other measures, metrics and notes"),
        _table(rows, tables.other_metrics_table(standings)),
        Grid([figure for figure in figures if figure.chart], "arena"),
    ]
    title = f"Arena: {rows[0].cell.settings.name.removeprefix('arena-')}"
    return render_page(title, tables.caption(standings), "degan arena", [*blocks, Heading("Command"), Code(command)])
