"""A short assessment of a run's training, and the status line that shows it.

A symptom of the training takes precedence. Otherwise the worst worker's curve of the primary metric decides.
"""

import math
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from degan.reports.blocks import Status
from degan.reports.labels import Labels
from degan.reports.text import at_step, count, many, seconds, short, word
from degan.storage.runs import facts, final_weights, losses, metrics, symptoms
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
# A model that keeps more than this share of its initial distance from the floor does not get the colour of success.
MAX_LEFT = 0.5
# The status line names this many workers that have dropped out.
MAX_LOSSES = 3


class Assessment(NamedTuple):
    """The text and its colour."""

    text: str
    tone: Literal["good", "plain", "doubt", "bad"]


IMPROVING = Assessment("still improving", "good")


def status_of(run: Run, now: RunState, censor: Callable[[str], str] = str) -> Status:
    """`censor` gets the sentences that may quote an error."""
    if now.is_starting:
        return Status("starting", "", None, many(now.step, Labels.of(run.experiment).step), "", "", "plain")
    trained_s = facts.seconds(run)
    if now.left_s is not None:
        time = f"about {duration(now.left_s)} left"
    else:
        time = f"{duration(trained_s) if trained_s > 10 else seconds(trained_s)} training time" if trained_s else ""
    assessment = assess_run(run, now.step)
    if assessment == IMPROVING and now.name != "running":
        assessment = assessment._replace(text=f"{assessment.text} at the end")
    distance, is_far = ("", False) if assessment.tone == "bad" else _distance(run, assessment.text)
    if is_far:
        assessment = assessment._replace(tone="doubt")

    lost = losses.lost_workers(run)
    sentences = [one.sentence for one in lost[:MAX_LOSSES]]
    if now.why and not any(sentence.startswith(now.why.rstrip(".")) for sentence in sentences):
        sentences.insert(0, now.why)
    if len(lost) > MAX_LOSSES:
        sentences.append(f"And {count(len(lost) - MAX_LOSSES)} more.")
    without = ""
    if (gone := [one for one in lost if not one.is_awaited]) and now.name in ("running", "finished"):
        labels = Labels.of(run.experiment)
        without = f"without {labels.name(gone[0].worker) if len(gone) == 1 else many(len(gone), labels.worker)}"

    share, steps = _progress(run, now)
    why = " ".join([*map(censor, sentences), *losses.consequences(run, lost)])
    return Status(
        now.name, why, share, steps, time, assessment.text, assessment.tone, without=without, distance=distance
    )


def _distance(run: Run, assessment: str) -> tuple[str, bool]:
    """The last distance with its floor, and whether it is far from that. A trend does not tell noise from a model."""
    name = facts.primary_metric(run) or ""
    floor = facts.floor(run, name) if metrics.is_distance(name) else None
    points = facts.curve(run, name)
    if floor is None or not points or not math.isfinite(points[-1].value):
        return "", False

    first, last = points[0], points[-1]
    is_far = first.step == 0 < last.step and last.value - floor > MAX_LEFT * (first.value - floor)
    value = f"{word(name)} {short(last.value)}"
    # Without a trend, the assessment is the value.
    before = "" if assessment.startswith(value) else f"{value}, "
    return f"{before}floor {short(floor)}", is_far


def _progress(run: Run, now: RunState) -> tuple[float | None, str]:
    """The completed share of the run, if known, and its text in the unit of the run's limit."""
    unit = Labels.of(run.experiment).step
    if now.name == "finished":
        is_early = run.experiment is not None and (now.steps or 0) < run.experiment.run.steps
        is_early &= now.steps != planned_steps(worker.line for worker in run.workers.values())
        return 1.0, many(now.step, unit) + (" (ended early)" if is_early else "")
    if now.minutes is not None:
        spent, total = now.minutes
        return spent / total, f"{many(now.step, unit)}, {round(spent, 1):g} of {round(total, 1) or total:g} minutes"
    if now.steps:
        return min(1.0, now.step / now.steps), f"{count(now.step)} of {count(now.steps)} {unit}s"
    return None, many(now.step, unit)


def assess_run(run: Run, step: int | None = None) -> Assessment:
    """The most severe symptom of a run, or else the trend of its primary metric; `step` is the one shown beside it."""
    if final_weights.disagreement(run.folder):
        return Assessment("the workers' final weights differ", "bad")
    for symptom in losses.current_symptoms(run, losses.lost_workers(run)):
        # A leak is a fault of the data, not of the training. Beyond its plan, a run may still improve.
        if symptom.what != symptoms.LEAK:
            return Assessment(symptom.what[:1].lower() + symptom.what[1:], "bad")
    if run.polled is not None:
        # The organiser polls the sites at different steps, so there is no curve of the worst site.
        return Assessment("", "plain")
    name = facts.primary_metric(run) or ""
    points = facts.curve(run, name)
    chosen = facts.best(run, name) if run.best_steps else None
    return assess_curve(name, points, chosen, Labels.of(run.experiment).step, step)


def assess_curve(
    name: str,
    points: Sequence[EvaluationPoint],
    chosen: EvaluationPoint | None = None,
    unit: str = "step",
    step: int | None = None,
) -> Assessment:
    """The trend of the metric `name`, or its last value. `points` are sorted; `chosen` is the best in validation."""
    if not points:
        return Assessment("quality not measured", "plain")
    last = points[-1]
    if not math.isfinite(last.value):
        return Assessment(f"diverged: no finite value at {unit} {count(last.step)}", "bad")
    finite = [point for point in points if math.isfinite(point.value)]
    last_value = Assessment(f"{word(name)} {short(last.value)} {at_step(last.step, step, unit)}".strip(), "plain")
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
