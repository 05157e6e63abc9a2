"""The rounds in which each worker took part, in a run where workers may join and leave."""

from degan.reports.labels import Labels
from degan.reports.text import count
from degan.storage.runs import attendance, contributors
from degan.storage.runs.attendance import Attendance, Spans
from degan.storage.runs.folder import Run

# Spans beyond this number are counted but not listed.
MAX_SPANS = 20


def sentences(run: Run) -> list[str]:
    """A few sentences for each worker whose records are in the folder."""
    settings = run.experiment
    # The organiser's folder has only the records that it has polled; the study's sections use the sites' own records.
    if settings is None or not attendance.has_dynamic_membership(settings) or run.polled is not None:
        return []

    labels = Labels(settings.seats, settings.unit)
    lines = [_describe(record, number, labels, run.planned_steps or 0) for number, record in _records(run).items()]
    sums = (contributors.sentence(settings, contributors.read(run.folder / f"w{one}") or ()) for one in run.workers)
    return [*lines, *filter(None, dict.fromkeys(sums))]


def never_together(run: Run) -> list[str]:
    """The sentences on training workers that have no step with a peer, so that "together" would mislead."""
    settings = run.experiment
    if settings is None or not attendance.has_dynamic_membership(settings) or settings.max_workers == 1:
        return []

    labels = Labels(settings.seats, settings.unit)
    return [
        _describe(record, number, labels, run.planned_steps or 0)
        for number, record in _records(run).items()
        if record.took_part == record.alone and not settings.is_test_site(number)
    ]


def _records(run: Run) -> dict[int, Attendance]:
    homes = {number: run.folder / f"w{number}" for number in run.workers}
    return {number: attendance.read(home, run.log_every) for number, home in homes.items() if home.is_dir()}


def _describe(record: Attendance, number: int, labels: Labels, steps: int) -> str:
    unit = labels.step
    text = f"{labels.title([number])} took part in {_format_spans(record.took_part, unit)}"
    text += f" ({count(attendance.size(record.took_part))} of {count(steps)})."
    if record.unknown:
        text += f" This folder has no record of {_format_spans(record.unknown, unit)}."
    if record.alone:
        text += f" It trained alone in {_format_spans(record.alone, unit)}."
    if record.giver is not None:
        text += f" It was away at the end, and has the final model from {labels.name(record.giver)}"
        alone = f", which trained {count(record.giver_alone_steps)} of the {unit}s alone"
        text += f"{alone}." if record.giver_alone_steps else "."
    return text


def _format_spans(spans: Spans, unit: str) -> str:
    """`rounds 1 to 3, 7`."""
    if not spans:
        return f"no {unit}"
    parts = [str(first) if first == last else f"{first} to {last}" for first, last in spans[:MAX_SPANS]]
    more = f" and {count(attendance.size(spans[MAX_SPANS:]))} more" if spans[MAX_SPANS:] else ""
    return f"{unit}{'s' if attendance.size(spans) > 1 else ''} {', '.join(parts)}{more}"
