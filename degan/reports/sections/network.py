"""The traffic between the workers: a summary of the bytes, and charts that are expanded if the run has a fault."""

import math
from collections.abc import Callable, Iterator

from degan.reports import svg
from degan.reports.blocks import Block, Figure, Fold, Grid, Heading, Table
from degan.reports.figures import figure, needs_log_scale, series_of
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix
from degan.reports.sections import faults, neighbours, rounds
from degan.reports.text import byte_size, metric_label, seconds, short, total_qualifier
from degan.storage.runs import facts, metrics
from degan.storage.runs.folder import Run


def traffic(run: Run) -> list[Block]:
    """The total bytes, compared with a full exchange."""
    sent = facts.total(run, "sent_bytes")
    if not sent or run.is_lone:
        return []
    sentence = f"{byte_size(sent)} sent {total_qualifier(run)}"
    if full := facts.total(run, "full_exchange_bytes"):
        sentence += f"; a full exchange takes {byte_size(full)}, {short(full / sent)} times as much"
    return [Heading("Bytes"), f"{sentence}."]


def _versus_prediction(run: Run, direction: str) -> str:
    """Compare measured and predicted bytes; "" if a worker has no prediction, as a partial sum is not comparable."""
    workers = [worker for worker in run.workers.values() if worker.lines]
    measured = facts.complete_total(workers, f"{direction}_bytes")
    predicted = facts.predicted_bytes(run, direction)
    if measured is None or not predicted:
        return ""
    return f"The workers {direction} {measured / predicted:.3f} times the {byte_size(predicted)} of the mode's formula."


def charts(run: Run) -> list[Block]:
    """Charts of time, bytes, staleness, rounds and neighbours; expanded if the run has a fault."""
    drawn = [_lags(run), *rounds.charts(run), *neighbours.charts(run), *_stats_charts(run), _metric_over_bytes(run)]
    if not any(drawn):
        return []
    formula = " ".join(_versus_prediction(run, direction) for direction in ("sent", "received")).strip()
    blocks: list[Block] = [formula, rounds.leaders(run), Grid(drawn)]
    return [Fold("Traffic and timing", blocks, is_open=any(faults.fault_sentences(run)))]


def _stats_charts(run: Run) -> Iterator[Figure | None]:
    labels = Labels.of(run.experiment)

    def chart(title: str, key: str, text: Callable[[float], str], smooth: bool = True) -> Figure | None:
        return figure(title, series_of(run, key), text, labels=labels, from_zero=True, smooth=smooth)

    yield chart(f"Time per {labels.step}", "step_s", seconds)
    yield chart(f"Waiting per {labels.step}", "wait_s", seconds)
    yield chart(f"Waiting for data per {labels.step}", "data_s", seconds)
    if not run.is_lone:
        yield chart("Sent so far", "sent_bytes", byte_size, smooth=False)
    yield chart("Received so far", "received_bytes", byte_size, smooth=False)
    # Rounds with a leader have no staleness: they complete or are void.
    if not facts.has_rounds(run):
        yield chart("Staleness, mean (rounds)", "staleness_mean", short)
        yield chart("Staleness, maximum (rounds)", "staleness_max", short)


def _lags(run: Run) -> Table | None:
    """How far each worker was behind each other one."""
    lags = {
        (index, peer): lag
        for index, worker in run.workers.items()
        for peer, lag in facts.lags(worker).items()
        if max(index, peer) < run.size
    }
    if not any(lags.values()):
        return None
    names = Labels.of(run.experiment).first(run.size)
    aside = "Mean number of steps by which the column's worker lagged behind the row's."
    return Matrix(names, names, lags).table("Lag between workers", aside)


def _metric_over_bytes(run: Run) -> Figure | None:
    """The worst worker's primary metric against the total bytes sent."""
    name = facts.primary_metric(run)
    # The total is unknown if some workers' records are on other hosts.
    if name is None or run.absent or run.is_lone:
        return None
    points = [
        (point.sent_bytes, point.value)
        for point in facts.curve(run, name)
        if point.sent_bytes is not None and math.isfinite(point.value)
    ]
    if len(points) < 2 or not points[-1][0]:
        return None
    log = metrics.is_distance(name) and needs_log_scale([value for _, value in points], None)
    title = f"{metric_label(name)} over bytes{', log scale' if log else ''}"
    curve = (0, "the worst worker", points)
    chart = svg.chart([curve], x_label="sent by all workers", x_text=byte_size, y_text=short, describe=title, log=log)
    return Figure(title, chart, [(0, "the worst worker", short(points[-1][1]))])
