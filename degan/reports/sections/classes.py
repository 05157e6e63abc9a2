"""Results by class: a classifier's confusion matrix and accuracies, and the utility of a generator."""

from degan.reports.blocks import Block, Fold, Grid, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix, by_position
from degan.reports.sections.tolerant import as_list
from degan.reports.text import count, join_dotted, many, percent
from degan.storage.runs import facts, metrics
from degan.storage.runs.folder import Run
from degan.storage.runs.records import as_count, as_finite

# The maximum number of confusion matrices on a page, and the cell budget for all but the first matrix.
MAX_CONFUSIONS, MAX_CELLS = 16, 20_000


def confusion(run: Run) -> list[Block]:
    """The accuracy, the AUROC and the confusion matrix of the first worker that has measured them."""
    return [_confusion(run, min(run.confusions))] if run.confusions else []


def other_confusions(run: Run) -> list[Block]:
    """Like `confusion`, for the other workers whose matrices differ."""
    first_with: dict[str, int] = {}
    for worker, record in run.confusions.items():
        first_with.setdefault(str(record.get("counts")), worker)
    cells = max((len(as_list(record.get("counts"))) ** 2 for record in run.confusions.values()), default=0)
    workers = list(first_with.values())[1 : min(MAX_CONFUSIONS, 1 + MAX_CELLS // max(1, cells))]
    tables = [_confusion(run, worker) for worker in workers]
    return [Fold("Confusion matrices of other workers", [Grid(tables, "wide")])] if any(tables) else []


def _confusion(run: Run, worker: int) -> Table | None:
    record = run.confusions[worker]
    step = as_count(record.get("step")) or 0
    accuracy, auroc = (run.measures.get(name, {}).get(worker, {}).get(step) for name in ("accuracy", "auroc"))
    title = join_dotted(
        "" if accuracy is None else f"Accuracy {accuracy:.1%}", "" if auroc is None else f"AUROC {auroc:.3f}"
    )
    labels = Labels.of(run.experiment)
    subject = f"{labels.name(worker)} at {labels.step} {count(step)}"
    aside = f"Confusion matrix of {subject}: rows are true classes, columns predicted ones."
    if auroc is None:
        aside += " AUROC needs test samples of two classes, and finite outputs."
    return confusion_table(run, record.get("counts"), title, aside)


def confusion_table(run: Run, counts: object, title: str, aside: str) -> Table | None:
    """A confusion matrix from a record; None unless it is square."""
    rows = [[as_finite(value) for value in as_list(row)] for row in as_list(counts)]
    if any(len(row) != len(rows) for row in rows):
        return None
    names = class_names(run, len(rows))
    # A class without test samples has no result.
    tested = [row if any(row) else [] for row in rows]
    return Matrix(names, names, by_position(tested), count, merge=sum).table(title, aside)


def utilities(run: Run) -> list[Block]:
    """The newest utility of each class on each worker, above the accuracy after training on the worker's real data."""
    labels = Labels.of(run.experiment)
    kinds = {"samples": metrics.UTILITY, "real data": metrics.ON_REAL_DATA}
    rows = {
        (worker, order, f"{labels.short(worker)} {source}"): values
        for order, (source, kind) in enumerate(kinds.items())
        for worker, (_, values) in facts.by_class(run, kind.key + metrics.BY_CLASS).items()
    }
    if not rows:
        return []
    keys = sorted(rows)
    names = class_names(run, max(map(len, rows.values())))
    cells = by_position([rows[key] for key in keys])
    matrix = Matrix([name for *_, name in keys], names, cells, percent, darkest=1.0)
    aside = "Accuracy on each class of held-out data, after training on samples or real data."
    if len(cells) < len(keys) * len(names):
        aside += " A dash: no test samples."
    return [matrix.table("Utility by class", aside)]


def accuracies(run: Run) -> list[Block]:
    """The per-class accuracies: a row for each worker, a column for each class."""
    newest = facts.by_class(run)
    if not newest:
        return []
    rows = [values for _, values in newest.values()]
    names = class_names(run, max(map(len, rows)))
    counts = [as_list(run.details.get("accuracy_by_class", {}).get(worker, {}).get("counts")) for worker in newest]
    labels = Labels.of(run.experiment)
    tips = {
        (
            row,
            label,
        ): f"{labels.short(worker)}, {name}: {percent(value)} of {many(as_count(tested) or 0, 'test sample')}"
        for row, worker in enumerate(newest)
        for label, (name, value, tested) in enumerate(zip(names, rows[row], counts[row], strict=False))
        if value is not None
    }
    if len(counts[0]) == len(names) and all(row == counts[0] for row in counts):
        names = [f"{name} ({count(as_count(tested) or 0)})" for name, tested in zip(names, counts[0], strict=True)]
    matrix = Matrix(list(map(labels.short, newest)), names, by_position(rows), percent, darkest=1.0, tips=tips)
    step = max(step for step, _ in newest.values())
    aside = f"The newest evaluation of each {labels.worker}, up to {labels.step} {count(step)}."
    return [matrix.table("Accuracy by class", aside)]


def class_names(run: Run, size: int) -> list[str]:
    """The names of `size` classes; their indices if the shards list a different number."""
    if run.shards is not None and len(run.shards.classes) == size:
        return run.shards.classes
    return [str(index) for index in range(size)]
