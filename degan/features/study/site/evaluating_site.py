"""A worker that only tests: a seat of `run.test_sites`, or any seat with `run.evaluate_only`.

The training workers neither count a test site nor read its streams, so it cannot delay a round or change the best
round. It holds a lease only to be visible to the organiser. It waits for the final model, saves it as a checkpoint, and
tests it.
"""

import contextlib
import math
import time

import msgpack
import msgspec

import degan.settings
from degan.core.job import describe
from degan.core.job.hooks import Outcome, Site
from degan.core.job.plan import Plan
from degan.core.job.setup import Setup
from degan.core.job.training_job import resumable_steps
from degan.core.runtime import final_model
from degan.core.runtime.connect import agreed_values, fingerprint
from degan.core.runtime.final_model import StopRequestedError
from degan.errors import UsageError
from degan.features.study import published_models
from degan.features.verdict import model_testing
from degan.features.verdict.lone_board import MAX_POLL_S
from degan.features.verdict.model_testing import CrossTest
from degan.features.verdict.model_tests import ModelTest, TestedModel
from degan.metrics.task_evaluator import TaskEvaluator
from degan.storage.artifacts.checkpoints import Checkpoints, check_same_experiment
from degan.storage.runs import attendance, choice
from degan.storage.runs.journal import Journal
from degan.storage.runs.metrics import as_fields, plain
from degan.storage.runs.provenance import BEST, RESULT, Model
from degan.training.learner.protocol import SteppedLearner
from peers.board import Wait
from peers.bus.interface import Bus
from peers.errors import BusError
from peers.membership.lease import LeaseKeeper, live_leases

# A key in `Checkpoint.values`: `run.steps` of the run that ended with this model; None for the best model.
RUN_STEPS_KEY = "final_of_steps"
# The retry interval for fetching the final model once workers have reported completion.
RETRY_S = 30.0
EMPTY_HELLO = msgpack.packb({"agreed": {}, "checkpoints": [], "peer_info": {}})


class EvaluatingSite:
    """The `degan.core.job.plan.Job` of a worker that only tests. Raises UsageError: its folder has another run."""

    is_resumed = False
    waits_for = "the final model"

    def __init__(self, site: Site, plan: Plan):
        self._site = site
        self._plan = plan
        self._home = site.home
        self.console = site.console
        if site.resume is None:
            resumable_steps(site, self._checkpoints)

    @property
    def setup(self) -> Setup:
        assert isinstance(self._site.workload, Setup), "the settings refuse data that degan does not read"
        return self._site.workload

    @property
    def _checkpoints(self) -> Checkpoints:
        return Checkpoints(self._home / "checkpoints", keep=2)

    def run(self) -> Outcome:
        self._site.signals.has_begun = True
        return Outcome(self._test())

    def close(self) -> None:
        pass

    def _test(self) -> int:
        """Get the models, test them, and write the finish mark; returns the step of the final model.

        Raises:
            StopRequestedError: the worker was stopped, or the training ended without a final model.
            UsageError, peers.errors.PeersError: the model is incompatible, or the relay is unreachable.
        """
        settings = self.setup.settings
        stored = self._saved_final_step()
        if not self.setup.outgoing.sends("lease"):
            return self._test_supplied_model(None)

        with contextlib.closing(
            model_testing.open_bus(self.setup, self._home, self.console, self._site.may_take_over)
        ) as bus:
            lease = LeaseKeeper(bus, settings.bus.lease_s, self.console.log, lambda error: None)
            lease.claim(EMPTY_HELLO)
            with contextlib.closing(lease):
                return (
                    self._test_supplied_model(bus)
                    if settings.run.evaluate_only
                    else self._test_final(bus, lease, stored)
                )

    def _test_supplied_model(self, bus: Bus | None) -> int:
        setup = self.setup
        step = self.setup.settings.run.steps
        describe.write_files(setup, self._site.run, is_first=setup.worker == 0)
        describe.write_contents(setup, self._site.run, False, self.console.log)
        self._save(step)
        tests = [self._evaluate(setup.learner, "given", step)]
        model_testing.save(setup, self._home, tests, self.console)
        if bus is not None:
            self._mark_finished(bus, tests[0])
        return step

    def _test_final(self, bus: Bus, lease: LeaseKeeper, stored: int | None) -> int:
        self.console.log("this site only tests; waiting for the final model")
        step = self._await_final(bus, lease, stored)
        setup = self.setup
        tests = []
        describe.write_files(setup, self._site.run, is_first=False)
        describe.write_contents(setup, self._site.run, False, self.console.log)

        best = choice.from_checkpoint(self._checkpoints.values(step)).best
        if best is not None and best != step and best in self._checkpoints.steps():
            learner = model_testing.scratch_learner(setup)
            model_testing.load(learner, self._checkpoints.load(best))
            tests.append(self._evaluate(learner, "best", best, best))
        tests.insert(0, self._evaluate(setup.learner, "joint", step, best))
        if setup.settings.run.cross_test:
            tests = CrossTest(setup, bus, self._home, step, self.console).test_others(tests, self._site.is_stopped)
        model_testing.save(setup, self._home, tests, self.console)
        if not setup.outgoing.sends("tests") and setup.settings.security.study:
            self.console.log("these results stay at this site, because no metric leaves a site in this experiment")
        self._mark_finished(bus, tests[0])
        return step

    # --- the final model ------------------------------------------------------------------------

    def _await_final(self, bus: Bus, lease: LeaseKeeper, stored: int | None) -> int:
        """Load the final model and save it with the best one; returns its step. Raises as `_test`.

        Args:
            stored: the result of `_saved_final_step`; that model is tested again if the others no longer offer one.
        """
        settings = self.setup.settings
        # With fixed membership, stop waiting if no worker appears in time, or once all leases have expired.
        deadline = time.monotonic() + settings.connect_timeout_s + settings.bus.stall_timeout_s
        retry_at = 0.0
        tried = dict[int, str]()
        for _ in Wait(math.inf, MAX_POLL_S):
            lease.check()
            if self._site.is_stopped() or bus.is_stop_requested:
                raise StopRequestedError("this site was asked to stop")

            # Read the leases first: a worker writes its finish mark before it releases its lease.
            phases = {one.phase for one in live_leases(bus).values()}
            marks = {
                number: one for number, one in final_model.marks(bus, settings).items() if number < settings.workers
            }
            if phases.isdisjoint(("training", "leaving")):
                if marks and (marks != tried or time.monotonic() >= retry_at):
                    if (step := self._fetch_final(bus)) is not None:
                        return step
                    if stored is None:
                        self._explain_missing(bus, marks, is_news=marks != tried)
                    tried = marks
                    retry_at = time.monotonic() + RETRY_S
                if stored is not None:
                    self._reload_data()
                    model_testing.load(self.setup.learner, self._checkpoints.load(stored))
                    return stored

            if phases:
                deadline = time.monotonic() + settings.bus.lease_s
            elif time.monotonic() > deadline and not attendance.has_dynamic_membership(settings):
                break
        raise StopRequestedError("the training workers have left no final model; resume all workers")

    def _saved_final_step(self) -> int | None:
        """The step of a final model saved by an earlier start. Raises UsageError: it is from another run."""
        steps = self._checkpoints.intact_steps()
        settings = self.setup.settings
        if not steps:
            return None
        newest = self._checkpoints.load(steps[-1])
        check_same_experiment(newest, degan.settings.agreed(settings), str(self._checkpoints.path(newest.step)))
        if RUN_STEPS_KEY not in newest.values:
            raise UsageError(f"{self._home} holds a training run, but this site only tests; choose another --out")
        return newest.step if newest.values[RUN_STEPS_KEY] == settings.run.steps else None

    def _reload_data(self) -> None:
        """Read the data once more, without the samples on which other workers of this folder have trained."""
        if any(home != self._home for home in self._site.run.glob("w[0-9]*")):
            self._site.workload = self._plan.workload(self.setup.settings, self.setup.worker, self.setup.origin)

    def _fetch_final(self, bus: Bus) -> int | None:
        self._reload_data()
        setup = self.setup
        settings = self.setup.settings
        if self._plan.deployment.take(bus, setup.learner, setup.facts) is None:
            return None
        step = final_model.vote(bus, settings).step or settings.run.steps
        best = final_model.vote(bus, settings, BEST).step

        self._checkpoints.forget_after(0)
        if best is not None and best != step:
            learner = model_testing.scratch_learner(setup)
            if self._plan.deployment.take(bus, learner, setup.facts, board=BEST):
                best_setup = setup.with_learner(learner)
                self._checkpoints.save(best_setup.checkpoint(best, ({}, {}), is_taken=True, **{RUN_STEPS_KEY: None}))
            else:
                self.console.warn(f"the model of the best step, {best}, is not available; only the final one is tested")
        chosen = choice.BestRoundChoice(step=step, best=best, ended=step if step < settings.run.steps else None)
        self._save(step, chosen)
        return step

    def _explain_missing(self, bus: Bus, marks: dict[int, str], is_news: bool) -> None:
        """Log that the model is unavailable. Raises UsageError if it was trained with different data or code."""
        setup = self.setup
        our_fingerprint = fingerprint(agreed_values(setup.settings, setup.learner, setup.facts))
        offered = set()
        for worker, incarnation in marks.items():
            with contextlib.suppress(BusError, *final_model.DECODE_ERRORS):
                if offer := published_models.fetch_published(bus, worker, incarnation, RESULT):
                    offered.add(offer.fingerprint)
        if offered and our_fingerprint not in offered:
            raise UsageError(
                "the final model was trained with other classes, channels, value ranges, code or initial weights than "
                "this site has; declare data.classes and data.channels in the experiment, or map this site's labels "
                "with data.label_map"
            )
        if is_news:
            self.console.log(
                "the training has finished, but its model is not available; waiting until a site offers it"
            )

    # --- records --------------------------------------------------------------------------------

    def _save(self, step: int, chosen: choice.BestRoundChoice | None = None) -> None:
        values = {RUN_STEPS_KEY: self.setup.settings.run.steps, "is_taken": True}
        if chosen is not None and (chosen.best or chosen.ended):
            values[choice.CHECKPOINT_KEY] = msgspec.to_builtins(chosen)
            choice.write(self._home, choice.ValidationRecord(chosen))
        self._checkpoints.save(self.setup.checkpoint(step, ({}, {}), **values))

    def _evaluate(self, learner: SteppedLearner, model: TestedModel, step: int, best: int | None = None) -> ModelTest:
        """Test a model, and append its metrics to the run's metrics.jsonl."""
        evaluator = self.setup.evaluator
        journal = Journal(self._site.run, self.setup.worker, self.console.log)
        assert isinstance(evaluator, TaskEvaluator), "the settings refuse a GAN"
        self.console.write("stage", f"testing the {model} model")
        chosen = {} if best is None else {"best_step": best}
        for one in learner.measure(evaluator.evaluate):
            fields = {**as_fields(one.name), **one.details, **chosen}
            journal.metric(step, 0, plain(one.name), one.value, round(one.seconds, 3), **fields)
        if model != "best":
            journal.forget_after(0)
            journal.stats({"step": step, "time_s": 0.0, "images": 0})
        return model_testing.evaluate_model(self.setup, learner, model, step)

    def _mark_finished(self, bus: Bus, test: ModelTest) -> None:
        """Write the finish mark. This worker's model is a copy, so the majority vote on the final model excludes it."""
        models = {RESULT: Model(test.step, test.weights)}
        ttl_s = self._plan.deployment.mark_ttl_s
        final_model.mark(bus, self.setup.settings, self.setup.facts, models, is_taken=True, ttl_s=ttl_s)
