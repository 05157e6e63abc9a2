"""The privacy-utility trade-off: each run's metric against the success of membership inference on that run."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from degan.reports import svg
from degan.reports.blocks import Figure
from degan.reports.pages.compare_data import Group
from degan.reports.text import finite, metric_label, or_dash, percent, short, word
from degan.storage.runs import findings as attacks


@dataclass(frozen=True)
class AttackedRun:
    """A run that was attacked.

    Attributes:
        metric, value: its newest metric.
        auc, low, high: the AUC of the primary attack, and its 95% interval.
        linked: the fraction of vectors traced to their sender; None if that attack was not run.
    """

    run: str
    setting: str
    metric: str | None
    value: float | None
    auc: float | None
    low: float | None
    high: float | None
    linked: float | None


def attacked(groups: Sequence[Group]) -> list[AttackedRun]:
    """The attacked runs, ordered by group."""
    rows = []
    for group in groups:
        for entry in group.entries:
            if success := attacks.strongest_finding(entry.run.attacks):
                linked = attacks.strongest_finding(entry.run.attacks, "linkability", "top_1")
                row = AttackedRun(
                    run=entry.label,
                    setting=group.label,
                    metric=entry.metric,
                    value=entry.last,
                    auc=success.value,
                    low=success.low,
                    high=success.high,
                    linked=None if linked is None else linked.value,
                )
                rows.append(row)
    return rows


def attacks_table(rows: Sequence[AttackedRun]) -> tuple[list[str], list[list[str]]]:
    metric = " or ".join({metric_label(row.metric): None for row in rows if row.metric}) or "metric"
    return ["run", "setting", metric, "attack AUC", "95% interval", "senders found"], [
        [
            row.run,
            row.setting,
            or_dash(row.value, finite),
            or_dash(row.auc),
            f"{or_dash(row.low)} to {or_dash(row.high)}",
            or_dash(row.linked, percent),
        ]
        for row in rows
    ]


def attacks_figure(rows: Sequence[AttackedRun], styles: Mapping[str, int]) -> Figure | None:
    """A scatter plot with one point per run; None if no attacked run has a metric."""
    measured = [row for row in rows if row.value is not None and math.isfinite(row.value)]
    if not measured:
        return None
    metric = word(measured[0].metric or "")
    chart = svg.chart(
        [(styles[row.run], row.run, [(row.value or 0.0, row.auc)]) for row in measured],
        x_label=metric,
        x_text=short,
        y_text=short,
        floor=0.5,
        describe=f"AUC of the attack over {metric}, one point per run",
    )
    legend = [(styles[row.run], row.run, or_dash(row.auc)) for row in measured]
    return Figure(f"AUC of the attack over {metric}", chart, legend, aside="Dashed: a guess.")
