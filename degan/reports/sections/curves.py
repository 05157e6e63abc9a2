"""Training curves: the primary metric at the top of the report, and the other metrics and the losses below."""

import re
from collections.abc import Iterator
from dataclasses import replace

from degan.reports.blocks import Block, Figure, Grid, Heading
from degan.reports.figures import figure, series_of
from degan.reports.labels import Labels
from degan.reports.text import at_step, count, finite, metric_label, short
from degan.storage.runs import facts, metrics
from degan.storage.runs.folder import Run
from degan.storage.runs.records import as_finite

# Chart titles by statistics key. A value that an algorithm logs uses its key as the title.
TITLES = {
    "d_loss": "Discriminator loss",
    "g_loss": "Generator loss",
    "r_loss": "Reconstruction loss",
    "c_loss": "Training loss",
    "train_loss": "Training loss",
    "accuracy": "Training accuracy",
    "rmse": "Training RMSE",
}
# These say what a loss measures. Only a symptom, which reads the curve, judges it.
NOTES = {
    "d_loss": "Low if the discriminator tells samples from real data. It does not measure the samples' quality.",
    "g_loss": "Low if the samples fool the discriminator. The discriminator learns too, so this need not fall.",
    "r_loss": "The error with which the generator redraws real images (regularisation.reconstruction).",
}
# The other keys that degan logs: progress, network traffic and cellular-mode statistics. They get no chart here.
UNCHARTED_KEYS = re.compile(
    r".*_(s|bytes)|step|images|staleness_(mean|max)|parts|live_peers|planned_steps|heard_of|alone_steps|retries"
    r"|absences|absent_weight|clipped|distance|gap"
    r"|round|leader|cohort|answered|void_rounds|late|swaps|swaps_missed"
    r"|[gd]_rate|g_generation|score"
)


def quality(run: Run) -> list[Block]:
    """The learning curve: the `_top_metric` with its last and best value; a loss if no metric was measured."""
    if run.polled is not None:
        return []
    name = _top_metric(run)
    chart = None if name is None else _metric_chart(run, name)
    if name is None or chart is None:
        is_script = run.experiment is not None and run.experiment.is_script
        missing = "No scores yet: a script reports them with degan.score." if is_script else "No evaluation yet."
        return [next(_training_charts(run), missing)]

    points = facts.curve(run, name)
    last = points[-1]
    best = facts.best(run, name)
    labels = Labels.of(run.experiment)
    subject = "The model has"
    if len(run.measures[name]) > 1:
        values = {steps.get(last.step) for steps in run.measures[name].values()}
        subject = f"Each {labels.worker} has" if len(values) == 1 else f"The worst {labels.worker} has"
    has_direction = metrics.kind_of(name).has_direction
    measured = at_step(last.step, max(last.step, facts.steps(run) or 0), labels.step)
    caption = f"{subject} {finite(last.value)} {measured}".strip()
    if has_direction:
        caption = f"{metrics.kind_of(name).better.capitalize()} is better. {caption}"
    if has_direction and best is not None and finite(best.value) != finite(last.value):
        chosen = "chosen on validation data" if run.best_steps else "optimistic: chosen by these values"
        caption += f"; the best was {short(best.value)} at {labels.step} {count(best.step)} ({chosen})"
    caption += f"{_baseline_clause(run, name)}."
    floor = facts.floor(run, name)
    if metrics.is_distance(name) and floor is not None and any(point.value < floor for point in points):
        caption += " The floor is what one set of real samples scores, so a curve can fall below it."
    return [replace(chart, aside=f"{caption} {chart.aside}".strip())]


def _top_metric(run: Run) -> str | None:
    """The first metric that has a curve, if possible one that ranks models; else the primary one, as a number."""
    names = *facts.ranking_metrics(run), *facts.meaningful_metrics(run)
    return next((name for name in names if facts.has_curve(run, name)), facts.primary_metric(run))


def _baseline_clause(run: Run, name: str) -> str:
    """A caption clause with the range of the real-data baseline across workers; "" if the metric has no baseline."""
    span = " to ".join(dict.fromkeys(map(short, facts.last_value_range(run, metrics.kind_of(name).beside))))
    return span and f"; trained on a worker's own real data, the same classifier has {span}"


def training(run: Run) -> list[Block]:
    """The losses, the values that the algorithm logs, and the curves that are not at the top of the report."""
    names = facts.meaningful_metrics(run)
    if run.polled is None:
        # The table of workers has the single values, and the baseline, which training does not change.
        elsewhere = _top_metric(run), metrics.ON_REAL_DATA.key
        names = [name for name in names if name not in elsewhere and facts.has_curve(run, name)]
    elif any(site.history is not None for site in run.polled.sites):
        # The sites' own curves are complete, and have their own section.
        names = []
    others = [_metric_chart(run, name, note=metrics.kind_of(name).note) for name in names]
    figures = sorted([*_training_charts(run), *filter(None, others)], key=lambda one: one.is_number)
    if not figures:
        return []
    note = None if run.polled is None else "Only the values that this machine has polled from the relay."
    return [Heading("Training", switch=Labels.of(run.experiment).step + "s"), note, Grid(figures)]


def _metric_chart(run: Run, name: str, note: str = "") -> Figure | None:
    return figure(
        f"{metric_label(name)} {facts.small_test_caveat(run, name)}".strip(),
        run.measured(name),
        floor=facts.floor(run, name),
        may_be_log=metrics.is_distance(name),
        labels=Labels.of(run.experiment),
        count_of=facts.newest_value(run, metrics.CLASSES) if metrics.kind_of(name).unit == "classes" else None,
        note=note,
    )


def _training_charts(run: Run) -> Iterator[Figure]:
    labels = Labels.of(run.experiment)
    logged = {
        key for worker in run.workers.values() for key, value in worker.line.items() if as_finite(value) is not None
    }
    for key in [*TITLES, *sorted(key for key in logged - TITLES.keys() if not UNCHARTED_KEYS.fullmatch(key))]:
        title = TITLES.get(key, key)
        if chart := figure(title, series_of(run, key), labels=labels, smooth=True, note=NOTES.get(key, "")):
            yield chart
