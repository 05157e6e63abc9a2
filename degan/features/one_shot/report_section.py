"""The students of a one-shot run beside their teachers: accuracy, time, learning curves and confusion."""

from collections.abc import Mapping

from degan.reports import svg
from degan.reports.blocks import Block, Figure, Grid, Heading, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix, by_position
from degan.reports.sections.classes import confusion_table
from degan.reports.sections.tolerant import as_list, as_map
from degan.reports.text import format_step, or_dash, percent, seconds
from degan.storage.runs.folder import Run
from degan.storage.runs.records import as_finite

# The stages after the exchange, each with the key of its timed entries in a student's record.
STAGES = {"synthesising images": "batches", "learning from them": "epochs"}


def section(run: Run) -> list[Block]:
    """The comparison, its times and curves, and the first student's confusion matrix."""
    accuracies = [
        {str(row.get("who")): as_finite(row.get("accuracy")) for row in _entries(record, "rows")}
        for record in run.students.values()
    ]
    models = list(dict.fromkeys(model for by_model in accuracies for model in by_model))
    if not models:
        return []
    students = [f"student of {Labels.of(run.experiment).name(worker)}" for worker in run.students]
    values = by_position([[by_model.get(model) for by_model in accuracies] for model in models])
    tables = [
        Matrix(models, students, values, percent, darkest=1.0).table("Accuracy on the test samples"),
        Matrix(["training alone", *STAGES], students, _stage_times(run), seconds).table("Time of each stage"),
    ]
    figures = [
        _figure(run, "Student's accuracy on held-out images", "epochs", "held_out"),
        _figure(run, "The student on fresh images", "batches", "student_accuracy"),
        _figure(run, "The teacher on fresh images", "batches", "teacher_accuracy"),
    ]
    return [
        Heading("Students and teachers"),
        "All on the same test samples. The best epoch is chosen by held-out images, never by these.",
        Grid(tables, "wide"),
        Grid(figures),
        _confusion(run),
    ]


def _entries(record: Mapping[str, object], key: str) -> list[dict[str, object]]:
    return [line for line in map(as_map, as_list(record.get(key))) if line]


def _stage_times(run: Run) -> dict[tuple[int, int], float]:
    """The time by stage and student: local training, image synthesis and distillation."""
    times = {}
    for student, (worker, record) in enumerate(run.students.items()):
        trained_s = run.workers[worker].last("time_s") if worker in run.workers else None
        times[0, student] = trained_s or 0.0
        for stage, key in enumerate(STAGES.values(), start=1):
            times[stage, student] = sum(as_finite(line.get("seconds")) or 0.0 for line in _entries(record, key))
    return times


def _figure(run: Run, title: str, lines: str, key: str) -> Figure | None:
    """One value of each student's record, plotted against the batch or epoch number."""
    short = Labels.of(run.experiment).short
    curves = [
        (
            worker,
            short(worker),
            [(index, as_finite(line.get(key))) for index, line in enumerate(_entries(record, lines), start=1)],
        )
        for worker, record in run.students.items()
    ]
    chart = svg.chart(curves, x_label=lines, x_text=format_step, y_text=percent, describe=title)
    legend = [(worker, name, or_dash(points[-1][1], percent)) for worker, name, points in curves if points]
    return Figure(title, chart, legend, is_number=svg.are_constant(curves)) if chart else None


def _confusion(run: Run) -> Table | None:
    """The confusion matrix of the first student."""
    worker, record = next(iter(run.students.items()))
    name = Labels.of(run.experiment).name(worker)
    aside = f"Confusion matrix of the student of {name}: rows are true classes, columns predicted ones."
    return confusion_table(run, record.get("confusion"), "Confusion", aside)
