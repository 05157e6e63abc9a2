"""A short assessment of a run's training, and the status line that shows it.

A symptom of the training takes precedence. Otherwise the worst worker's curve of the primary metric decides.
"""

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

from degan.reports.blocks import Status
from degan.reports.labels import Labels
from degan.reports.text import count, many, seconds, short, word
from degan.storage.runs import facts, final_weights, metrics, symptoms
from degan.storage.runs.facts import EvaluationPoint
from degan.storage.runs.folder import Run
from degan.storage.runs.records import planned_steps
from degan.storage.runs.state import RunState
from degan.utils.durations import duration

# Relative tolerance within which two values count as equal. A sampled distance is noisier than an accuracy.
DISTANCE_TOLERANCE, TOLERANCE = 0.05, 0.01
# A run is still improving if its best value falls into this last fraction of its steps.
RECENT_FRACTION = 0.25
# Fewer evaluations show no trend; the first may be that of the untrained model.
MIN_TREND_POINTS = 5


class Assessment(NamedTuple):
    """The text and its colour."""

    text: str
    tone: Literal["good", "plain", "doubt", "bad"]


IMPROVING = Assessment("still improving", "good")


def status_of(run: Run, now: RunState) -> Status:
    step = now.step
    trained_s = facts.seconds(run)
    unit = Labels.of(run.experiment).step
    is_unfinished = now.steps is not None and now.name != "finished"
    if now.left_s is not None:
        time = f"about {duration(now.left_s)} left"
    else:
        time = f"{duration(trained_s) if trained_s > 10 else seconds(trained_s)} training time" if trained_s else ""
    is_early = now.name == "finished" and run.experiment is not None and (now.steps or 0) < run.experiment.run.steps
    is_early &= now.steps != planned_steps(worker.line for worker in run.workers.values())
    assessment = assess_run(run)
    if assessment == IMPROVING and now.name != "running":
        assessment = assessment._replace(text=f"{assessment.text} at the end")
    return Status(
        name=now.name,
        why=now.why,
        share=1.0 if now.name == "finished" else min(1.0, step / now.steps) if now.steps else None,
        steps=f"{count(step)} of {count(now.steps or 0)} {unit}s"
        if is_unfinished
        else many(step, unit) + (" (ended early)" if is_early else ""),
        time=time,
        assessment=assessment.text,
        tone=assessment.tone,
    )


def assess_run(run: Run) -> Assessment:
    """The most severe symptom of a run, or else the trend of its primary metric."""
    if final_weights.disagreement(run.folder):
        return Assessment("the workers' final weights differ", "bad")
    for symptom in symptoms.detect(run, run.experiment):
        # A leak is a fault of the data, not of the training. Beyond its plan, a run may still improve.
        if symptom.what != symptoms.LEAK:
            return Assessment(symptom.what[:1].lower() + symptom.what[1:], "bad")
    if run.polled is not None:
        # The organiser polls the sites at different steps, so there is no curve of the worst site.
        return Assessment("", "plain")
    name = facts.primary_metric(run) or ""
    points = facts.curve(run, name)
    return assess_curve(name, points, facts.best(run, name) if run.best_steps else None, Labels.of(run.experiment).step)


def assess_curve(
    name: str, points: Sequence[EvaluationPoint], chosen: EvaluationPoint | None = None, unit: str = "step"
) -> Assessment:
    """The trend of the metric `name`, or its last value. `points` are sorted; `chosen` is the best in validation."""
    if not points:
        return Assessment("quality not measured", "plain")
    last = points[-1]
    if not math.isfinite(last.value):
        return Assessment(f"diverged: no finite value at {unit} {count(last.step)}", "bad")
    finite = [point for point in points if math.isfinite(point.value)]
    last_value = Assessment(f"{word(name)} {short(last.value)}", "plain")
    has_trend = len(finite) >= MIN_TREND_POINTS
    if len(finite) < 2 or (chosen is not None and len({point.value for point in finite}) == 1):
        return last_value

    if chosen is not None and chosen.step != last.step:
        return Assessment(f"best on validation data at {unit} {count(chosen.step)}", "plain")
    if chosen is not None and not has_trend:
        return last_value

    best = best_point(name, finite) if chosen is None else last
    margin = abs(best.value) * (DISTANCE_TOLERANCE if metrics.is_distance(name) else TOLERANCE)
    near_best = [point for point in finite if abs(point.value - best.value) <= margin]
    if has_trend and near_best[-1] is not last:
        return Assessment(f"best at {unit} {count(best.step)}, worse since", "doubt")
    if near_best[0] is finite[0] and finite[0].step == 0:
        return Assessment("no better than at the start", "doubt")
    if not has_trend:
        return last_value
    if near_best[0] is not finite[0] and near_best[0].step > (1 - RECENT_FRACTION) * last.step:
        return IMPROVING
    return Assessment(f"no better since {unit} {count(near_best[0].step)}", "plain")


def best_point(name: str, points: Sequence[EvaluationPoint]) -> EvaluationPoint:
    """The earliest point with the best value of the metric `name`; there must be a point."""
    best = min if metrics.is_lower_better(name) else max
    return best(points, key=lambda point: point.value)
