"""The sections of one experiment's page, and the files beside it for a paper."""

from collections import Counter
from collections.abc import Callable, Iterator

from degan.assemble_outgoing import outgoing_of
from degan.features.privacy import protection
from degan.features.study.records import sites
from degan.features.study.reports import charts, figures, methods, study_table
from degan.features.study.reports.results import Results
from degan.features.verdict import across_sites, verdict_text
from degan.reports.blocks import Block, Cell, Figure, Files, Fold, Grid, Row, Table
from degan.storage.runs import metrics
from degan.utils.atomic import write_atomically

FILES = ("methods.md", "gains.svg", "curves.svg", "curves.csv", "classes.csv", "tests.csv")
PROSE_COLUMNS = ("settings", "data", "remark")


def site_table(results: Results) -> list[Block]:
    table = results.table
    states = Counter(site.state for site in results.study.sites)
    title = "Sites: " + ", ".join(f"{number} {state}" for state, number in states.most_common())
    return [stacked_table(table, title)]


def stacked_table(table: study_table.StudyTable, title: str) -> Table:
    """A table whose rows become lists on a narrow screen, without their empty cells."""
    classes = verdict_text.TONES | {study_table.UNKNOWN: "none"}
    rows: list[Row] = [[name, *(Cell(one, css=classes.get(one, "")) for one in rest)] for name, *rest in table.texts()]
    head: Row = [Cell(title, css="left") if title in PROSE_COLUMNS else title for title in table.head]
    return Table(head, rows, title, table.caption, "stacked")


def overview(results: Results) -> list[Block]:
    if results.settings.run.evaluate_only:
        return []
    main, *others = figures.curves(results)
    return [Grid([figures.gains(results), main, figures.attendance(results), *others], "figures")]


def methods_text(results: Results) -> list[Block]:
    blocks: list[Block] = [Table((), list(methods.paragraphs(results).items()), "Methods", css="prose")]
    settings = results.settings
    # Otherwise the privacy section has this table.
    if not (settings.has_epsilon or settings.privacy.has_secure_sum):
        kinds: list[Row] = [
            [names, f"{content}. Readers: {readers}."]
            for names, content, readers in protection.rows(outgoing_of(settings))
        ]
        blocks.append(Fold("All kinds of message that the settings allow", [Table((), kinds, css="prose")]))
    return blocks


def provenance(results: Results) -> list[Block]:
    """The study's ID, and the digests of its inputs and its models."""
    study = results.study
    model = f"w0/checkpoints/{results.last_step:06d}"
    rows = [
        ["identity", results.settings.security.study or ""],
        *([["digest of the settings and the code", study.experiment]] if study.experiment else []),
        *([f"SHA-256 of {name}", digest] for name, digest in study.digests.items()),
        ["final model", model if (results.run.folder / model).is_dir() else "not in this folder"],
        *(
            [f"digest of the weights at {', '.join(seats)}", one.weights]
            for (one, _), seats in sites.vote(study.sites).seats.items()
        ),
    ]
    files = [name for name in (*study_table.FILES, *FILES) if (results.run.folder / name).is_file()]
    return [Table((), rows, "The study", css="prose"), Files(files) if files else None]


SECTIONS: dict[str, Callable[[Results], list[Block]]] = {
    "sites": site_table,
    "study-figures": overview,
    "study-tests": figures.across,
    "study-classes": lambda results: [figures.by_class(results)],
    "methods": methods_text,
    "study": provenance,
}


def write_files(results: Results) -> None:
    """Write the table and each of `FILES` that has content, and remove the other `FILES`. Raises OSError."""
    folder = results.run.folder
    results.table.write(folder)
    paragraphs = methods.paragraphs(results).items()
    contents = {
        "methods.md": "\n".join(f"**{title}.** {study_table.escape_markdown(text)}\n" for title, text in paragraphs),
        "gains.svg": _svg(figures.gains(results)),
        "curves.svg": _svg(figures.curves(results)[0]),
        "curves.csv": study_table.as_csv(list(_curve_rows(results))),
        "classes.csv": study_table.as_csv(list(_class_rows(results))),
        "tests.csv": study_table.as_csv(list(across_sites.csv_rows(results.tests))),
    }
    for name in FILES:
        if contents[name]:
            write_atomically(folder / name, contents[name])
        else:
            (folder / name).unlink(missing_ok=True)


def _svg(figure: Figure | Table) -> str:
    return charts.standalone_svg(figure.chart, figure.title, figure.legend) if isinstance(figure, Figure) else ""


def _curve_rows(results: Results) -> Iterator[study_table.CsvRow]:
    for site in results.counted:
        for name, points in site.history.curves.items() if site.history else ():
            for step, value in points:
                yield {"site": site.name, "metric": metrics.plain(name), results.settings.unit: step, "value": value}


def _class_rows(results: Results) -> Iterator[study_table.CsvRow]:
    for site in results.counted:
        if (record := site.by_class) is not None:
            for one in record.classes:
                where: study_table.CsvRow = {"site": site.name, results.settings.unit: record.step, "class": one.name}
                yield {
                    **where,
                    "test_samples": one.samples,
                    "metric": record.metric,
                    "value": one.value,
                    "alone": one.alone,
                }
