"""The experiments of a study side by side. The experiments of a grid over `data.fold` are one result."""

import json
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from degan.features.study.reports.page import stacked_table
from degan.features.study.reports.results import Results
from degan.features.study.reports.study_table import (
    StudyTable,
    TableCell,
    doubts_by_site,
    privacy_mechanism,
    remark_cell,
    whose_data,
)
from degan.reports import svg, text
from degan.reports.blocks import Block, Figure, Grid, Heading, Legend, Table
from degan.reports.page import render_page, write_page
from degan.reports.pages import cross_validation, data_differences
from degan.reports.pages.cross_validation import GAIN, format_value
from degan.reports.pages.data_differences import DataComparison
from degan.reports.text import joined, printable
from degan.storage.runs import metrics
from degan.storage.runs.folds import CombinedMetric, CrossValidation

MAX_CURVES = svg.COLOURS * svg.DASHES
# The number of differing settings in a row's label; the table of settings has all.
MAX_SETTINGS = 4


class SubmittedExperiment(NamedTuple):
    """One experiment, with its number and its state in the study's queue."""

    number: int
    state: str
    results: Results


class Score(NamedTuple):
    value: float
    text: str
    deviation: float | None = None


@dataclass(frozen=True)
class ComparisonRow:
    """One row of the comparison: an experiment, or the folds of one cross-validation."""

    members: Sequence[SubmittedExperiment]

    @property
    def first(self) -> Results:
        return self.members[0].results

    @property
    def numbers(self) -> str:
        return number_ranges([one.number for one in self.members])

    @property
    def state(self) -> str:
        return ", ".join(dict.fromkeys(one.state for one in self.members))

    @cached_property
    def folds(self) -> CrossValidation | None:
        runs = [one.results.run for one in self.members]
        return cross_validation.combine_folds(runs) if self.first.settings.data.folds else None

    @cached_property
    def metric(self) -> str | None:
        """The metric that ranks models, by its name in `Records`."""
        finals = [cross_validation.final_results(one.results.run) for one in self.members]
        lines = [line for final in finals for site_lines in final.metrics.values() for line in site_lines.values()]
        return metrics.primary_metric(set(map(metrics.name_from_record, lines)))

    @cached_property
    def scores(self) -> dict[str, Score]:
        """The value of `metric` at each site."""
        name = metrics.plain(self.metric or "")
        if self.folds is not None:
            return {one.site: _score(one) for one in self.folds.rows if one.metric == name}
        final = cross_validation.final_results(self.first.run)
        values = {site: own[name]["value"] for site, own in final.metrics.items() if name in own}
        return {site: Score(value, format_value(name, value)) for site, value in values.items()}

    @cached_property
    def gains(self) -> dict[str, tuple[str, float]]:
        """The name and the value of each site's gain over training alone."""
        if self.folds is not None:
            return {one.site: (one.metric, one.mean) for one in self.folds.rows if one.metric.endswith(GAIN)}
        overall = cross_validation.final_results(self.first.run).gains
        return {site: ((one.metric or "accuracy") + GAIN, one.difference) for site, one in overall.items()}

    @cached_property
    def doubts(self) -> dict[str, str]:
        """By site, why its data cannot show whether its gain is real."""
        if self.folds is not None:
            return {one.site: one.doubt for one in self.folds.rows if one.doubt}
        overall = cross_validation.final_results(self.first.run).gains
        return {site: one.doubt for site, one in overall.items() if one.doubt}

    @cached_property
    def settings(self) -> dict[str, Any]:
        """The settings that may distinguish this row from the others."""
        first = self.first
        shared = {key: value for key, value in first.run.shared_settings.items() if key not in ("name", "data.fold")}
        shared.pop("peers (how many)", None)
        shared |= {"seats": [site.name for site in first.study.sites], "run.test_sites": first.test_sites or None}
        return shared | {name: digest[:8] for name, digest in first.study.digests.items()}


def _score(one: CombinedMetric) -> Score:
    return Score(one.mean, cross_validation.format_mean_sd(one), one.deviation)


def number_ranges(numbers: Sequence[int]) -> str:
    """`1-3, 7`."""
    spans: list[list[int]] = []
    for number in sorted(numbers):
        if spans and spans[-1][-1] == number - 1:
            spans[-1].append(number)
        else:
            spans.append([number])
    return ", ".join(f"{span[0]}-{span[-1]}" if span[1:] else f"{span[0]}" for span in spans)


class StudyComparison:
    def __init__(self, name: str, experiments: Sequence[SubmittedExperiment]) -> None:
        self._name = name
        self._count = len(experiments)
        groups = cross_validation.group_folds([one.results.run for one in experiments])
        groups += [[index] for index, one in enumerate(experiments) if not one.results.settings.data.folds]
        self.outcomes = [ComparisonRow([experiments[index] for index in group]) for group in sorted(groups)]
        used = {index for group in groups for index in group}
        self._repeated = [one.number for index, one in enumerate(experiments) if index not in used]

        keys = dict.fromkeys(key for one in self.outcomes for key in one.settings)
        self._differing = [key for key in keys if len({_text(one.settings.get(key)) for one in self.outcomes}) > 1]
        data = [data_differences.of_folds([member.results.run for member in one.members]) for one in self.outcomes]
        self._data = DataComparison(data, [one.numbers for one in self.outcomes], "experiment")

    def _label(self, outcome: ComparisonRow) -> str:
        """Label a row with its differing settings; if there are too many, keep those with the rarest values."""

        def rows_sharing(key: str) -> int:
            return sum(one.settings.get(key) == outcome.settings[key] for one in self.outcomes)

        keys = [key for key in self._differing if outcome.settings.get(key) is not None]
        shown = sorted(keys, key=rows_sharing)[:MAX_SETTINGS]
        labels = [f"{key}={_text(outcome.settings[key])}" for key in keys if key in shown]
        return ", ".join([*labels, *(["…"] if len(keys) > MAX_SETTINGS else [])])

    def _common_sites(self, metric: str | None) -> list[str]:
        """The training sites that have a value in every row that has this metric."""
        rows = [one for one in self.outcomes if one.metric == metric and one.scores]
        sites = dict.fromkeys(site for one in rows for site in one.scores)
        return [site for site in sites if all(site in one.scores and site not in one.first.test_sites for one in rows)]

    def table(self) -> StudyTable:
        """A row for each outcome, with the value of its final model at each site."""
        rows = [self._row(one, self._data.cell(position)) for position, one in enumerate(self.outcomes)]
        sites = [site.name for one in self.outcomes for site in one.first.study.sites]
        order = ["experiment", "settings", "state", "data", "metric", *(f"at {site}" for site in sites)]
        order += ["mean", "mean gain", "remark"]
        head = [title for title in dict.fromkeys(order) if any(title in row for row in rows)]
        return StudyTable(rows, head, " ".join(filter(None, self._notes(head))))

    def _row(self, outcome: ComparisonRow, data: str) -> dict[str, TableCell]:
        texts = {"experiment": outcome.numbers, "settings": self._label(outcome), "state": outcome.state}
        texts["data"] = data
        texts["metric"] = text.word(outcome.metric) if outcome.metric else ""
        row = {title: TableCell(value, {title: value}) for title, value in texts.items() if value}
        for site, score in outcome.scores.items():
            spread = {} if score.deviation is None else {f"at {site} SD": score.deviation}
            remark = " (outside)" if site in outcome.first.test_sites else ""
            row[f"at {site}"] = TableCell(score.text + remark, {f"at {site}": score.value, **spread})

        common = self._common_sites(outcome.metric)
        if outcome.scores and len(common) > 1:
            mark = "*" if any(outcome.scores[site].text.endswith("*") for site in common) else ""
            mean = statistics.fmean(outcome.scores[site].value for site in common)
            row["mean"] = TableCell(format_value(metrics.plain(outcome.metric or ""), mean) + mark, {"mean": mean})
            if outcome.gains.keys() >= set(common):
                name = outcome.gains[common[0]][0]
                gain = statistics.fmean(outcome.gains[site][1] for site in common)
                shown = (
                    format_value(name, gain)
                    + mark
                    + (f" in {name.removesuffix(GAIN)}" if name != texts["metric"] + GAIN else "")
                )
                row["mean gain"] = TableCell(shown, {"mean_gain": gain})
                row |= remark_cell(doubts_by_site({site: outcome.doubts.get(site, "") for site in common}))
        return row

    def _notes(self, head: Sequence[str]) -> Iterator[str]:
        yield f"The experiments of the study {self._name}."
        if "metric" in head:
            yield "Values are those of the final model on each site's test data, so the best of them is optimistic."
        for metric in dict.fromkeys(one.metric for one in self.outcomes if one.metric):
            if len(common := self._common_sites(metric)) > 1:
                word = text.word(metric)
                yield (
                    f"For {word}, {metrics.kind_of(metric).better} is better, and the mean is over {joined(common)}: "
                    "the training sites with a value in every row."
                )
        if "mean gain" in head:
            yield "The gain is over training alone; for accuracy in percentage points."
        if any(one.folds for one in self.outcomes):
            yield "A row with folds has their mean ± standard deviation; an asterisk marks an incomplete one."
        if data := [key for key in self._differing if key.startswith("data.") and key != "data.batch_size"]:
            yield f"The rows differ in {joined(data)}, so their test data may differ."
        yield from self._data.sentences()
        remarks: dict[str, list[int]] = {}
        for number, _, results in (member for one in self.outcomes for member in one.members):
            if protection := privacy_mechanism(results.settings):
                remarks.setdefault(f"No metrics are shared, under {protection}.", []).append(number)
            if sentence := whose_data(results.study, results.settings):
                remarks.setdefault(sentence, []).append(number)
        for sentence, numbers in remarks.items():
            yield f"Experiment{'s' if len(numbers) > 1 else ''} {number_ranges(numbers)}: {sentence}"
        if self._repeated:
            yield f"Left out, because their folds were run again: {number_ranges(self._repeated)}."

    def fold_tables(self) -> dict[str, StudyTable]:
        """The table of each cross-validation, by the numbers of its experiments."""
        return {
            one.numbers: cross_validation.table(one.folds, one.first.settings.unit, one.first.test_sites)
            for one in self.outcomes
            if one.folds is not None and one.folds.rows
        }

    def markdown(self) -> str:
        folds = [f"Experiments {numbers}:\n\n{table.markdown()}" for numbers, table in self.fold_tables().items()]
        return "\n".join([self.table().markdown(), *folds]).rstrip()

    def json(self) -> str:
        results = [
            {
                "experiments": [member.number for member in one.members],
                "state": one.state,
                "settings": {key: one.settings.get(key) for key in self._differing},
                "metric": one.metric and metrics.plain(one.metric),
                "sites": {site: score.value for site, score in one.scores.items()},
                "gains": {site: gain for site, (_, gain) in one.gains.items()},
                "doubts": one.doubts,
                "cross_validation": one.folds and cross_validation.to_dict(one.folds),
            }
            for one in self.outcomes
        ]
        return json.dumps(
            {"study": self._name, "results": results, "data": self._data.to_dict()}, indent=1, default=str
        )

    def page(self, command: str) -> str:
        blocks: list[Block] = [stacked_table(self.table(), "Experiments")]
        fold_tables = self.fold_tables()
        for one in self.outcomes:
            if one.numbers in fold_tables:
                title = text.join_dotted(f"Cross-validation, experiments {one.numbers}", self._label(one))
                blocks.append(stacked_table(fold_tables[one.numbers], title))
        blocks += self._curves()
        if len(self._differing) > MAX_SETTINGS:
            rows = [[key, self._values(key)] for key in self._differing]
            blocks.append(Table((), rows, "Settings that differ", "In brackets: the experiments.", "dense prose"))
        subtitle = f"{text.many(self._count, 'experiment')}, {text.many(len(self.outcomes), 'result')}"
        return render_page(self._name, subtitle, command, blocks)

    def _values(self, key: str) -> str:
        """Each value of a setting, with the experiments that have it."""
        numbers: dict[str, list[int]] = {}
        for one in self.outcomes:
            if (value := one.settings.get(key)) is not None:
                numbers.setdefault(_text(value), []).extend(member.number for member in one.members)
        return text.join_dotted(*(f"{value} ({number_ranges(found)})" for value, found in numbers.items()))

    def _curves(self) -> Iterator[Block]:
        """For each metric and site, a chart with a curve for each outcome."""
        charts: dict[tuple[str, str], list[tuple[int, str, Sequence[svg.Point]]]] = {}
        shown = self.outcomes[-MAX_CURVES:]
        for style, outcome in enumerate(shown):
            for key, points in _mean_curves(outcome).items():
                charts.setdefault(key, []).append((style, outcome.numbers, points))
        yield Heading("Curves")
        if not charts:
            yield "Not shared: no site has sent its curves (`run.share_curves`)."
            return

        styles = sorted({style for series in charts.values() for style, _, _ in series})
        unit = " or ".join(dict.fromkeys(shown[style].first.settings.unit for style in styles))
        yield Legend([(style, f"{shown[style].numbers}:", self._label(shown[style])) for style in styles])
        figures = []
        for (metric, site), series in charts.items():
            title = printable(f"{text.title(metric)} at {site}")
            y_text = text.precise_percent if metrics.kind_of(metric).unit == "share" else text.short
            chart = svg.chart(series, x_label=unit, x_text=text.count, y_text=y_text, describe=title, has_whole_x=True)
            is_number = svg.are_constant(series)
            numbers = [(style, name, text.or_dash(points[-1][1], y_text)) for style, name, points in series if points]
            figures.append(Figure(title, chart, numbers if is_number else (), is_number=is_number))
        yield Grid(figures, "figures")
        if any(one.folds for one in shown):
            yield "With folds, a curve is the unweighted mean of the folds that have started, up to the shortest."
        if len(shown) < len(self.outcomes):
            yield f"The curves show the last {len(shown)} of {len(self.outcomes)} results."

    def write(self, folder: Path) -> Path:
        """Write the page and the tables into a folder; returns the page. Raises OSError, UsageError."""
        folder.mkdir(parents=True, exist_ok=True)
        for stale in folder.glob("folds-*.*"):
            stale.unlink()
        self.table().write(folder)
        for numbers, table in self.fold_tables().items():
            table.write(folder, f"folds-{numbers.replace(', ', '+')}")
        write_page(folder / "report.html", self.page("degan report"))
        return folder / "report.html"


def _mean_curves(outcome: ComparisonRow) -> dict[tuple[str, str], list[svg.Point]]:
    """By metric and site, the mean of the members' curves of the ranking metric, at the steps that all have."""
    curves: dict[tuple[str, str], list[dict[int, float | None]]] = {}
    for member in outcome.members:
        for site in member.results.counted:
            if site.history is not None and (name := metrics.primary_metric(site.history.curves)):
                curves.setdefault((name, site.name), []).append(dict(site.history.curves[name]))

    def mean(values: list[float | None]) -> float | None:
        return None if None in values else statistics.fmean(value or 0.0 for value in values)

    return {
        key: [(step, mean([one[step] for one in each])) for step in each[0] if all(step in one for one in each)]
        for key, each in curves.items()
    }


def _text(value: object) -> str:
    if value is None:
        return text.DASH
    return value if isinstance(value, str) else json.dumps(value, default=str, separators=(",", ":")).replace('"', "")
