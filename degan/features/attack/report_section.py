"""The results of privacy attacks on a run, beside the model's utility."""

from collections.abc import Mapping, Sequence

from degan.reports import svg
from degan.reports.blocks import Block, Cell, Figure, Grid, Heading, Row, Table
from degan.reports.matrix import Matrix, by_position
from degan.reports.text import DASH, count, finite, metric_label, or_dash, short
from degan.storage.runs import facts
from degan.storage.runs import findings as attacks
from degan.storage.runs.findings import AttackFinding
from degan.storage.runs.folder import Run
from degan.utils.grouping import grouped


def section(run: Run) -> list[Block]:
    """A summary sentence, a table for each set of measures, the ROC curves, and the AUC by class."""
    if not run.attacks:
        return []
    overall = [finding for finding in run.attacks if finding.is_whole]
    rows: dict[tuple[str, str], dict[str, AttackFinding]] = {}
    for finding in overall:
        if finding.measure != "roc":
            rows.setdefault((finding.attack, finding.case), {})[finding.measure] = finding
    by_measures = grouped((tuple(row), row) for row in rows.values())
    return [
        Heading("Attacks"),
        "Attackers tried to tell the data of the workers from held-out data, by the vectors that neighbours received. "
        f"{_utility_sentence(run)}An AUC of 0.5 is chance level. In brackets: the 95% interval.",
        *map(_table, by_measures.values()),
        Grid([_roc(rows, [finding for finding in overall if finding.points]), _by_class(run.attacks)], "wide"),
    ]


def _utility_sentence(run: Run) -> str:
    """A sentence with the run's utility and the primary attack's success; "" if that attack was not run."""
    success = attacks.strongest_finding(run.attacks)
    name = facts.primary_metric(run) or ""
    if success is None:
        return ""
    curve = facts.curve(run, name)
    utility = f"{metric_label(name)} {finite(curve[-1].value)}" if curve else "no metric"
    return f"Utility against attack: {utility}, and an AUC of {interval(success)} for the {success.attack} attack. "


def interval(finding: AttackFinding) -> str:
    """`0.71 (0.68 to 0.74)`: a value with its 95% interval."""
    value = or_dash(finding.value)
    if finding.low is None or finding.high is None:
        return value
    return f"{value} ({short(finding.low)} to {short(finding.high)})"


def _table(rows: Sequence[dict[str, AttackFinding]]) -> Table:
    """One row for each attack and case, and a last row with the chance level."""
    head = ["attack", "case", "step", *(finding.title for finding in rows[0].values())]
    cells: list[Row] = []
    for row in rows:
        first = next(iter(row.values()))
        cells.append([first.attack, first.case or DASH, or_dash(first.step, count), *map(interval, row.values())])
    chances = (or_dash(finding.chance) for finding in rows[0].values())
    return Table(head, [*cells, [Cell("chance", is_strong=True), "", "", *chances]])


def _roc(rows: Mapping[tuple[str, str], Mapping[str, AttackFinding]], curves: Sequence[AttackFinding]) -> Figure | None:
    """The ROC curve of each attack's best case, on logarithmic axes; None if there is no curve.

    Low false positive rates matter most: an attack that identifies a few members with confidence endangers them.
    """
    best: dict[str, tuple[float, AttackFinding]] = {}
    for curve in curves:
        auc = rows.get((curve.attack, curve.case), {}).get("auc")
        if curve.case == attacks.CONTROL or auc is None or auc.value is None:
            continue
        if curve.attack not in best or auc.value > best[curve.attack][0]:
            best[curve.attack] = auc.value, curve
    if not best:
        return None
    named = {" ".join(filter(None, (curve.attack, curve.case))): curve.points for _, curve in best.values()}
    left = min(x for points in named.values() for x, _ in points)
    named["a guess"] = ((left, left), (1.0, 1.0))
    chart = svg.chart(
        [(index, name, [(x, y or None) for x, y in points]) for index, (name, points) in enumerate(named.items())],
        x_label="false positive rate, log scale",
        x_text=short,
        y_text=short,
        describe="True positive rate over false positive rate, one curve per attack",
        log=True,
        log_x=True,
    )
    legend = [(index, name, "") for index, name in enumerate(named)]
    return Figure("True over false positive rate, log scale", chart, legend)


def _by_class(findings: Sequence[AttackFinding]) -> Table | None:
    """The AUC of each attack on each class; None if there are none."""
    rows: dict[str, dict[str, float | None]] = {}
    for finding in findings:
        if finding.label is not None:
            rows.setdefault(f"{finding.attack} {finding.case}".strip(), {})[finding.label] = finding.value
    labels = list(dict.fromkeys(label for row in rows.values() for label in row))
    values = by_position([[row.get(label) for label in labels] for row in rows.values()])
    return Matrix(list(rows), labels, values, darkest=1.0, merge=max).table("AUC by class")
