"""Each worker's gain from training together: a summary, a table, and the results by class."""

from collections.abc import Iterator
from pathlib import Path, PurePath

from degan.features.verdict import across_sites as across
from degan.features.verdict import model_advice, model_tests, records, verdict_text
from degan.features.verdict.verdict_text import TONES, Verdicts
from degan.reports.blocks import Block, Cell, Fold, Row, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix, by_position
from degan.reports.sections import attendance
from degan.reports.text import DASH, count, percent
from degan.storage.runs import provenance
from degan.storage.runs.folder import Run, read_latest, worker_folders
from degan.storage.runs.values import Comparison
from degan.utils.logs import Log

# The number of workers shown at the top of the report.
MAX_SHOWN_WORKERS = 4


def advice(run: Run) -> list[Block]:
    """Advice on which model to use for which data, if workers have personal models."""
    verdicts = _by_name(run)
    if not (sentence := model_advice.advice_text(verdicts)):
        return []
    head = (*model_advice.HEAD, f"difference{_unit_suffix(verdicts)} ({verdict_text.INTERVAL})")

    def rows(subset: Verdicts) -> list[Row]:
        return [
            [
                Cell(row.title, tip=verdict_text.sample_size(row.comparison)),
                row.model,
                *verdict_text.both_values(row.comparison),
                Cell("the same model", css="soft") if row.is_same else _difference(row.comparison),
            ]
            for row in model_advice.advice_rows(subset)
        ]

    first = rows(dict(list(verdicts.items())[:MAX_SHOWN_WORKERS]))
    notes = " ".join([*model_advice.notes(verdicts), *_outdated_note(run)])
    blocks: list[Block] = [Table(head, first, sentence, notes, "verdict")] if first else [sentence, notes]
    if len(verdicts) > MAX_SHOWN_WORKERS:
        blocks.append(Fold(f"All {count(len(verdicts))} workers", [Table(head, rows(verdicts), css="verdict")]))
    return blocks


def summary(run: Run) -> list[Block]:
    """The summary and the table; only the summary if there is no verdict."""
    verdicts = _by_name(run)
    if not verdicts:
        return []
    sentence = verdict_text.sentence(verdicts)
    first = dict(list(verdicts.items())[:MAX_SHOWN_WORKERS])
    if not any(verdict.overall for verdict in verdicts.values()):
        return [sentence]

    notes = [
        verdict_text.method(verdicts, Labels.of(run.experiment).worker),
        *verdict_text.cautions(verdicts),
        *_outdated_note(run),
    ]
    head = "tested on", "alone", "together", f"difference{_unit_suffix(verdicts)} ({verdict_text.INTERVAL})"
    table = Table(head, list(_rows(first)), sentence, " ".join(notes), "verdict")
    if len(first) == len(verdicts):
        return [table]
    return [table, Fold(f"All {count(len(verdicts))} workers", [Table(head, list(_rows(verdicts)), css="verdict")])]


def across_sites(run: Run) -> list[Block]:
    """The results of the workers that only test, and each site's lone model on the test data of every site."""
    settings = run.experiment
    if settings is None or run.polled is not None:
        return []
    seats = provenance.seats_of(settings)
    tests = {
        seat: results for worker, seat in enumerate(seats) if (results := model_tests.read(run.folder / f"w{worker}"))
    }
    testers = seats if settings.run.evaluate_only else [seats[worker] for worker in settings.test_workers]
    matrix = across.matrix(tests)
    return [
        across.test_sites_table({seat: tests.get(seat, []) for seat in testers}),
        *([matrix] if matrix else _local_cross_site_table(run)),
    ]


def _local_cross_site_table(run: Run) -> list[Block]:
    """The cross-site matrix from the verdicts, if all sites are on one machine."""
    verdicts = records.parse_all(run.verdicts)
    with_sites = {worker: verdict for worker, verdict in verdicts.items() if verdict.sites}
    first = next((verdict.overall for verdict in verdicts.values() if verdict.overall), None)
    roots = run.experiment.data.site_roots if run.experiment else ()
    if not with_sites or first is None or not roots:
        return []
    short = [PurePath(root).name for root in roots]
    names = dict(enumerate(short if len(set(short)) == len(short) and all(short) else roots))
    samples = {
        site.worker: site.samples for verdict in with_sites.values() for site in verdict.sites if site.worker in names
    }

    def cells(values: dict[int, float | None]) -> list[str]:
        return [DASH if (value := values.get(site)) is None else verdict_text.value(first, value) for site in samples]

    alone = {worker: cells({site.worker: site.alone for site in one.sites}) for worker, one in with_sites.items()}
    together = {worker: cells({site.worker: site.together for site in one.sites}) for worker, one in with_sites.items()}
    rows: list[Row] = [[f"{names.get(worker, worker)} alone", *row] for worker, row in alone.items()]
    if len(set(map(tuple, together.values()))) == 1:
        rows.append([Cell("joint", is_strong=True), *next(iter(together.values()))])
    else:
        rows += [
            [Cell(f"joint, at {names.get(worker, worker)}", is_strong=True), *row] for worker, row in together.items()
        ]
    head = ["model", *(f"{names[site]} ({count(number)})" for site, number in samples.items())]
    aside = f"The {verdict_text.word(first)} of each model on each site's test samples, whose number is in brackets."
    return [Table(head, rows, "Across sites", aside)]


def by_class(run: Run) -> list[Block]:
    """The accuracy of each class, alone and together. These have no intervals, so they are collapsed."""
    names: list[str] = []
    values: list[list[float | None]] = []
    classes: list[str] = []
    for name, verdict in _by_name(run).items():
        classes = classes or [each.name for each in verdict.classes]
        if verdict.classes and len(verdict.classes) == len(classes):
            names += [f"{name} alone", f"{name} together"]
            values += [[each.alone for each in verdict.classes], [each.together for each in verdict.classes]]
    table = Matrix(names, classes, by_position(values), percent, darkest=1.0).table(
        "", "Accuracy. A dash: no test samples."
    )
    return [Fold("The verdict by class", [table])] if table else []


def _by_name(run: Run) -> Verdicts:
    return verdict_text.by_name(records.parse_all(run.verdicts), run.experiment.seats if run.experiment else [])


def _rows(verdicts: Verdicts) -> Iterator[Row]:
    for title, own_classes, comparison in verdict_text.rows(verdicts):
        yield [
            Cell(
                f"{title}: {own_classes}" if own_classes else title,
                tip=verdict_text.sample_size(comparison),
                css="own" if own_classes else "",
            ),
            *verdict_text.both_values(comparison),
            _difference(comparison),
        ]


def _difference(comparison: Comparison) -> Cell:
    text = f"{comparison.outcome} {verdict_text.change(comparison)}"
    return Cell(text, is_strong=True, after=f"({verdict_text.interval(comparison)})", css=TONES[comparison.outcome])


def _unit_suffix(verdicts: Verdicts) -> str:
    return "" if any(verdict.overall and verdict.overall.metric for verdict in verdicts.values()) else " in points"


def _outdated_note(run: Run) -> Iterator[str]:
    """A note if training has continued after a verdict."""
    for worker, verdict in records.parse_all(run.verdicts).items():
        if worker in run.workers and verdict.step < (run.workers[worker].step or 0):
            unit = Labels.of(run.experiment).step
            yield f"This is the verdict of {unit} {count(verdict.step)}; the training has continued since."
            return


def log_verdicts(folder: Path, log: Log) -> None:
    """Log the workers' verdicts on the run's final model, if there are any."""
    verdicts = {worker: one for worker, home in worker_folders(folder).items() if (one := records.read(home))}
    if not verdicts:
        return
    run = read_latest(folder)
    if final := {worker: each for worker, each in verdicts.items() if each.step == run.planned_steps}:
        log.log(model_advice.for_terminal(verdict_text.by_name(final, run.experiment.seats if run.experiment else [])))
        if lines := attendance.never_together(run):
            fix = "To train all workers together, start a new run with another --out."
            log.warn(verdict_text.wrap(" ".join(["warning:", *lines, fix])))
