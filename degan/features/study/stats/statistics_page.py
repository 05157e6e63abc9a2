"""The statistics of a study's sites, as tables for the terminal and as a page."""

from collections.abc import Callable, Iterator

from degan.features.study.stats import site_differences
from degan.features.study.stats.messages import (
    ALL_SAMPLES,
    BINS,
    FEATURES,
    SIZE_EDGES,
    ClassSummary,
    Omission,
    Statistics,
    Summary,
)
from degan.features.study.stats.site_differences import describe_size, size_bin
from degan.reports import svg
from degan.reports.blocks import Alert, Block, Cell, Figure, Grid, Heading, Legend, Table
from degan.reports.page import render_page

UNKNOWN = "–"
NO_DIFFERENCE = "No site differs clearly from the others."


def page(statistics: Statistics) -> str:
    columns = statistics.columns
    differences = [one.text for one in site_differences.find(columns)]
    blocks: list[Block] = [
        Alert(differences) if differences else _no_difference_note(statistics),
        *_seat_notes(statistics),
        Grid(list(_tables(statistics)), "wide"),
        *_histograms(statistics),
        Heading("Notes"),
        *_notes(statistics),
    ]
    answered = len(statistics.sites) + len(statistics.summed)
    subtitle = f"statistics of {answered} of {answered + len(statistics.missing)} sites"
    return render_page(statistics.study, subtitle, "degan stats", blocks)


def text(statistics: Statistics) -> str:
    """Render the statistics as plain text, without the histograms."""
    rows: list[list[str]] = []
    for table in _tables(statistics):
        head = [table.title.lower(), *map(_cell_text, table.head[1:])]
        rows += [
            head,
            *([f"  {_cell_text(first)}", *map(_cell_text, rest)] for first, *rest in table.rows),
            [""] * len(head),
        ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join([first.ljust(widths[0]), *map(str.rjust, rest, widths[1:], strict=True)]).rstrip()
        for first, *rest in rows
    ]

    differences = [f"! {one.text}" for one in site_differences.find(statistics.columns)]
    lines += [note.replace("`", "") for note in _notes(statistics)]
    return "\n".join([*lines, "", *_seat_notes(statistics), *(differences or [_no_difference_note(statistics)])])


def _cell_text(cell: Cell | str) -> str:
    shown = cell if isinstance(cell, str) else cell.text
    return "".join(character if character.isprintable() else "?" for character in shown)


def _no_difference_note(statistics: Statistics) -> str:
    return NO_DIFFERENCE if len(statistics.columns) > 1 else "There are no two columns to compare."


def _seat_notes(statistics: Statistics) -> Iterator[str]:
    if statistics.summed:
        yield f"The sum is of {', '.join(statistics.summed)}. A difference among these sites cannot be seen."
    yield from (f"{seat} is not included: {reason}." for seat, reason in statistics.missing.items())


def _format_rounded(count: int, summary: Summary) -> str:
    """Format a count that each site has rounded down."""
    if summary.sites > 1:
        return f"≥{count:,}" if count else f"<{summary.min_count} each"
    return f"{count:,}–{count + summary.min_count - 1:,}" if count else f"<{summary.min_count}"


def _format_total(count: int, summary: Summary) -> str:
    """Format a total that excludes suppressed classes. A sum may always have some, so it is shown as a lower bound."""
    if summary.is_rounded:
        return _format_rounded(count, summary)
    is_undeclared = summary.classes[0].name == ALL_SAMPLES
    is_lower_bound = summary.sites > 1 or is_undeclared or any(one.is_suppressed for one in summary.classes)
    return f"{'≥' if is_lower_bound else ''}{count:,}"


def _patients(summary: Summary) -> str:
    if summary.names_patients:
        return _format_total(summary.patients, summary)
    return "no IDs" if summary.sites == 1 else "not all have IDs"


def _mean_of(feature: str, summary: Summary) -> str:
    index, shown = FEATURES.index(feature), [one for one in summary.classes if one.patients]
    # Weight by samples, because patient counts are rounded and sample counts are not.
    return f"{sum(one.samples * one.means[index] for one in shown) / summary.samples:.1f}"


def _class_cell(summary: Summary, name: str, format_cell: Callable[[ClassSummary], str], is_count: bool) -> Cell | str:
    class_summary = next((class_summary for class_summary in summary.classes if class_summary.name == name), None)
    if class_summary is None or not (class_summary.samples or is_count):
        return UNKNOWN
    if class_summary.is_suppressed:
        return Cell("few", css="doubt", tip=f"1 to {summary.min_count - 1} patients")
    if not class_summary.samples:
        return Cell("0" if summary.sites == 1 else "few/0", css="bad")
    return format_cell(class_summary)


def _tables(statistics: Statistics) -> Iterator[Table]:
    summaries = list(statistics.columns.values())
    head = ["", *statistics.columns]

    def table(title: str, rows: list[list[Cell | str]]) -> Table:
        return Table(head, rows, title, css="dense by-site")

    def row(name: str, value: Callable[[Summary], Cell | str], needs_images: bool = False) -> list[Cell | str]:
        return [name, *(value(one) if one.has_images or not needs_images else UNKNOWN for one in summaries)]

    def by_class(shown: Callable[[ClassSummary, Summary], str], is_count: bool = True) -> list[list[Cell | str]]:
        def class_row(name: str) -> list[Cell | str]:
            return row(
                name, lambda column: _class_cell(column, name, lambda one: shown(one, column), is_count), not is_count
            )

        return list(map(class_row, names))

    names = list(dict.fromkeys(one.name for summary in summaries for one in summary.classes))
    has_images = any(one.has_images for one in summaries)
    rows = [
        row("samples", lambda one: _format_total(one.samples, one)),
        row("patients", _patients),
    ]
    if has_images:
        rows += [
            row("usual size", lambda one: describe_size(one) if one.usual_size else UNKNOWN, True),
            row("colour", lambda one: "yes" if one.has_colour else "no", True),
            row("brightness", lambda one: _mean_of("brightness", one), True),
            row("contrast", lambda one: _mean_of("contrast", one), True),
        ]
    yield table("Overview", rows)

    if names != [ALL_SAMPLES]:
        yield table("Samples by class", by_class(_class_count))
        if any(one.names_patients for one in summaries):
            patients = by_class(
                lambda one, column: _format_rounded(one.patients, column) if column.names_patients else UNKNOWN
            )
            yield table("Patients by class", patients)
        if has_images:
            yield table("Brightness by class", by_class(lambda one, _: f"{one.means[0]:.1f}", is_count=False))

    def size_row(number: int) -> list[Cell | str]:
        # A suppressed bin has few patients but may have many samples, so show no upper bound.
        return row(
            size_bin(number),
            lambda one: _format_rounded(one.sizes[number], one) if one.sizes[number] else "few/0",
            True,
        )

    def omission_row(number: int, reason: Omission) -> list[Cell | str]:
        return row(reason.value, lambda one: _format_rounded(one.left_out[number], one))

    bins = [number for number in range(len(SIZE_EDGES)) if any(one.sizes and one.sizes[number] for one in summaries)]
    if bins:
        yield table("Shorter side in pixels", list(map(size_row, bins)))
    reasons = [(number, why) for number, why in enumerate(Omission) if any(one.left_out[number] for one in summaries)]
    left_out = [omission_row(*reason) for reason in reasons]
    yield table("Left out", left_out or [row("for each reason", lambda one: _format_rounded(0, one))])


def _class_count(class_summary: ClassSummary, summary: Summary) -> str:
    if summary.is_rounded:
        return _format_rounded(class_summary.samples, summary)
    return f"{'≥' if summary.sites > 1 else ''}{class_summary.samples:,}"


def _histograms(statistics: Statistics) -> Iterator[Block]:
    images = [(index, name, one) for index, (name, one) in enumerate(statistics.columns.items()) if one.has_images]
    if not images:
        return
    titles = ("Red", "Green", "Blue") if any(one.has_colour for _, _, one in images) else ("Grey",)
    centres = [(number + 0.5) * 256 / BINS - 0.5 for number in range(BINS)]
    figures = []
    for channel, title in enumerate(titles):
        chart = svg.chart(
            [(index, name, list(zip(centres, one.histograms[channel], strict=True))) for index, name, one in images],
            x_label="value",
            x_text="{:.0f}".format,
            y_text=lambda share: f"{100 * share:.3g}%",
            describe=f"{title} values: the share of each site's pixels",
            from_zero=True,
        )
        figures.append(Figure(title, chart))
    yield Heading("Intensities")
    yield Legend([(index, name, "") for index, name, _ in images])
    yield Grid(figures)


def _notes(statistics: Statistics) -> Iterator[str]:
    summaries = statistics.columns.values()
    least = " or ".join(map(str, sorted({one.min_count for one in summaries})))
    yield (
        f"A class with fewer than {least} patients at a site (few) is in no statistic. Unless patients are named, each "
        "image or volume counts as one. Ranges and ≥ mark counts that are rounded down or lack such classes."
    )
    if any(one.classes[0].name == ALL_SAMPLES for one in summaries):
        yield "For counts by class, declare `data.classes`: a site's own labels never leave it."
    if any(one.has_images for one in summaries):
        yield (
            "Intensities are those that the model gets, from 0 to 255; sites are compared within each class. "
            "A class has the mean over its patients; classes, and the sites of a sum, are weighted by their samples. "
            "Histograms omit values that few patients have."
        )
    if others := [name for name, one in statistics.columns.items() if not one.has_images]:
        yield f"The samples of {', '.join(others)} are not read as images, so they are only counted."
    if alone := site_differences.not_compared(statistics.columns):
        yield f"The intensities of {', '.join(alone)} are not compared: no other column shows the same classes."
    declared = dict.fromkeys(one.name for summary in summaries for one in summary.classes)
    held = {one.name for summary in summaries for one in summary.classes if one.samples}
    if nowhere := [name for name in declared if name not in held]:
        yield f"No site has enough patients to report these classes: {', '.join(nowhere)}."
