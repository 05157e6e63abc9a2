"""Divides a plan's time between the start, the training and the evaluations.

Training gets at least three quarters. If the evaluations do not fit into the rest they become fewer, and then cheaper.
A recipe's run ends by the clock where its mode allows that, so it keeps its time with other networks or a busy machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from degan.errors import UsageError
from degan.planning import exchange
from degan.planning.draft import Draft
from degan.planning.inputs import EvaluationCosts
from degan.settings.dotted import MISSING, Values
from degan.settings.recipes import batches_per_step
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.one_shot import OneShot
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.utils.durations import duration

MIN_TRAINING_SHARE = 0.75
# Fixed costs: importing torch, starting a worker and writing its report; and a step's exchange and bookkeeping.
START_S, STEP_S = 10.0, 0.004
# The share of the time that is kept for errors of the estimates.
RESERVE = 0.02
# A worker reads about so many images before its first step, for the reconstruction loss.
READ_AT_START = 2000
# A run takes a snapshot about every minute, up to this limit, and evaluates at every fifth snapshot at most.
MAX_SNAPSHOTS, SNAPSHOTS_PER_EVALUATION = 30, 5
FEWER_SAMPLES = 256, 128
# Unless the user gives the minutes, passes by the clock average each part at least this often.
MIN_MEANS = 10


def fit(draft: Draft) -> Draft:
    """The draft with its length and intervals, and a line on its time. Raises UsageError: no step can be taken."""
    if math.isinf(draft.step.batch_s):
        raise UsageError("a step does not fit into the device's memory; lower --size, or --set data.batch_size")
    seconds = draft.options.seconds
    start_s = START_S * draft.team.slowdown + draft.dataset.listing_s
    start_s += draft.step.read_s * min(READ_AT_START, draft.dataset.samples / draft.team.workers)
    spare_s = (1 - MIN_TRAINING_SHARE - RESERVE) * seconds - start_s
    draft = _affordable(draft, spare_s, start_s)

    costs = _costs(draft)
    most = min(max(round(seconds / 60 / SNAPSHOTS_PER_EVALUATION), 1), MAX_SNAPSHOTS // SNAPSHOTS_PER_EVALUATION)
    counts = [count for count in range(2, most + 1) if most % count == 0]
    evaluations = max((count for count in counts if sum(costs) + (count - 1) * costs.each_s <= spare_s), default=1)
    other_s = start_s + sum(costs) + (evaluations - 1) * costs.each_s
    training_s = max((1 - RESERVE) * seconds - other_s, MIN_TRAINING_SHARE * seconds)

    step_s, most_steps = _step_s(draft), _most_steps(draft)
    snapshots = most * SNAPSHOTS_PER_EVALUATION
    steps = max(1, int(min(training_s / step_s, most_steps)))
    period = math.ceil(steps / snapshots)
    every = snapshots // evaluations * period if draft.settings.run.evaluate_every else 0
    draft = draft.set({"run.steps": steps, "run.snapshot_every": period, "run.evaluate_every": every})
    if draft.settings.recipe and math.isinf(most_steps):
        # The clock also runs during the evaluations before the last one.
        clocked_s = training_s + (costs.first_s + (evaluations - 1) * costs.each_s if evaluations > 1 else 0)
        draft = _by_the_clock(draft, clocked_s, evaluations)
    return draft.say(_describe(draft, steps, training_s if draft.settings.run.minutes else steps * step_s, other_s))


def _by_the_clock(draft: Draft, seconds: float, evaluations: int) -> Draft:
    run = draft.settings.run
    pass_s = optional_settings(draft.settings.mode).local_time_s
    batches = pass_s / draft.step.batch_s if pass_s else batches_per_step(draft.settings)
    length = {"recipe_minutes": float(f"{seconds / 60:.3g}"), "recipe_steps": max(1, int(run.steps * batches))}
    # A run may take more steps than planned, and must not evaluate again just before its end.
    every = 3 * run.evaluate_every if evaluations == 1 else run.evaluate_every + run.snapshot_every
    return draft.set(length | {"run.steps": MISSING, "run.evaluate_every": run.evaluate_every and every})


def _affordable(draft: Draft, spare_s: float, start_s: float) -> Draft:
    """The draft with the best evaluation that takes at most `spare_s`."""
    needed_s = sum(_costs(draft))
    if not needed_s or needed_s <= spare_s:
        return draft
    variants = ((draft.set(values), effect) for values, effect in _cheaper(draft))
    cheaper, effect = next((one, effect) for one, effect in variants if sum(_costs(one)) <= max(0, spare_s))
    minutes = math.ceil((start_s + needed_s) / (1 - MIN_TRAINING_SHARE - RESERVE) / 60)
    return cheaper.note(f"to keep its time, the run {effect}; the full evaluation needs --minutes {minutes}")


def _cheaper(draft: Draft) -> Iterator[tuple[Values, str]]:
    """Ever cheaper evaluations, each with its description. The last one is free."""
    run = draft.settings.run
    for samples in FEWER_SAMPLES if "dinov2" in run.metrics else ():
        yield {"run.evaluate_samples": samples}, f"evaluates only {samples} samples"
    basic: Values = {"run.evaluate_samples": 1000}
    if "utility" in run.metrics:
        yield basic | {"run.metrics": ["utility"]}, "leaves out the metric dinov2"
    if run.metrics:
        omitted = [*run.metrics, *(["the verdict"] if run.baseline else [])]
        yield basic | {"run.metrics": [], "run.baseline": MISSING}, f"leaves out {' and '.join(omitted)}"
    yield (
        {"run.evaluate_every": 0, "run.baseline": MISSING},
        "evaluates nothing, which degan evaluate can do afterwards",
    )


def _costs(draft: Draft) -> EvaluationCosts:
    settings, team = draft.settings, draft.team
    if not settings.run.evaluate_every or settings.classifier is not None:
        return EvaluationCosts(0.0, 0.0)
    first_s, each_s, verdict_s = draft.speed.evaluation(settings, team.threads)
    return EvaluationCosts(
        first_s, each_s * (1 if settings.evaluates_once else team.slowdown), verdict_s * team.slowdown
    )


def _step_s(draft: Draft) -> float:
    """The wall time of a step of the run, which may be a round or a pass."""
    settings, slowdown = draft.settings, draft.team.slowdown
    mode = settings.mode
    batches_s = optional_settings(mode).local_time_s or batches_per_step(settings) * draft.step.batch_s
    # Only the cohort shares the cores.
    busy = max(mode.fraction, 1 / slowdown) if isinstance(mode, Federated) else 1.0
    step_s = batches_s * busy / (exchange.training_share(draft) or 1.0) + STEP_S * slowdown
    # A classifier's verdict trains a second model.
    return step_s + batches_s if settings.classifier is not None and settings.run.has_verdict else step_s


def _most_steps(draft: Draft) -> float:
    mode = draft.settings.mode
    steps = draft.most_batches / batches_per_step(draft.settings)
    if isinstance(mode, PartialExchange) and mode.local_time_s:
        return max(steps * draft.step.batch_s / mode.local_time_s, MIN_MEANS * int(mode.parts))
    return steps


def _describe(draft: Draft, steps: int, training_s: float, other_s: float) -> str:
    settings = draft.settings
    unit = "passes" if optional_settings(settings.mode).local_time_s else f"{settings.unit}s"
    count = f"about {float(f'{steps:.2g}'):,.0f}" if settings.run.minutes else f"{steps:,}"
    share = training_s / (training_s + other_s)
    students = ", and then the students' time" if isinstance(settings.mode, OneShot) else ""
    return (
        f"time: the run takes about {duration(training_s + other_s)}, and trains for {share:.0%} of it "
        f"({count} {unit}){students}; --minutes N plans another length"
    )
