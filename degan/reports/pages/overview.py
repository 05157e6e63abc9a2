"""One row of the dashboard's list of runs: thumbnail, state, progress, metric and bytes sent."""

import math
import time

from markupsafe import Markup

from degan.reports import svg
from degan.reports.assessment import status_of
from degan.reports.labels import Labels
from degan.reports.page import render
from degan.reports.text import at_step, byte_size, finite, join_dotted, many, or_dash, short, word
from degan.settings.schema.data import POINT_DATASETS
from degan.storage.runs import facts, images, metrics
from degan.storage.runs.folder import Run
from degan.storage.runs.state import RunState


def render_row(name: str, run: Run, now: RunState) -> Markup:
    """Render the cells. `name` identifies the run in the list and in its URL."""
    metric = facts.primary_metric(run) or ""
    points = facts.curve(run, metric)
    last = points[-1].value if points else None
    best = chosen.value if (chosen := facts.best(run, metric)) else None
    if run.polled is not None:
        # The organiser polls the sites at different steps.
        span = facts.last_value_range(run, metric)
        last = best = (span[-1] if metrics.is_lower_better(metric) else span[0]) if span else None
        points = []
    measured = at_step(points[-1].step, now.step, Labels.of(run.experiment).step) if points else ""
    data = run.experiment.data.name if run.experiment else ""
    image = images.newest_samples(run.folder)
    sent = facts.total(run, "sent_bytes")
    html = render(
        "row.html",
        name=name,
        summary=join_dotted(run.mode, data, many(run.size, Labels.of(run.experiment).worker)),
        image=image and image.stem,
        is_plot=data in POINT_DATASETS,
        curve=_small_curve(points) if image is None else "",
        status=status_of(run, now),
        metric=f"{word(metric)} {measured}".strip() if metric else "",
        last=(last, or_dash(last, finite)),
        best="" if or_dash(best, finite) == or_dash(last, finite) else f"best {or_dash(best, finite)}",
        sent=(sent, or_dash(sent, byte_size)),
        changed=(now.changed_s, time.strftime("%Y-%m-%d %H:%M", time.localtime(now.changed_s))),
    )
    return Markup(html)


def _small_curve(points: list[facts.EvaluationPoint]) -> Markup:
    """The thumbnail of a run without samples."""
    line = [(point.step, point.value if math.isfinite(point.value) else None) for point in points]
    curves = [(0, "quality", line)]
    return svg.chart(curves, x_label="step", x_text=short, y_text=short, describe="Quality over steps", from_zero=True)
