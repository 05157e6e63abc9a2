"""A worker's last task with `run.baseline`: compute, save and log its verdict.

By then the worker has saved its model and left its peers, so the training never waits for this.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from degan.core.worker.console import Console
from degan.core.worker.process.signals import Signals, ThreadSignals
from degan.core.worker.progress import LINE_S
from degan.core.worker.setup import Setup
from degan.errors import UsageError
from degan.features.verdict import baseline, model_advice, verdict_text
from degan.features.verdict import records as record
from degan.features.verdict.records import Verdict
from degan.metrics import held_out
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import conditional_generator
from degan.metrics.task_evaluator import TaskEvaluator
from degan.models.evaluating import evaluating
from degan.storage.runs import choice
from degan.training.names import CLASSIFIER


class _StoppedError(Exception):
    """The worker was asked to end."""


def conclude(setup: Setup, run: Path, step: int, console: Console, signals: Signals | ThreadSignals) -> None:
    """Compute the verdict after the last step. The model is saved, so a failure is only a warning."""
    settings = setup.settings
    home = run / f"w{setup.worker}"
    if not settings.run.has_verdict or step < choice.last_step(run, settings.run.steps):
        return
    next_line_s = 0.0

    def progress(done: float) -> None:
        nonlocal next_line_s
        if signals.is_leaving or signals.is_together:
            raise _StoppedError("the worker was asked to stop")
        if time.monotonic() >= next_line_s:
            next_line_s = time.monotonic() + LINE_S
            console.write_counter("verdict", f"computing the verdict: {done:.0%}")
            console.record_activity("baseline", done)

    console.record_activity("baseline")
    try:
        verdict = _compute_verdict(setup, home, step, progress)
        log_verdict(verdict, console)
        record.write(home, verdict)
    except (_StoppedError, UsageError, OSError) as error:
        console.warn(f"no verdict was saved: {error}; `degan evaluate {run} --baseline` computes it")
    finally:
        console.record_activity(None)


def log_verdict(verdict: Verdict, console: Console) -> None:
    """Log a worker's verdict, and which model it should use."""
    verdicts = {verdict_text.THIS_WORKER: verdict}
    lines = [*verdict_text.cautions(verdicts), verdict_text.sentence(verdicts), *model_advice.notes(verdicts)]
    for line in filter(None, [*lines, model_advice.advice_text(verdicts)]):
        console.log(line)


def _compute_verdict(setup: Setup, home: Path, step: int, progress: Callable[[float], None]) -> Verdict:
    learner = setup.learner
    evaluator = setup.evaluator
    if reason := baseline.why_not(setup.settings, len(setup.classes), learner.sample_shape):
        return Verdict(step=step, why_not=reason)
    # Forks and threads share one loaded copy of the data; separate processes may each have their own.
    if held_out.has_identical_shards(setup.settings) and (setup.origin.data is not None or setup.origin.is_thread):
        return Verdict(step=step, why_not=held_out.SAME_DATA_WARNING)

    verdict_evaluator = baseline.VerdictEvaluator(setup.settings, setup.worker, home, step, setup.shard, progress)
    if (generator := conditional_generator(learner)) is not None and isinstance(evaluator, Evaluator):
        return verdict_evaluator.of_generator(generator, evaluator.utility)
    assert isinstance(evaluator, TaskEvaluator), "a generator without classes has a reason for no verdict"
    with evaluating(learner.modules[CLASSIFIER]) as network:
        return verdict_evaluator.of_task(network, evaluator, learner.device)
