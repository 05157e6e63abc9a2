"""Computes a worker's verdict after its last step; with `run.cross_test` the sites also test their lone models."""

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path

from degan.core.job.hooks import Outcome, Site, WorkerHook
from degan.core.job.setup import Setup
from degan.features.verdict import baseline, driver, model_testing
from degan.features.verdict.alone_training import BatchesAStep
from degan.metrics import held_out
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import conditional_generator
from degan.metrics.task_evaluator import TaskEvaluator
from degan.models.evaluating import evaluating
from degan.storage.runs import choice
from degan.training.optim.names import CLASSIFIER


class VerdictHook(WorkerHook):
    def __init__(self, batches_a_step: BatchesAStep):
        self._batches_a_step = batches_a_step

    def finished(self, site: Site, outcome: Outcome) -> None:
        if outcome.is_outdated:
            return
        setup = site.workload
        assert isinstance(setup, Setup), "degan has read the data"
        has_lone_models = setup.settings.run.cross_test and not outcome.has_left
        exchange = model_testing.cross_testing(setup, site.home, outcome.step, site.console, site.is_stopped)
        with exchange if has_lone_models else contextlib.nullcontext():
            run = setup.settings.run
            if (run.budget and not outcome.has_left) or outcome.step >= choice.last_step(site.run, run.steps):
                subject = functools.partial(self._subject, setup, site.home, outcome.step)
                driver.conclude(site, outcome.step, subject, f"`degan evaluate {site.run} --baseline` computes it")

    @contextlib.contextmanager
    def _subject(self, setup: Setup, home: Path, step: int, progress: driver.Progress) -> Iterator[driver.Subject]:
        learner, evaluator = setup.learner, setup.evaluator
        if reason := driver.why_not(setup.settings, len(setup.classes), learner.sample_shape):
            raise driver.NoVerdictError(reason)
        # Forks and threads share one loaded copy of the data; separate processes may each have their own.
        if held_out.has_identical_shards(setup.settings) and (setup.origin.data is not None or setup.origin.is_thread):
            raise driver.NoVerdictError(held_out.SAME_DATA_WARNING)

        shared = setup.settings, setup.worker, home, step, setup.shard, progress.show
        if (generator := conditional_generator(learner)) is not None and isinstance(evaluator, Evaluator):
            yield baseline.ConditionalGan(*shared, generator, evaluator.utility)
            return
        assert isinstance(evaluator, TaskEvaluator), "a generator without classes has a reason for no verdict"
        with evaluating(learner.modules[CLASSIFIER]) as network:
            yield baseline.Task(*shared, network, evaluator, learner.device, self._batches_a_step)
