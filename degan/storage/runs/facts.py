"""Values derived from a run's records, shared by the report, the comparison and the live table.

Three rules hold everywhere:

* Bytes and images are summed over all workers; the time is the slowest worker's.
* A run's value of a metric at a step is the worst over the workers that evaluated it. A value that is not finite,
  from a diverged generator, is the worst of all: infinity.
* In a leader-based mode a step is a round that one worker leads. Every worker logs the round's values, but
  the leader's log records take precedence. Only the leader knows the number of answers.
"""

import bisect
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import NamedTuple

from degan.settings import Experiment
from degan.storage.runs import choice, final_weights, metrics
from degan.storage.runs.folder import Run
from degan.storage.runs.records import Records, SeriesPoint, Sum, WorkerRecord, as_count, as_finite

# The entries of `spent_s` that name no peer: work, and the causes of waiting. `peers.timesheet` writes them.
WORK = "training", "exchange", "evaluation", "saving"
CAUSES, OTHER = ("link", "upload", "leader", "quorum", "void"), "other"
# The current rate is computed over this many of a worker's log records.
RATE_WINDOW = 10
# If a worker has more events of one kind, its time is divided into this many intervals with one event each.
MAX_EVENTS = 100


@dataclass(frozen=True)
class EvaluationPoint:
    """One evaluation of a run: its step, seconds, bytes and images, and the worst value, which may be infinite."""

    step: int
    seconds: float | None
    sent_bytes: float | None
    images: float | None
    value: float


# --- metrics ----------------------------------------------------------------------------------------


def metric_names(records: Records, *kinds: metrics.MetricKind) -> list[str]:
    """The names of the metrics to show, in display order, without their real-data baselines (floors).

    Args:
        kinds: only the metrics of these kinds; all metrics if none is given.
    """
    return [name for name in metrics.displayed_names(records.measures) if not kinds or metrics.kind_of(name) in kinds]


def meaningful_metrics(records: Records) -> list[str]:
    """`metric_names` for a page: without those that compare classes, if the data has only one."""
    has_one_class = newest_value(records, metrics.CLASSES) == 1
    return [name for name in metric_names(records) if not (has_one_class and metrics.kind_of(name).needs_classes)]


def ranking_metrics(records: Records) -> list[str]:
    """The metrics that can rank models, in display order."""
    return [name for name in metric_names(records) if metrics.kind_of(name).is_principal]


def primary_metric(records: Records, votes: Mapping[str, int] | None = None) -> str | None:
    """The run's primary metric, as `metrics.primary_metric` selects it.

    Args:
        votes: the number of runs that have each metric. The most common metric wins, then the most common kind.
    """
    votes = votes or {}
    kind_votes = Counter(map(metrics.kind_of, Counter(votes).elements()))
    names = ranking_metrics(records)
    counts = {name: (votes.get(name, 0), kind_votes[metrics.kind_of(name)]) for name in names}
    return metrics.primary_metric(name for name, count in counts.items() if count == max(counts.values()))


def has_curve(records: Records, name: str) -> bool:
    """Whether a metric was measured at more than one step."""
    return len({step for steps in records.measures.get(name, {}).values() for step in steps}) > 1


def floor(records: Records, name: str) -> float | None:
    """A metric's real-data baseline: the newest value from any worker, because it depends only on the data."""
    return newest_value(records, name + metrics.FLOOR)


def newest_value(records: Records, name: str) -> float | None:
    """The newest finite value of a metric, of any worker."""
    points = [item for steps in records.measures.get(name, {}).values() for item in steps.items()]
    return max(((step, value) for step, value in points if value is not None), default=(0, None))[1]


def newest_evaluations(
    records: Records, kind: metrics.MetricKind, source: str = ""
) -> dict[int, tuple[int, str, float | None]]:
    """(step, name, value) of each worker's newest evaluation; with `source`, only of the names that end in it."""
    evaluations = sorted(
        (max(values), name, worker)
        for name in metric_names(records, kind)
        if name.endswith(source)
        for worker, values in records.measures[name].items()
    )
    if records.evaluates_once or has_rounds(records):
        # All workers have one model, so the value of an earlier round is out of date.
        evaluations = [each for each in evaluations if each[0] == evaluations[-1][0]]
    return {worker: (step, name, records.measures[name][worker][step]) for step, name, worker in evaluations}


def small_test_caveat(records: Records, name: str) -> str:
    """A caveat if a distance or its baseline was computed from few test samples; otherwise ""."""
    counts = {each: newest_value(records, each) for each in records.measures if each.startswith(metrics.TEST_SAMPLES)}
    return metrics.doubt(counts, name)


def copy_search_note(records: Records, worker: int | None = None) -> str:
    """A note if this worker, or any, searched only some of the training images for copies; otherwise ""."""
    workers = records.workers if worker is None else [worker]
    names = [metrics.SEARCHED + metrics.parse(name).source for name in metric_names(records, metrics.COPIES)]
    shares = [summarise_metric(records, name, each).last for name in names[:1] for each in workers]
    share = min((each for each in shares if each is not None), default=1.0)
    return f"only {min(100 * share, 99.9):.3g}% of the training images were searched for copies" if share < 1 else ""


def first_and_last(samples: Iterable[SeriesPoint]) -> tuple[float | None, float | None]:
    """The first and the last finite value."""
    values = [value for _, _, value in samples if value is not None]
    return (values[0], values[-1]) if values else (None, None)


class MetricSummary(NamedTuple):
    """A worker's first, last and best finite value of a metric, and the step of the best.

    `best` is the value at the round chosen on validation data or, without validation data, the best test value.
    """

    first: float | None
    last: float | None
    best: float | None
    best_step: int | None


def summarise_metric(records: Records, name: str | None, worker: int) -> MetricSummary:
    by_step = records.measures.get(name or "", {}).get(worker, {})
    finite = [(step, value) for step, value in sorted(by_step.items()) if value is not None]
    if not finite:
        return MetricSummary(None, None, None, None)
    step = records.best_steps.get(worker)
    if step is None:
        step = (min if metrics.is_lower_better(name or "") else max)(finite, key=lambda item: item[1])[0]
    last = None if records.is_replaced(name or "", max(by_step)) else finite[-1][1]
    return MetricSummary(finite[0][1], last, by_step.get(step), step)


def best(run: Run, name: str) -> EvaluationPoint | None:
    """The point of `curve` at the run's best round, in the sense of `MetricSummary`; None if there is none."""
    points = curve(run, name)
    pick = min if metrics.is_lower_better(name) else max
    if not run.best_steps:
        return pick(points, key=lambda point: point.value, default=None)
    if run.experiment is not None and run.experiment.evaluates_once:
        # An evaluator that has left knows nothing of the later rounds.
        best_step = choice.best_of_evaluators(run.folder)
        if point := next((point for point in points if point.step == best_step), None):
            return point
    # Workers that train alone each choose their own best round, and the curve shows the worst worker.
    chosen = [summarise_metric(run, name, worker) for worker in run.best_steps]
    values = [(one.best, one.best_step) for one in chosen if one.best is not None]
    value, step = (max if pick is min else min)(values, default=(None, None))
    return next((replace(point, value=value) for point in points if point.step == step and value is not None), None)


def best_note(records: Records) -> str:
    """How the best value of the primary metric was chosen; "" if there was no choice."""
    if not has_curve(records, primary_metric(records) or ""):
        return ""
    if records.best_steps:
        unit = "round" if has_rounds(records) else "step"
        return f"the best is the test value of the {unit} that was best on validation data"
    if any(len(steps) > 2 for steps in records.measures.get(primary_metric(records) or "", {}).values()):
        return "the best is chosen by the same measurements, so it is optimistic; no data.validation is held out"
    return ""


def evaluator_note(settings: Experiment | None) -> str:
    """Why only one of several workers has metrics; "" if all have them."""
    if settings is None or settings.workers == 1 or not (settings.evaluates_once and settings.run.evaluate_every):
        return ""
    shard = "; the utility on real data is that of its shard alone" if "utility" in settings.run.metrics else ""
    return f"the workers share one generator, so only one evaluates it{shard}"


def metric_caveats(records: Records) -> list[str]:
    """A sentence for each metric that omits test cases or is only a mean of batches, and for the utility."""
    notes = []
    for name, lines in records.details.items():
        display_name = metrics.kind_of(name).word
        left_out = max(as_count(one.get("left_out")) or 0 for one in lines.values())
        if any(one.get("mean_of_batches") is True for one in lines.values()):
            notes.append(
                f"{display_name} is a mean of batches, not its value on the whole test set; the log has the fix"
            )
        elif left_out and name != "loss":
            notes.append(f"{display_name} leaves out up to {left_out:,} test cases of a worker, for which it is NaN")

    lines = records.details.get(metrics.UTILITY.key, {})
    lines = {worker: one for worker, one in lines.items() if not records.is_replaced(metrics.UTILITY.key, one["step"])}
    values = {worker: value for worker, line in lines.items() if (value := as_finite(line.get("value"))) is not None}
    if values and (basis := utility_basis(lines[min(values, key=values.__getitem__)])):
        lowest = "lowest " if len(set(values.values())) > 1 else ""
        notes.append(f"the {lowest}utility is the accuracy of a classifier {basis}; it varies with the samples")
    return notes


def utility_basis(line: Mapping[str, object]) -> str:
    """What a utility was computed from, with its interval; "" if its record does not say."""
    samples, cases = as_count(line.get("trained_on")), as_count(line.get("cases"))
    low, high = as_finite(line.get("low")), as_finite(line.get("high"))
    if not samples or not cases:
        return ""
    interval = (
        "too few patients for an interval" if low is None or high is None else f"95% interval {low:.1%} to {high:.1%}"
    )
    return f"trained on {samples:,} samples, tested on {cases:,}, {interval}"


def last_value_range(records: Records, name: str) -> list[float]:
    """The minimum and maximum of the workers' last values of a metric; empty if no worker has a value."""
    values = [last for worker in records.workers if (last := summarise_metric(records, name, worker).last) is not None]
    return [min(values), max(values)] if values else []


def lowest_coverage(records: Records) -> float | None:
    """The lowest coverage over the workers at the newest step at which it was measured."""
    name = next(iter(metric_names(records, metrics.COVERAGE)), "")
    points = [item for steps in records.measures.get(name, {}).values() for item in steps.items()]
    last = max((step for step, _ in points), default=None)
    return min((value for step, value in points if step == last and value is not None), default=None)


def curve(run: Run, name: str) -> list[EvaluationPoint]:
    """The run's worst value of a metric at each step at which any worker measured."""
    worst, diverged = (max, math.inf) if metrics.is_lower_better(name) else (min, -math.inf)
    by_step: dict[int, list[float]] = {}
    for steps in run.measures.get(name, {}).values():
        for step, value in steps.items():
            by_step.setdefault(step, []).append(diverged if value is None else value)
    return [
        EvaluationPoint(
            step=step,
            seconds=_seconds_at(run, name, step),
            sent_bytes=_total_at(run, "sent_bytes", step),
            images=_total_at(run, "images", step),
            value=worst(values),
        )
        for step, values in sorted(by_step.items())
    ]


def by_class(records: Records, name: str = "accuracy_by_class") -> dict[int, tuple[int, list[float | None]]]:
    """The newest (step, values by class) of each worker."""
    return {worker: max(at.items()) for worker, at in sorted(records.lists.get(name, {}).items())}


def _seconds_at(run: Run, name: str, step: int) -> float | None:
    """The slowest worker's time at `step`; if no worker has logged `step` yet, among the workers that evaluated it."""
    reached = [worker for worker in run.workers.values() if (worker.step or -1) >= step]
    if not reached:
        reached = [run.workers[index] for index, steps in run.measures[name].items() if step in steps]
    return _max_or_none(worker.seconds_at(step) for worker in reached)


def _total_at(run: Run, key: str, step: int) -> float | None:
    return _sum_or_none(worker.count_at(key, step) for worker in run.workers.values())


# --- progress and cost --------------------------------------------------------------------------------


def steps(run: Records) -> int | None:
    """The step that the furthest worker has reached."""
    return max((worker.step for worker in run.workers.values() if worker.step is not None), default=None)


def has_reached_end(run: Run) -> bool:
    """Whether the run reached its last step; true if the last step is not known."""
    return run.planned_steps is None or (steps(run) or 0) >= run.planned_steps


def seconds(run: Run) -> float | None:
    """The training time of the worker that trained longest."""
    return _max_or_none(worker.last("time_s") for worker in run.workers.values())


def total(run: Records, key: str) -> float | None:
    """The sum of a counter over the workers that have the counter; None if no worker does."""
    return _sum_or_none(worker.last(key) for worker in run.workers.values())


def complete_total(workers: Iterable[WorkerRecord], key: str) -> float | None:
    """The sum of a counter over all workers; None if one lacks it, because a partial sum is not comparable."""
    values = [worker.last(key) for worker in workers]
    return None if None in values or not values else _sum_or_none(values)


def predicted_bytes(run: Run, direction: str = "sent") -> float | None:
    """The bytes `sent` or `received` by the mode's formula; None unless every worker with traffic reports them."""
    if run.experiment is not None and run.experiment.is_discriminant:
        # Its traffic is one sum before the rounds, and the formula counts only rounds.
        return None
    active = (worker for worker in run.workers.values() if worker.last(f"{direction}_bytes") is not None)
    return complete_total(active, f"predicted_{direction}_bytes")


def images_per_s(run: Run) -> float | None:
    """Images that all workers trained on, per second of the whole run."""
    images = total(run, "images")
    elapsed_s = seconds(run)
    return images / elapsed_s if images is not None and elapsed_s else None


def steps_per_s(worker: WorkerRecord) -> float | None:
    """Steps per second over the whole run, or since the worker joined."""
    time_s = worker.last("time_s")
    return (worker.line["step"] - worker.start_before(worker.lines[0]["step"])) / time_s if time_s else None


def rate(worker: WorkerRecord, recent: int | None = None) -> float | None:
    """Steps per second in the worker's current incarnation; None with fewer than two log records.

    Args:
        recent: use only this many of the newest records.
    """
    lines = worker.lines[worker.incarnation :][-(recent or 0) :]
    if not lines:
        return None
    first, last = lines[0], lines[-1]
    elapsed_s = (last["time_s"] or 0.0) - (first["time_s"] or 0.0)
    return (last["step"] - first["step"]) / elapsed_s if elapsed_s > 0 else None


def wait_fraction(worker: WorkerRecord, key: str = "wait_s") -> float | None:
    """The fraction of the step time spent waiting for peers or, with `key="data_s"`, for batches."""
    sums = worker.sums()
    elapsed_s = sums.get("step_s", Sum()).total
    return sums[key].total / elapsed_s if key in sums and elapsed_s > 0 else None


def time_shares(worker: WorkerRecord, recent: int | None = None) -> dict[str, float]:
    """The share of each entry of `spent_s` in the wall time, largest first; `recent` as in `rate`."""
    spent_s = _spent_s(worker.sums(recent))
    wall_s = sum(spent_s.values())
    return {entry: spent_s[entry] / wall_s for entry in sorted(spent_s, key=lambda entry: -spent_s[entry])}


def wall_s(worker: WorkerRecord) -> float:
    """The training time with the evaluations and saves in between, as `run.minutes` counts it."""
    shares = time_shares(worker)
    training_share = 1 - shares.get("evaluation", 0.0) - shares.get("saving", 0.0)
    return (worker.last("time_s") or 0.0) / training_share if training_share > 0 else 0.0


def waits(shares: dict[str, float]) -> dict[str, float]:
    """The causes of waiting among `time_shares` that do not round to 0%."""
    return {entry: share for entry, share in shares.items() if entry not in WORK and share > 0.005}


def local_rate(worker: WorkerRecord, recent: int | None = None) -> float | None:
    """With passes by the clock, the local steps per second of wall time; `recent` as in `rate`."""
    sums = worker.sums(recent)
    wall_s = sum(_spent_s(sums).values())
    return sums["local_steps"].total / wall_s if "local_steps" in sums and wall_s else None


def _spent_s(sums: dict[str, Sum]) -> dict[str, float]:
    prefix = "spent_s."
    return {
        key.removeprefix(prefix): one.total for key, one in sums.items() if key.startswith(prefix) and one.total > 0
    }


def lags(worker: WorkerRecord) -> dict[int, float]:
    """By how many steps each peer was behind the worker, on average over the whole run."""
    by_name = {key.removeprefix("behind."): total / lines for key, (total, lines) in worker.sums().items()}
    return {int(name): lag for name, lag in by_name.items() if name.isdecimal() and len(name) < 10}


# --- faults -------------------------------------------------------------------------------------------


def dropped(worker: WorkerRecord) -> int:
    """The number of dropped messages, excluding late answers if the worker counts them separately."""
    excluded = "late" if worker.last("late") is not None else None
    return int(sum(count for reason, count in worker.dropped.items() if reason != excluded))


def offences(worker: WorkerRecord) -> dict[str, int]:
    """How often the worker could not use a peer's contributions, by peer."""
    by_peer = worker.line.get("offences")
    counts = {peer: as_count(count) for peer, count in by_peer.items()} if isinstance(by_peer, dict) else {}
    return {peer: count for peer, count in counts.items() if count}


def solo_intervals(worker: WorkerRecord) -> list[tuple[int, int, int]]:
    """The intervals in which the worker trained without peers: first step, last step, number of steps alone.

    Log records have only a running count, so the bounds are logged steps, and an interval may include other steps.
    """
    intervals: list[tuple[int, int, int]] = []
    for since, step, _, steps_alone in worker.growths["alone_steps"]:
        if intervals and intervals[-1][1] == since:
            first, _, earlier = intervals.pop()
            intervals.append((first, step, earlier + steps_alone))
        else:
            intervals.append((since + 1, step, steps_alone))
    return intervals


def banned(worker: WorkerRecord) -> list[str]:
    """The peers whose contributions the worker no longer uses."""
    peers = worker.line.get("banned")
    return [str(peer) for peer in peers] if isinstance(peers, list) else []


def lagging_workers(run: Run) -> set[int]:
    """The workers whose last logged step trails the furthest worker by more than is normal."""
    reached = {index: worker.step for index, worker in run.workers.items() if worker.step is not None}
    furthest = max(reached.values(), default=0)
    planned, every = run.planned_steps, run.log_every
    # During a run, workers are a log record or two apart; in a finished run all end at the same step.
    lag = 2 * every if planned is None or furthest + every <= planned else 0
    return {index for index, step in reached.items() if step < furthest - lag}


def restarts(run: Run) -> int:
    """How often a worker went back to an earlier step."""
    return sum(len(worker.restarts) for worker in run.workers.values())


@dataclass(frozen=True)
class PeerLoss:
    """At `step`, a worker saw only `alive` of its `peers`. All were back at step `back`; None if they never were."""

    step: int
    alive: int
    peers: int
    back: int | None


def _earlier_ends(run: Run, worker: WorkerRecord) -> set[int]:
    """The steps at which the run had finished before it was extended."""
    common = set(worker.ends)
    for other in run.workers.values():
        common = {step for step in common if step in other.ends or not other.lines or other.lines[0]["step"] > step}
    finals = final_weights.steps(run.folder / f"w{worker.number}")
    return (common | finals) - {worker.step or 0}


def lost_peers(run: Run, worker: WorkerRecord) -> PeerLoss | None:
    """The first time that a worker saw fewer live peers than expected, unless they had merely finished earlier."""
    ends = _earlier_ends(run, worker)
    points = [point for point in worker.series("live_peers") if point.step not in ends]
    seen = [(step, int(value)) for step, _, value in points if value is not None]
    expected = max((value for _, value in seen), default=0)
    if has_rounds(run) or run.joined:
        # Such a run begins without absent workers, so only a peer that has been seen can be lost.
        running_max = list(itertools.accumulate((value for _, value in seen), max))
        first_index = next((i for i, (_, value) in enumerate(seen) if value < running_max[i]), len(seen))
        seen, expected = seen[first_index:], running_max[first_index] if first_index < len(seen) else 0
    elif run.experiment and any(
        each.last("received_bytes") or each.last("live_peers") for each in run.workers.values()
    ):
        expected = run.experiment.workers - 1
    first_drop = next(((step, value) for step, value in seen if value < expected), None)
    if first_drop is None:
        return None
    back = next((step for step, value in seen if step > first_drop[0] and value >= expected), None)
    if back is None and not lagging_workers(run) - {worker.number}:
        # An absent peer's records are on another host. Near the last step it may have finished earlier.
        planned = run.planned_steps
        if not run.absent or planned is None or first_drop[0] + 2 * run.log_every >= planned:
            return None
    return PeerLoss(first_drop[0], first_drop[1], expected, back)


@dataclass(frozen=True)
class WorkerEvent:
    """An event at a point in a worker's training time; it represents `count` events close together."""

    worker: int
    seconds: float
    kind: str
    text: str
    count: int = 1


def events(run: Run) -> list[WorkerEvent]:
    """The events in the records of all workers, by time; at most `MAX_EVENTS` of each worker and kind."""
    all_events: list[WorkerEvent] = []
    for worker in run.workers.values():
        all_events += _merge_events(_restart_events(run, worker))
        all_events += _merge_events(_peer_changes(run, worker))
        all_events += _fault_events(run, worker, "dropped", "drop", "dropped {:,} messages")
        all_events += _fault_events(run, worker, "offences", "offence", "counted {:,} violations")
    return sorted(all_events, key=lambda event: event.seconds)


def _restart_events(run: Run, worker: WorkerRecord) -> Iterator[WorkerEvent]:
    for from_step, to_step in worker.restarts:
        if (at := worker.seconds_at(to_step)) is not None:
            text = f"{run.name_of(worker.number)} went back from {run.unit} {from_step:,} to {to_step:,}"
            yield WorkerEvent(worker.number, at, "restart", text)


def _peer_changes(run: Run, worker: WorkerRecord) -> Iterator[WorkerEvent]:
    # The live count also drops when peers finish, which is not a fault.
    if lost_peers(run, worker) is None:
        return
    ends = _earlier_ends(run, worker)
    for before, line in itertools.pairwise(one for one in worker.lines if one["step"] not in ends):
        previous, current = as_count(before.get("live_peers")), as_count(line.get("live_peers"))
        if (
            previous is None
            or current is None
            or previous == current
            or line["time_s"] is None
            or line["step"] == run.planned_steps
        ):
            continue
        who = run.name_of(worker.number)
        text = f"{who} saw {current} live peers instead of {previous} at {run.unit} {line['step']:,}"
        yield WorkerEvent(worker.number, line["time_s"], "lost a peer" if current < previous else "peer back", text)


def _fault_events(run: Run, worker: WorkerRecord, key: str, kind: str, what: str) -> Iterator[WorkerEvent]:
    for increases in _group_by_interval(worker.growths[key], attrgetter("step")):
        last = increases[-1]
        amount = sum(map(attrgetter("by"), increases))
        if last.seconds is not None:
            text = f"{run.name_of(worker.number)} {what.format(amount)} until {run.unit} {last.step:,}"
            yield WorkerEvent(worker.number, last.seconds, kind, text, len(increases))


def _merge_events(single: Iterable[WorkerEvent]) -> Iterator[WorkerEvent]:
    by_kind = sorted(single, key=lambda event: (event.kind, event.seconds))
    for _, same_kind in itertools.groupby(by_kind, key=lambda event: event.kind):
        for first, *more in _group_by_interval(list(same_kind), attrgetter("seconds")):
            text = first.text + (f", and {len(more):,} more like it" if more else "")
            yield WorkerEvent(first.worker, first.seconds, first.kind, text, 1 + len(more))


def _group_by_interval[Item](items: list[Item], when: Callable[[Item], float]) -> list[list[Item]]:
    """Group items, which are sorted by `when`, into at most `MAX_EVENTS` intervals."""
    if len(items) <= MAX_EVENTS:
        return [[each] for each in items]
    first = when(items[0])
    interval = (when(items[-1]) - when(items[0])) / MAX_EVENTS
    borders = [bisect.bisect_left(items, first + place * interval, key=when) for place in range(MAX_EVENTS)]
    return [items[start:end] for start, end in itertools.pairwise([*borders, len(items)]) if end > start]


# --- rounds -------------------------------------------------------------------------------------------


def has_rounds(records: Records) -> bool:
    """Whether a step is a round that a worker leads."""
    return any("leader" in worker.line for worker in records.workers.values())


def void_rounds(records: Records) -> int | None:
    """The number of void rounds. Each leader announces the run's count, so this is the highest that any worker has."""
    count = _max_or_none(value for worker in records.workers.values() for _, _, value in worker.series("void_rounds"))
    return None if count is None else int(count)


def leader_series(run: Run, key: str, by_others: bool = True) -> list[SeriesPoint]:
    """The series of `key` over rounds: the leader's value or, if that is missing and `by_others`, any worker's."""
    by_step: dict[int, tuple[bool, SeriesPoint]] = {}
    for index, worker in run.workers.items():
        for line in worker.lines:
            leads = line.get("leader") == index
            known = by_step.get(line["step"])
            if key in line and (leads or by_others) and (known is None or (leads and not known[0])):
                by_step[line["step"]] = leads, SeriesPoint(line["step"], line["time_s"], as_finite(line[key]))
    return [sample for _, (_, sample) in sorted(by_step.items())]


def leaders(run: Run) -> list[tuple[int, int]]:
    """(leader, the first step of this leader), in order of the steps."""
    leaders = [(int(value), step) for step, _, value in leader_series(run, "leader") if value is not None]
    return [next(group) for _, group in itertools.groupby(leaders, key=lambda each: each[0])]


def _sum_or_none(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def _max_or_none(values: Iterable[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)
