"""The figures of one experiment. If the sites have not shared the data of a figure, a note says why."""

import statistics
from collections.abc import Iterator, Sequence

from markupsafe import Markup

from degan.features.study.records.site_details import ClassResult
from degan.features.study.records.sites import Attended, attended
from degan.features.study.reports import charts
from degan.features.study.reports.results import Results
from degan.features.study.reports.study_table import doubts_by_site, left_out
from degan.features.verdict import across_sites, verdict_text
from degan.reports import svg, text
from degan.reports.blocks import Block, Cell, Figure, Row, Table
from degan.reports.figures import needs_log_scale
from degan.reports.text import joined, printable
from degan.storage.runs import metrics
from degan.storage.runs.values import FEW_SAMPLES, Comparison

# --- gains ----------------------------------------------------------------------------------------------


def gains(results: Results) -> Figure | Table:
    """The forest plot of the verdicts."""
    title = "Gain from training together"
    missing = results.why_missing(lambda site: site.name in results.verdicts, "verdict", results.trainers)
    notes = [f"No verdict for {name}: {one.why_not}." for name, one in results.verdicts.items() if one.why_not]
    comparisons = list(_comparisons(results))
    if not comparisons:
        return _note(title, missing, *notes)

    first = comparisons[0][1]
    effects = [effect(label, one) for label, one in comparisons]
    omitted = left_out(results.study, results.settings).intersection(results.verdicts)
    notes += [f"Not in the sums, and so not in the mean: {joined(sorted(omitted))}."] if omitted else []
    overall = {name: one.overall for name, one in results.verdicts.items() if one.overall and name not in omitted}
    if len(overall) > 1:
        mean = statistics.fmean(one.difference for one in overall.values())
        doubt = printable(doubts_by_site({name: one.doubt for name, one in overall.items()}))
        effects.append(
            charts.Effect(f"mean of {len(overall)} sites", verdict_text.change(first, mean), mean, None, "", doubt)
        )
    legend = (
        f"Together minus alone, with {verdict_text.INTERVAL}s; {first.better} is better. Green is a gain, red a loss, "
        "and a grey interval includes zero."
        + (" The mean counts each site once and has no interval." if len(overall) > 1 else "")
    )
    return Figure(title, forest(effects, first), aside=_sentences(legend, *notes, missing))


def effect(label: str, comparison: Comparison) -> charts.Effect:
    numbers = f"{verdict_text.change(comparison)} ({verdict_text.bounds(comparison)})"
    interval = comparison.low, comparison.high
    tone = verdict_text.TONES[comparison.outcome]
    return charts.Effect(label, numbers, comparison.difference, interval, tone, printable(comparison.doubt))


def forest(effects: Sequence[charts.Effect], comparison: Comparison) -> Markup:
    """A forest plot in the unit of a comparison's metric."""
    factor = 1 if comparison.metric else 100
    label = f"difference in {verdict_text.word(comparison)}" + ("" if comparison.metric else " (percentage points)")
    return charts.forest(effects, lambda tick: f"{factor * tick:+.4g}" if tick else "0", label)


def _comparisons(results: Results) -> Iterator[tuple[str, Comparison]]:
    for name, verdict in results.verdicts.items():
        rows = {
            name: verdict.overall,
            f"{name}, its own classes": verdict.own,
            f"{name}, unseen classes": verdict.unseen,
            f"{name}, personal model": verdict.personal.gain if verdict.personal else None,
        }
        yield from ((label, comparison) for label, comparison in rows.items() if comparison is not None)


# --- curves and attendance ------------------------------------------------------------------------------


def curves(results: Results) -> list[Figure | Table]:
    """One chart for each metric, with a curve for each site. The metric that ranks models comes first."""
    unit = results.settings.unit
    missing = results.why_missing(lambda site: site.history, "curves", results.trainers)
    histories = [(site, site.history) for site in results.counted if site.history]
    names = metrics.displayed_names({name for _, history in histories for name in history.curves})
    names.sort(key=lambda name: name != metrics.primary_metric(names))
    is_thinned = any(history.is_thinned for _, history in histories)
    aside = _sentences("Long curves omit evaluations." if is_thinned else "", missing)

    figures: list[Figure | Table] = []
    for name in names:
        series = [(site.worker, site.name, points) for site, one in histories if (points := one.curves.get(name))]
        values = [value for _, _, points in series for _, value in points if value is not None]
        if not values:
            continue
        is_share = metrics.kind_of(name).unit == "share"
        is_log = metrics.is_distance(name) and needs_log_scale(values, None)
        title = printable(text.title(name) + (text.details(name) if metrics.parse(name).samples else ""))
        chart = svg.chart(
            series,
            x_label=unit,
            x_text=text.count,
            y_text=text.precise_percent if is_share else text.short,
            describe=f"{title} of each site by {unit}",
            log=is_log,
            has_whole_x=True,
        )
        format_value = "{:.1%}".format if is_share else text.short
        legend = [(index, site, text.or_dash(points[-1][1], format_value)) for index, site, points in series]
        note = _sentences("On each site's test data.", "" if figures else aside)
        is_number = svg.are_constant(series)
        title += ", log scale" if is_log and not is_number else ""
        figures.append(Figure(title, chart, legend, aside=note, is_number=is_number))
    unmeasured = "No site has shared an evaluation yet (run.evaluate_every)." if histories else ""
    return figures or [_note(f"Metrics by {unit}", unmeasured, missing)]


def attendance(results: Results) -> Figure | Table:
    """The rounds in which each site trained."""
    title = "Attendance"
    unit = results.settings.unit
    last = results.last_step
    missing = results.why_missing(lambda site: site.history, "curves", results.trainers)
    counts = attended(results.study.sites)
    rows = []
    for site in results.counted:
        if results.trains(site) and (history := site.history) is not None:
            trained = sum(end - start + 1 for start, end in history.took_part)
            own = Attended(trained, not history.unknown)
            count = counts.get(site.name, own) if site.state == "finished" else own
            known_until = history.step if count == (trained, True) else 0
            summary = f"{count} of {text.many(last, unit)}"
            rows.append(charts.Presence(site.name, summary, site.worker, history.took_part, known_until))
    if not rows:
        is_counted = any(site.report for site in results.counted)
        return _note(title, missing, f"The table has the number of each site's {unit}s." if is_counted else "")
    legend = "Coloured: the site trained. Grey: it was absent or not selected. Blank: not reported."
    return Figure(title, charts.attendance(rows, last, unit), aside=_sentences(legend, missing))


# --- classes --------------------------------------------------------------------------------------------


def by_class(results: Results) -> Table:
    """A row for each class, and a column for each site."""
    unit = results.settings.unit
    missing = results.why_missing(lambda site: site.by_class, "class_metrics")
    shared = [(site, site.by_class) for site in results.counted if site.by_class]
    if not shared:
        needs = "They need a model with classes, and an evaluation." if results.settings.run.share_classes else ""
        return _note("Results by class", missing, needs)

    columns = [{one.name: one for one in record.classes} for _, record in shared]
    names = dict.fromkeys(name for column in columns for name in column)
    rows: list[Row] = [[printable(name), *(_class_cell(column.get(name)) for column in columns)] for name in names]

    is_mixed = len({(record.metric, _has_alone(record.classes)) for _, record in shared}) > 1
    head: list[Cell | str] = ["class"]
    for site, record in shared:
        is_final = site.state == "finished" and record.step == site.step
        remarks = [printable(record.metric)] if is_mixed and results.settings.classifier is None else []
        if not is_final:
            remarks.append(f"{unit} {record.step:,}")
        head.append(Cell(site.name, after=", ".join(remarks)))

    class_results = [one for column in columns for one in column.values()]
    has_alone = _has_alone(class_results)
    withheld = (
        f"Withheld: classes with fewer than {FEW_SAMPLES} test samples, and the next smallest if subtraction from "
        "the total would reveal them."
    )
    notes = (
        "n is the number of the site's test samples.",
        "Alone is the result without the other sites, as in the verdict." if has_alone else "",
        metrics.UTILITY.note if any(record.metric == metrics.UTILITY.key for _, record in shared) else "",
        verdict_text.method(results.verdicts, "site") if results.settings.classifier is None and has_alone else "",
        withheld if any(one.samples is None for one in class_results) else "",
        missing,
    )
    metric_names = {record.metric for _, record in shared}
    title = f"{printable(metric_names.pop()).capitalize()} by class" if len(metric_names) == 1 else "Results by class"
    return Table(head, rows, title, _sentences(*notes), "matrix by-class stacked")


def across(results: Results) -> list[Block]:
    """The results of the seats that only test, and the matrix of lone models, if the experiment has these."""
    run = results.settings.run
    blocks: list[Block] = []
    if testers := [site for site in results.study.sites if not results.trains(site)]:
        missing = results.why_missing(lambda site: site.name in results.tests, sites=testers)
        tests = {site.name: results.tests.get(site.name, []) for site in testers}
        blocks.append(across_sites.test_sites_table(tests, missing) or _note("Tests without training", missing))
    if run.cross_test:
        missing = results.why_missing(lambda site: site.name in results.tests)
        owners = {test.owner for site_tests in results.tests.values() for test in site_tests if test.owner}
        tested = {test.owner for site, site_tests in results.tests.items() for test in site_tests if test.owner != site}
        if untested := sorted(owners - tested):
            missing += f" No other site has tested the lone model of {joined(untested)}."
        blocks.append(across_sites.matrix(results.tests, missing.strip()) or _note("Across sites", missing))
    return blocks


def _has_alone(classes: Sequence[ClassResult]) -> bool:
    return any(one.alone is not None for one in classes)


def _class_cell(result: ClassResult | None) -> Cell:
    if result is not None and result.samples is None:
        return Cell("withheld")
    if result is None or result.value is None:
        return Cell(text.DASH, after="" if result is None else f"n = {result.samples:,}")
    alone = "" if result.alone is None else f"\nalone {result.alone:.0%}"
    return Cell(f"{result.value:.1%}", share=result.value, after=f"n = {result.samples:,}{alone}")


def _note(title: str, *sentences: str) -> Table:
    """A text box that replaces a figure."""
    return Table((), [], title, _sentences(*sentences))


def _sentences(*sentences: str) -> str:
    return " ".join(filter(None, sentences))
