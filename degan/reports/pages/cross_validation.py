"""Tabulates a cross-validation (a grid over `data.fold`), for local runs and for a study's experiments."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from degan.features.study.records import sites
from degan.features.study.reports.study_table import StudyTable, TableCell, remark_cell
from degan.features.verdict import verdict_text
from degan.features.verdict.records import Verdict, parse_all
from degan.reports import text
from degan.reports.pages import data_differences
from degan.reports.pages.data_differences import DataComparison
from degan.reports.text import printable
from degan.storage.runs import folds, metrics, provenance
from degan.storage.runs.folder import Run
from degan.storage.runs.folds import AT_BEST_SUFFIX, CombinedMetric, CrossValidation, FoldRun
from degan.storage.runs.lines import Line
from degan.storage.runs.records import as_finite

ALONE, GAIN = " alone", " gain"
METHOD_NOTE = (
    "Each value is the mean over the folds, weighted by their test samples, ± the standard deviation over the folds. "
    "The folds share training data, so there is no confidence interval."
)


def group_folds(runs: Sequence[Run]) -> list[list[int]]:
    """Group the indices of runs that differ only in `data.fold`.

    A fold that was run again counts once: the later run, unless it has results from fewer sites.
    """
    known = [(index, run.experiment) for index, run in enumerate(runs) if run.experiment and run.experiment.data.folds]
    known.sort(key=lambda item: len(final_results(runs[item[0]]).metrics))
    groups = folds.group_runs([settings for _, settings in known])
    return sorted(sorted(known[position][0] for position in group) for group in groups)


def combine_folds(runs: Sequence[Run]) -> CrossValidation:
    """Combine the runs of one group from `group_folds`. A site whose data differs between the folds is incomplete."""
    result = folds.combine([final_results(run) for run in runs])
    names = [str(run.experiment and run.experiment.data.fold) for run in runs]
    data = DataComparison([data_differences.of_run(run) for run in runs], names, "fold")
    changed = {one.site for one in data.differences} | data.changed.keys()

    def remark(site: str) -> str:
        return "differs between the folds" if site in changed else ("unknown" if site in data.unknown else "")

    rows = [
        row._replace(is_complete=row.is_complete and row.site not in changed, data=remark(row.site))
        for row in result.rows
    ]
    notes = [f"{one[0].lower()}{one[1:-1]}" for one in data.sentences()]
    return result._replace(rows=rows, notes=[*result.notes, *notes])


def final_results(run: Run) -> FoldRun:
    """The results of a run's final model, by seat. A site that has not finished has none."""
    assert run.experiment is not None, "the settings of the run have loaded"
    lines: dict[str, dict[str, Line]] = {}
    verdicts: dict[str, Verdict] = {}
    if (study := sites.of_run(run)) is not None:
        for site in study.sites:
            if site.state == "finished" and site.report is not None:
                lines[site.name], verdict = _final_metrics(site.report.metrics, site.step), site.report.verdict
                verdicts |= {site.name: verdict} if verdict and verdict.step == site.step else {}
    else:
        last = run.planned_steps or 0
        stored = parse_all(run.verdicts)
        for worker, seat in enumerate(provenance.seats_of(run.experiment)):
            lines[seat], verdict = _final_metrics(_newest_lines(run, worker), last), stored.get(worker)
            verdicts |= {seat: verdict} if verdict and verdict.step == last else {}

    # If the run had no evaluations, take the result from the verdict.
    gains = {seat: verdict.overall for seat, verdict in verdicts.items() if verdict.overall}
    for seat, overall in gains.items():
        custom = {"better": overall.better, "ranks": True} if overall.metric else {}
        line = {"metric": verdict_text.word(overall), "value": overall.together, "cases": overall.samples, **custom}
        lines[seat].setdefault(verdict_text.word(overall), line | {"step": verdicts[seat].step})
    return FoldRun(run.experiment, {seat: seat_lines for seat, seat_lines in lines.items() if seat_lines}, gains)


def _newest_lines(run: Run, worker: int) -> dict[str, Line]:
    """A worker's newest metric records, in the format of `SiteReport.metrics`."""
    lines = {}
    best = run.best_steps.get(worker)
    for name, by_worker in run.details.items():
        if (line := by_worker.get(worker)) is not None and name in run.measures:
            lines[metrics.plain(name)] = line
            if best is not None and best != line.get("step") and best in run.measures[name][worker]:
                lines[metrics.plain(name) + AT_BEST_SUFFIX] = line | {
                    "step": best,
                    "value": run.measures[name][worker][best],
                }
    return lines


def _final_metrics(lines: Mapping[str, Line], step: int) -> dict[str, Line]:
    """The scalar metrics at the last step, and at the best one."""
    return {
        name: line
        for name, line in lines.items()
        if metrics.displayed_names([metrics.name_from_record(line)]) and as_finite(line.get("value")) is not None
        if line.get("step") == step or name.endswith(AT_BEST_SUFFIX)
    }


def table(result: CrossValidation, unit: str = "step", test_sites: Sequence[str] = ()) -> StudyTable:
    """A row for each site, and a column for each metric."""
    rows: dict[str, dict[str, TableCell]] = {}
    for combined_row in result.rows:
        folds_done = f"{len(combined_row.values)} of {result.folds}"
        row = rows.setdefault(
            combined_row.site,
            {
                "site": TableCell(
                    combined_row.site + (" (outside test)" if combined_row.site in test_sites else ""),
                    {"site": combined_row.site},
                ),
                "folds": TableCell(folds_done, {"folds": len(combined_row.values)}),
                "test samples": TableCell(text.count(combined_row.cases), {"test_samples": combined_row.cases}),
            },
        )
        title = _title(combined_row.metric, unit)
        raw_values = {title: combined_row.mean} | (
            {} if combined_row.deviation is None else {f"{title} SD": combined_row.deviation}
        )
        row[title] = TableCell(format_mean_sd(combined_row), dict(raw_values))
        row |= {"data": TableCell(combined_row.data, {"data": combined_row.data})} if combined_row.data else {}
        row |= remark_cell(combined_row.doubt)

    head = list({title: None for row in rows.values() for title in row}) or ["site"]
    head.sort(key=lambda title: title in ("data", "remark"))
    is_partial = any(not combined_row.is_complete for combined_row in result.rows)
    notes = [
        f"{result.folds}-fold cross-validation. {METHOD_NOTE}" if rows else "No fold has a result yet.",
        "An asterisk marks an incomplete result." if is_partial else "",
        "Gains in accuracy are in percentage points."
        if any(combined_row.metric == f"accuracy{GAIN}" for combined_row in result.rows)
        else "",
        *(f"Note: {note}." for note in result.notes),
    ]
    return StudyTable(list(rows.values()), head, " ".join(filter(None, notes)))


def format_mean_sd(one: CombinedMetric) -> str:
    """`81.2% ± 1.4`, with an asterisk if folds are missing or overlap."""
    mean = format_value(one.metric, one.mean)
    spread = "" if one.deviation is None else f" ± {format_value(one.metric, one.deviation).strip('+%')}"
    if (
        one.deviation is not None
        and metrics.kind_of(_base_metric(one.metric)).unit != "share"
        and 1e-3 <= abs(one.mean) < 1e3
    ):
        # Show the mean with three significant digits, and the deviation with the same number of decimals.
        decimals = 2 - math.floor(math.log10(abs(one.mean)))
        mean = f"{one.mean:{'+' if one.metric.endswith(GAIN) else ''}.{decimals}f}"
        spread = f" ± {one.deviation:.{decimals}f}"
    return mean + spread + ("*" if not one.is_complete else "")


def format_value(metric: str, value: float) -> str:
    is_share = metrics.kind_of(_base_metric(metric)).unit == "share"
    if metric.endswith(GAIN):
        return verdict_text.points(value) if is_share else f"{value:+.3g}"
    return f"{value:.1%}" if is_share else text.short(value)


def to_dict(result: CrossValidation) -> dict[str, Any]:
    """Convert the result to plain values for JSON."""
    return result._asdict() | {"rows": [one._asdict() for one in result.rows]}


def _base_metric(metric: str) -> str:
    return metric.removesuffix(AT_BEST_SUFFIX).removesuffix(ALONE).removesuffix(GAIN)


def _title(metric: str, unit: str) -> str:
    stem = _base_metric(metric)
    return printable(text.word(stem) + metric.removeprefix(stem).replace("step", unit))
