"""Divides a plan's time between the start, the training and the evaluations.

Training gets at least three quarters. If the evaluations do not fit into the rest they become fewer, and then cheaper.
DINOv2 goes last, because the other metrics flatter: for its cheapest form, training may fall to a half.
So it may for the cheapest evaluation of all, which stays even if it overruns: early stopping and longer runs need one.
A recipe's run ends by the clock where its mode allows that, so it keeps its time with other networks or a busy machine.
"""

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

MIN_TRAINING_SHARE, SHARE_BESIDE_CHEAPEST = 0.75, 0.5
# Fixed costs: importing torch, starting a worker and writing its report; and a step's exchange and bookkeeping.
START_S, STEP_S = 10.0, 0.004
# The share of the time that is kept for errors of the estimates.
RESERVE = 0.02
# A worker reads about so many images before its first step, for the reconstruction loss and the Frechet loss.
READ_AT_START = 2000
# A run takes a snapshot about every minute, within these limits.
MIN_SNAPSHOTS, MAX_SNAPSHOTS = 5, 30
# On a GPU, the least time between two records of the statistics.
MIN_RECORD_S = 0.5
# The fewest evaluations. From so many minutes on, they must show a trend, and give the best round a choice.
SHORT_RUN_EVALUATIONS, LONG_RUN_EVALUATIONS, LONG_RUN_MINUTES = 2, 5, 10
MINUTES_PER_EVALUATION, MAX_EVALUATIONS = 4, 10
# Cheaper evaluations: DINOv2's samples; its samples and real images; and the samples without it.
FEWER_SAMPLES, FEWER_IMAGES, BASIC_SAMPLES = (256, 128), ((128, 256), (64, 128)), 1000
# Unless the user gives the minutes, passes by the clock average each part at least this often.
MIN_MEANS = 10


def fit(draft: Draft) -> Draft:
    """The draft with its length and intervals, and a line on its time. Raises UsageError: no step can be taken."""
    if math.isinf(draft.step.batch_s):
        raise UsageError("a step does not fit into the device's memory; lower --size, or --set data.batch_size")
    seconds = draft.options.seconds
    start_s = START_S * draft.team.slowdown + draft.dataset.listing_s
    start_s += (draft.step.read_s + draft.step.features_s) * min(READ_AT_START, draft.shard_size)
    # A first run that ends early has the evaluations of its own length.
    minutes = min(seconds, _most_steps(draft) * _step_s(draft) / MIN_TRAINING_SHARE) / 60
    least = LONG_RUN_EVALUATIONS if minutes >= LONG_RUN_MINUTES else SHORT_RUN_EVALUATIONS
    most = min(max(round(minutes / MINUTES_PER_EVALUATION), least), MAX_EVALUATIONS)
    draft = _affordable(draft, start_s, least)

    spare_s = _spare_s(draft, start_s, MIN_TRAINING_SHARE)
    evaluations = max((count for count in range(1, most + 1) if _evaluation_s(draft, count) <= spare_s), default=1)
    least_share = MIN_TRAINING_SHARE
    if _has_dinov2(draft) and _evaluation_s(draft, least) > spare_s:
        evaluations = least
    if _evaluation_s(draft, evaluations) > max(0, spare_s):
        least_share = SHARE_BESIDE_CHEAPEST
    other_s = start_s + _evaluation_s(draft, evaluations)
    training_s = max((1 - RESERVE) * seconds - other_s, least_share * seconds)

    step_s, most_steps = _step_s(draft), _most_steps(draft)
    steps = max(1, int(min(training_s / step_s, most_steps)))
    is_clocked = bool(draft.settings.recipe) and math.isinf(most_steps)
    draft = draft.set({"run.steps": steps} | _intervals(draft, steps, evaluations, is_clocked))
    if step_s * draft.settings.run.log_every < MIN_RECORD_S and draft.machine.gpus:
        draft = draft.set({"run.log_every": 10 * math.ceil(MIN_RECORD_S / step_s / 10)})
    if is_clocked:
        # The clock also runs during the evaluations before the last one.
        costs = _costs(draft)
        clocked_s = training_s + (costs.first_s + (evaluations - 1) * costs.each_s if evaluations > 1 else 0)
        draft = _by_the_clock(draft, clocked_s)
    return draft.say(_describe(draft, steps, training_s if draft.settings.run.minutes else steps * step_s, other_s))


def _intervals(draft: Draft, steps: int, evaluations: int, is_clocked: bool) -> Values:
    """The steps between snapshots and between evaluations. Each evaluation is at a snapshot."""
    snapshots = min(max(round(draft.options.seconds / 60), MIN_SNAPSHOTS), MAX_SNAPSHOTS)
    # By the clock a run may take more steps than planned, and must not evaluate again just before its end.
    intervals = evaluations - 0.5 if is_clocked and evaluations > 1 else evaluations
    per_evaluation = max(1, min(round(snapshots / intervals), steps // evaluations))
    period = math.ceil(steps / (intervals * per_evaluation))
    every = per_evaluation * period
    if is_clocked and evaluations == 1:
        every *= 3
    return {"run.snapshot_every": period, "run.evaluate_every": every if draft.settings.run.evaluate_every else 0}


def _by_the_clock(draft: Draft, seconds: float) -> Draft:
    steps = draft.settings.run.steps
    pass_s = optional_settings(draft.settings.mode).local_time_s
    batches = pass_s / draft.step.batch_s if pass_s else batches_per_step(draft.settings)
    length = {"recipe_minutes": float(f"{seconds / 60:.3g}"), "recipe_steps": max(1, int(steps * batches))}
    return draft.set(length | {"run.steps": MISSING})


def _affordable(draft: Draft, start_s: float, evaluations: int) -> Draft:
    """The draft with the best evaluation of which the time allows so many."""
    if _evaluation_s(draft, evaluations) <= max(0, _spare_s(draft, start_s, MIN_TRAINING_SHARE)):
        return draft
    cheaper, effect = _cheaper(draft, start_s, evaluations)

    def minutes_for(count: int) -> int:
        return math.ceil((start_s + _evaluation_s(draft, count)) / (1 - MIN_TRAINING_SHARE - RESERVE) / 60)

    minutes = minutes_for(evaluations)
    if minutes >= LONG_RUN_MINUTES:
        minutes = minutes_for(LONG_RUN_EVALUATIONS)
    return cheaper.note(f"to keep its time, the run {effect}; the full evaluation needs --minutes {minutes}")


def _cheaper(draft: Draft, start_s: float, evaluations: int) -> tuple[Draft, str]:
    """The best of the cheaper evaluations that fits, or else the cheapest, and its description."""
    spare_s = _spare_s(draft, start_s, MIN_TRAINING_SHARE)
    if _has_dinov2(draft):
        for values, effect in _with_fewer_images(draft):
            cheaper = draft.set(values)
            if _evaluation_s(cheaper, evaluations) <= spare_s:
                return cheaper, effect
        is_bearable = _evaluation_s(cheaper, evaluations) <= _spare_s(draft, start_s, SHARE_BESIDE_CHEAPEST)
        if is_bearable or draft.options.minutes is None:
            return cheaper, effect

    *better, cheapest = [(draft.set(values), effect) for values, effect in _without_dinov2(draft)]
    for cheaper, effect in better:
        if _evaluation_s(cheaper, 1) <= spare_s:
            return cheaper, effect
    return cheapest


def _with_fewer_images(draft: Draft) -> Iterator[tuple[Values, str]]:
    """Ever cheaper evaluations with DINOv2, each with its description."""
    for samples in FEWER_SAMPLES:
        yield {"run.evaluate_samples": samples}, f"evaluates only {samples} samples"
    if "utility" in draft.settings.run.metrics:
        yield _few_images(*FEWER_IMAGES[0])
    omitted = _omitted(draft, kept="dinov2")
    for samples, reals in FEWER_IMAGES:
        values, effect = _few_images(samples, reals)
        values |= {"run.metrics": ["dinov2"], "run.baseline": MISSING}
        yield values, f"{effect}, and leaves out {omitted}" if omitted else effect


def _few_images(samples: int, reals: int) -> tuple[Values, str]:
    values: Values = {"run.evaluate_samples": samples, "run.evaluate_reals": reals}
    return values, f"compares only {samples} samples with {reals} images"


def _without_dinov2(draft: Draft) -> Iterator[tuple[Values, str]]:
    """Ever cheaper evaluations with the classifier distance, each with its description."""
    metrics = draft.settings.run.metrics
    values: Values = {"run.evaluate_samples": BASIC_SAMPLES}
    if "utility" in metrics:
        effect = "leaves out the metric dinov2" if "dinov2" in metrics else f"evaluates only {BASIC_SAMPLES:,} samples"
        yield values | {"run.metrics": ["utility"]}, effect
    omitted = _omitted(draft)
    yield (
        values | {"run.metrics": [], "run.baseline": MISSING},
        f"leaves out {omitted}" if omitted else "evaluates less",
    )


def _omitted(draft: Draft, kept: str = "") -> str:
    """The draft's metrics but one, and its verdict, in words."""
    run = draft.settings.run
    names: list[str] = [name for name in run.metrics if name != kept]
    if run.baseline:
        names.append("the verdict")
    return " and ".join(names)


def _has_dinov2(draft: Draft) -> bool:
    run = draft.settings.run
    return run.evaluate_every > 0 and "dinov2" in run.metrics


def _spare_s(draft: Draft, start_s: float, training_share: float) -> float:
    """The time for evaluations beside this share of training."""
    return (1 - training_share - RESERVE) * draft.options.seconds - start_s


def _evaluation_s(draft: Draft, evaluations: int) -> float:
    costs = _costs(draft)
    return costs.first_s + evaluations * costs.each_s + costs.verdict_s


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
    step_s = batches_s * busy / (exchange.training_share(draft) or 1.0)
    # A GPU takes a GAN's step while the host does the rest.
    if not (draft.machine.gpus and settings.recipe):
        step_s += STEP_S * slowdown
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
