"""The table of a study, one row for each site: for its page, and as Markdown, LaTeX and CSV for a paper."""

import csv
import io
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from degan.assemble_outgoing import outgoing_of
from degan.features.study.records.sites import Attended, SiteRecord, Study, attended, final_step, vote
from degan.features.verdict import verdict_text
from degan.reports import text
from degan.reports.text import printable
from degan.settings import Experiment
from degan.storage.runs import contributors, facts, metrics
from degan.storage.runs.polled import OTHER_MODEL, OTHER_SETTINGS
from degan.storage.runs.provenance import BEST, training_seats
from degan.storage.runs.records import Records, as_count
from degan.storage.runs.values import Comparison
from degan.utils.atomic import write_atomically

FILES = ("table.md", "table.tex", "table.csv")
MAX_METRICS = 3
UNKNOWN = "-"
_LATEX = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
_LATEX |= {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}"} | {char: f"\\{char}" for char in "&%$#_{}"}


type CsvRow = Mapping[str, float | str | None]


class TableCell(NamedTuple):
    """A cell: its text, and its raw values by CSV column."""

    text: str
    plain: dict[str, float | str]


@dataclass(frozen=True)
class StudyTable:
    """Rows of cells by column title; a row may lack some columns."""

    rows: list[dict[str, TableCell]]
    head: list[str]
    caption: str

    def texts(self) -> list[list[str]]:
        return [[row[title].text if title in row else UNKNOWN for title in self.head] for row in self.rows]

    def markdown(self) -> str:
        table = [list(map(escape_markdown, row)) for row in (self.head, *self.texts())]
        widths = [max(3, *map(len, column)) for column in zip(*table, strict=True)]
        rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
        padded = [[first.ljust(widths[0]), *map(str.rjust, rest, widths[1:], strict=True)] for first, *rest in table]
        lines = [f"| {' | '.join(row)} |" for row in (padded[0], rule, *padded[1:])]
        return "\n".join([*lines, "", escape_markdown(self.caption), ""])

    def latex(self) -> str:
        def escaped(cell: str) -> str:
            plain = "".join(_LATEX.get(char, char) for char in printable(cell))
            return re.sub(r"(?<![\w-])-(?=\d)", "$-$", plain).replace("±", r"$\pm$").replace("…", r"\dots{}")

        head, *rows = (" & ".join(map(escaped, row)) + r" \\" for row in (self.head, *self.texts()))
        return "\n".join(
            [
                r"% Needs \usepackage{booktabs}.",
                r"\begin{table*}",
                r"\centering\small",
                rf"\caption{{{escaped(self.caption)}}}",
                rf"\begin{{tabular}}{{l{'r' * (len(self.head) - 1)}}}",
                *(r"\toprule", head, r"\midrule", *rows, r"\bottomrule"),
                r"\end{tabular}",
                r"\end{table*}",
                "",
            ]
        )

    def csv(self) -> str:
        cells = [[row[title] for title in self.head if title in row] for row in self.rows]
        return as_csv([{name: value for cell in row for name, value in cell.plain.items()} for row in cells])

    def write(self, folder: Path, stem: str = "table") -> None:
        """Write the formats of `FILES`. Raises OSError."""
        for name, content in zip(FILES, (self.markdown(), self.latex(), self.csv()), strict=True):
            write_atomically(folder / (stem + Path(name).suffix), content)


def build_table(study: Study, records: Records, settings: Experiment) -> StudyTable:
    """Build the table; a column that no site fills is left out.

    Args:
        records: the sites' metrics.
    """
    # A site with a different final model does not describe the study's result.
    counted = [site for site in study.sites if site.state != OTHER_MODEL]
    verdicts = {site.name: site.report.verdict for site in counted if site.report and site.report.verdict}
    comparisons = [verdict.overall for verdict in verdicts.values() if verdict.overall]
    names = facts.metric_names(records)
    if settings.classifier is not None and len(comparisons) == len(study.sites):
        # Omit the verdict's metric, which would repeat the column "together".
        names = [name for name in names if text.word(name) != verdict_text.word(comparisons[0])]
    # The proximity takes no other metric's column: it comes before the distance, which ranks models.
    others = [name for name in names if metrics.kind_of(name) != metrics.PROXIMITY][:MAX_METRICS]
    names = [name for name in names if name in others or metrics.kind_of(name) == metrics.PROXIMITY]

    last = final_step(study.sites, settings)
    best = vote(study.sites, BEST).step
    unit = settings.unit

    sends_report = settings.security.study is None or outgoing_of(settings).sends("report")
    trains = {one.name: not (settings.run.evaluate_only or settings.is_test_site(one.worker)) for one in study.sites}

    counts = attended(study.sites)
    rows = []
    for site in study.sites:
        row = _site_cells(site, counts.get(site.name), unit, last, sends_report)
        if site.step and site.name in left_out(study, settings):
            title = f"{unit}s" if sends_report else f"last {unit}"
            row[title] = TableCell("not in the sums", {"role": "not in the sums"})
        if not trains[site.name]:
            role = "outside test" if settings.is_test_site(site.worker) else "test only"
            row[f"{unit}s"] = TableCell(role, {"role": role})
            row.pop(f"last {unit}", None)
        row |= _metric_cells(records, names, site) if site in counted else {}
        verdict = verdicts.get(site.name)
        row |= _comparison_cells(verdict.overall) if verdict and verdict.overall else {}
        rows.append(
            row | (_best_model_cell(records, site, unit, best) if site in counted and best not in (None, last) else {})
        )
        if verdict and verdict.own:
            rows.append(_name_cell(f"{site.name}, its own classes") | _comparison_cells(verdict.own))
        if verdict and verdict.unseen:
            rows.append(_name_cell(f"{site.name}, unseen classes") | _comparison_cells(verdict.unseen))
        if verdict and verdict.personal and verdict.personal.gain:
            undecided = ", undecided" if verdict.personal.is_undecided else ""
            title = f"{site.name}, personal model ({printable(verdict.personal.chosen)}{undecided})"
            rows.append(_name_cell(title) | _comparison_cells(verdict.personal.gain))
    # A site that is not in the sums has not trained together with the others.
    omitted = left_out(study, settings)
    gains = {name: verdict.overall for name, verdict in verdicts.items() if verdict.overall and name not in omitted}
    if len(gains) > 1:
        rows.append(_name_cell(f"mean of {len(gains)} sites") | _mean_cells(gains))

    # The row with the most cells determines the column order.
    head = list({title: None for row in sorted(rows, key=len, reverse=True) for title in row})
    head.sort(key=lambda title: title == "remark")
    if all(site.state == "finished" for site in study.sites) and sends_report and len(head) > 2:
        head.remove("state")
    awaited = [
        site.name
        for site in study.sites
        if site.state == "finished" and trains[site.name] and site.name not in verdicts
    ]
    protection = privacy_mechanism(settings)
    notes = [
        f"The sites of the study {settings.name}.",
        whose_data(study, settings),
        "Each is tested on its own data, whose classes may differ from the others'."
        if (names or comparisons) and not settings.splits_one_dataset
        else "",
        f"The study ended after {unit} {last:,} ({settings.run.stopping_rules})." if last < settings.run.steps else "",
        f"The best {unit} on the sites' validation data is {best:,}." if best else "",
        "A validation value is of the model that the site's script scored in its last pass, not of the final model."
        if settings.is_script and any(map(metrics.is_validation, names))
        else "",
        verdict_text.method(verdicts, "site"),
        "In the row of a personal model, together is that model, on the site's own data."
        if any(one.personal and one.personal.gain for one in verdicts.values())
        else "",
        "Differences are in percentage points." if comparisons and not comparisons[0].metric else "",
        *(
            f"Unclear for {name}: {one.overall.doubt}."
            for name, one in verdicts.items()
            if one.overall and one.overall.doubt
        ),
        *(f"{note}." for note in facts.metric_caveats(records)),
        *(f"No verdict for {name}: {verdict.why_not}." for name, verdict in verdicts.items() if verdict.why_not),
        f"No verdict has come from {', '.join(awaited)} so far." if awaited and settings.run.share_verdict else "",
        f"Under {protection}, metrics are not shared; each site's own report has them." if protection else "",
        *_cautions(study),
    ]
    return StudyTable(rows, head, " ".join(filter(None, notes)))


def whose_data(study: Study, settings: Experiment) -> str:
    """State which sites the sums are over, as the sites with the study's model report; "" if they omit none."""
    return " ".join(filter(None, (contributors.sentence(settings, one) for one in contributor_sets(study, settings))))


def left_out(study: Study, settings: Experiment) -> set[str]:
    """The training seats whose data is not in a model that is computed from sums alone, even if they have it."""
    found = contributor_sets(study, settings) if contributors.is_model_of_sums(settings) else []
    return set(training_seats(settings)).difference(*found) if found else set()


def contributor_sets(study: Study, settings: Experiment) -> list[tuple[str, ...]]:
    """The distinct sets of seats that the sites report; normally one, or none."""
    seats = training_seats(settings)
    counted = [site for site in study.sites if site.contributors and site.state not in (OTHER_MODEL, OTHER_SETTINGS)]
    return list(dict.fromkeys(tuple(seat for seat in seats if seat in site.contributors) for site in counted))


def privacy_mechanism(settings: Experiment) -> str:
    """The privacy mechanism that stops sites from sending metrics; "" if there is none."""
    if settings.has_epsilon:
        return "differential privacy (privacy.epsilon)"
    if settings.privacy.has_secure_sum:
        return "the secure sum (privacy.secure_sum)"
    return "mode.noise" if settings.has_noise else ""


def _cautions(study: Study) -> list[str]:
    """One sentence for each reason why sites have no results, or results that could not be verified."""
    reasons: dict[str, Callable[[SiteRecord], bool]] = {
        "An error has ended {}; the site's own log has the cause.": lambda site: site.state == "failed",
        "The records of {} are of other settings, code or seats, and are left out; join with a current invitation.": (
            lambda site: site.state == OTHER_SETTINGS
        ),
        "The final model of {} differs from that of most sites, or has other classes; its results are left out.": (
            lambda site: site.state == OTHER_MODEL
        ),
        "The report of {} names neither its settings nor its seat.": (
            lambda site: site.report is not None and site.provenance is None and site.report.provenance is None
        ),
    }
    affected = {sentence: [site.name for site in study.sites if holds(site)] for sentence, holds in reasons.items()}
    return [sentence.format(", ".join(names)) for sentence, names in affected.items() if names]


def _name_cell(name: str) -> dict[str, TableCell]:
    return {"site": TableCell(name, {"site": name})}


def _best_model_cell(records: Records, site: SiteRecord, unit: str, best: int | None) -> dict[str, TableCell]:
    """The primary metric of the best round's model, on the site's test data."""
    name = facts.primary_metric(records) or ""
    value = records.measures.get(name, {}).get(site.worker, {}).get(best or 0)
    if value is None:
        return {}
    shown = f"{value:.1%}" if metrics.kind_of(name).unit == "share" else text.short(value)
    return {f"best {unit}": TableCell(shown, {f"best_{unit}": value})}


def _site_cells(
    site: SiteRecord, count: Attended | None, unit: str, last: int, sends_report: bool
) -> dict[str, TableCell]:
    report = site.report
    where = f" at {unit} {site.step:,}" if site.step and site.state not in ("finished", OTHER_MODEL) else ""
    row = _name_cell(site.name) | {"state": TableCell(site.state + where, {"state": site.state, "step": site.step})}
    if report and report.samples is not None:
        row["training samples"] = TableCell(text.count(report.samples), {"training_samples": report.samples})
    if sends_report and count and (count.is_exact or site.state in ("finished", "failed")):
        column = f"{unit}s" if count.is_exact else f"{unit}s_at_least"
        row[f"{unit}s"] = TableCell(f"{count} of {last:,}", {column: count.steps})
    elif not sends_report and site.step:
        row[f"last {unit}"] = TableCell(f"{site.step:,} of {last:,}", {f"last_{unit}": site.step})
    return row


def _metric_cells(records: Records, names: Sequence[str], site: SiteRecord) -> dict[str, TableCell]:
    row = {}
    tests = [name for name in names if not metrics.is_validation(name)]
    line = records.details.get(tests[0], {}).get(site.worker, {}) if tests else {}
    if line.get("step") and (cases := as_count(line.get("cases"))):
        row["test samples"] = TableCell(text.count(cases), {"test_samples": cases})
    for name in names:
        format_value: Callable[[float], str] = "{:.1%}".format if metrics.kind_of(name).unit == "share" else text.short
        by_step = records.measures[name].get(site.worker, {})
        # An earlier value must not be shown as that of the final model.
        step = site.step if site.state == "finished" else max(by_step, default=0)
        # The value before the first step is that of an untrained model.
        if step and (value := by_step.get(step)) is not None:
            row[text.word(name)] = TableCell(format_value(value), {text.word(name): value})
    return row


def _comparison_cells(comparison: Comparison) -> dict[str, TableCell]:
    metric = verdict_text.word(comparison)
    is_grouped = comparison.patients not in (None, comparison.samples)
    return {
        "test samples": TableCell(text.count(comparison.samples), {"test_samples": comparison.samples}),
        **(
            {"patients": TableCell(text.count(comparison.patients or 0), {"patients": comparison.patients or 0})}
            if is_grouped
            else {}
        ),
        f"{metric} alone": TableCell(
            verdict_text.value(comparison, comparison.alone), {"metric": metric, "alone": comparison.alone}
        ),
        "together": TableCell(verdict_text.value(comparison, comparison.together), {"together": comparison.together}),
        "difference": TableCell(verdict_text.change(comparison), {"difference": comparison.difference}),
        verdict_text.INTERVAL: TableCell(
            verdict_text.bounds(comparison), {"low": comparison.low, "high": comparison.high}
        ),
        "verdict": TableCell(comparison.outcome, {"verdict": comparison.outcome}),
        **remark_cell(comparison.doubt),
    }


def remark_cell(remark: str) -> dict[str, TableCell]:
    """The cell with a row's caveat; none for ""."""
    return {"remark": TableCell(printable(remark), {"remark": remark})} if remark else {}


def doubts_by_site(doubts: Mapping[str, str]) -> str:
    """The caveat of a mean over sites, from each site's `Comparison.doubt`."""
    return "; ".join(f"at {site}: {doubt}" for site, doubt in doubts.items() if doubt)


def _mean_cells(by_site: Mapping[str, Comparison]) -> dict[str, TableCell]:
    """The unweighted mean over sites. It has no interval, because the test samples stay at the sites."""
    comparisons = list(by_site.values())
    doubt = doubts_by_site({site: one.doubt for site, one in by_site.items()})
    alone = statistics.fmean(one.alone for one in comparisons)
    together = statistics.fmean(one.together for one in comparisons)
    cells = _comparison_cells(msgspec.structs.replace(comparisons[0], alone=alone, together=together))
    means = {title: cell for title, cell in cells.items() if cell.plain.keys() & {"alone", "together", "difference"}}
    return means | remark_cell(doubt)


def escape_markdown(text: str) -> str:
    return re.sub(r"([\\`*_\[\]<>|&])", r"\\\1", printable(text))


def as_csv(rows: Sequence[CsvRow]) -> str:
    """Format rows as CSV, with formulas escaped and None as an empty cell; "" without rows."""
    escaped_rows = [
        {_escape_formula(name): "" if value is None else _escape_formula(value) for name, value in row.items()}
        for row in rows
    ]
    file = io.StringIO()
    writer = csv.DictWriter(file, list({name: None for row in escaped_rows for name in row}), lineterminator="\n")
    writer.writeheader()
    writer.writerows(escaped_rows)
    return file.getvalue() if rows else ""


def _escape_formula(value: float | str) -> float | str:
    """Escape text that a spreadsheet would evaluate as a formula."""
    if not isinstance(value, str):
        return value if isinstance(value, int) else float(f"{value:.8g}")
    return ("'" if value.lstrip().startswith(tuple("=+-@")) else "") + printable(value)
