"""Passes a run's result to an organiser, and to workers that were absent at the end.

If the workers end alike (partial exchange, a graph, rounds), each publishes the joint model and that of the best round,
and a late worker fetches both. Where each ends with its own model, a subclass says what it publishes.

A worker that has finished writes a finish mark to its node, with the digests of its models.
`degan.core.runtime.final_model` is the protocol at the nodes.
"""

import contextlib
from collections.abc import Callable, Iterator

import msgspec
import torch

from degan.core.job import missed_end
from degan.core.job.best_round import BestRound
from degan.core.job.hooks import Site
from degan.core.job.membership import Membership
from degan.core.runtime import continuation, final_average, final_model
from degan.core.runtime.deployment import Deployment
from degan.core.runtime.mode import Arrays, HasRounds, Mode
from degan.core.runtime.own_results import OwnResults
from degan.core.runtime.peer_runner import PeerRunner
from degan.errors import UsageError
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs import attendance
from degan.storage.runs.provenance import BEST, RESULT, STOPPED, Model
from degan.training import build
from degan.training.learner.protocol import Learner
from peers import activity
from peers.board import Wait
from peers.bus.interface import Bus
from peers.errors import BusError
from peers.membership.lease import live_leases

# How long a worker that lacks the best round's model waits for a peer to publish it.
BEST_TIMEOUT_S = 20.0


class HandOver:
    """One worker's side of the hand-over. Not thread-safe."""

    def __init__(
        self,
        site: Site,
        mode: Mode,
        deployment: Deployment,
        checkpoints: Checkpoints,
        best: BestRound,
        membership: Membership,
    ):
        self._site, self._workload = site, site.workload
        self._final = b""
        self._settings = site.workload.settings
        self._mode = mode
        self._deployment = deployment
        self._checkpoints = checkpoints
        self._best = best
        self._home = site.home
        self._log = site.console.log
        self._membership = membership

    # --- publishing ---------------------------------------------------------------------------

    def give_final(self, step: int, save_yielded: Callable[[int], None]) -> str:
        """After the last step, publish this worker's part of the result and its finish mark; see `JointCheck.run`."""
        from degan.core.job import joint_check

        mode = self._mode
        settings = self._settings

        def publish(final: bytes = b"") -> None:
            if self._site.history.health.is_ruined:
                # A worker that returns late takes whichever final model it finds.
                return
            self._final = final
            saved = mode.state()[0] if settings.mode.traits.has_noise else {}
            self._publish_final(step, saved, is_needed=mode.is_first() or not mode.is_shared)

        self._agree_on_average(step)
        if isinstance(mode, PeerRunner) and not mode.attack and joint_check.applies(settings):
            return joint_check.JointCheck(self._site, mode, step, publish).run(save_yielded)
        if mode.ends_alike:
            publish()
        elif mode.bus is not None and self._workload.outgoing.sends("final"):
            with self._logging_bus_errors(
                "the organiser did not receive this site's model; repeat the command to send it"
            ):
                self._publish_site_model(mode.bus)
        return ""

    def publish_best(self, step: int, is_needed: bool = False, is_taken: bool = False) -> None:
        """Publish the best round's model, unless it is the final one, and list both in the finish mark.

        Args:
            step: the last step of the run.
            is_needed: publish it even if another worker publishes the same model.
            is_taken: whether the models were fetched from another worker.
        """
        bus = self._mode.bus
        best = self._best.choice.best
        if bus is None or not self._mode.ends_alike or best is None or (learner := self._best_learner(step)) is None:
            return
        with self._logging_bus_errors("the others will not get the best model from this worker"):
            holders = frozenset() if self._may_have_other_hosts else self._best.holders()
            is_publisher = not self._mode.is_shared or len(bus.servers) > 1 or bus.worker == min(holders, default=-1)
            if best != step and (is_needed or is_publisher or not holders):
                self._publish(bus, learner, {}, BEST)
            if best_models := final_model.models_of(self._settings, learner, {}, best, BEST):
                self._mark(bus, self._model_digests(step, {}) | best_models, is_taken)

    @property
    def _may_have_other_hosts(self) -> bool:
        """Whether a worker's number may have passed to a host that lacks its earlier checkpoints."""
        return self._deployment.reuses_names and len(self._site.history.incarnations) > self._settings.workers

    def _agree_on_average(self, step: int) -> None:
        bus, learner = self._mode.bus, self._workload.learner
        if bus is None or not self._workload.outgoing.sends(final_average.BOARD):
            return
        if final_average.has_shared_generator(self._settings, learner):
            with self._logging_bus_errors("this worker's generator may differ from the others'"):
                final_average.FinalAverage(bus, self._settings, learner, step, self._log).agree()

    def _publish_final(self, step: int, saved: Arrays, is_needed: bool, is_taken: bool = False) -> None:
        """Publish the final model. See `publish_best` for the flags, and `final_model.give` for `saved`."""
        bus = self._mode.bus
        settings = self._settings
        if bus is None:
            return
        with self._logging_bus_errors("a worker that was away will not get the final model from this one"):
            if settings.bus.keep_result_h and (is_needed or len(bus.servers) > 1):
                self._publish(bus, self._workload.learner, saved, RESULT, self._membership.alone_steps)
            self._mark(bus, self._model_digests(step, saved), is_taken)

    def _mark(self, bus: Bus, models: dict[str, Model], is_taken: bool = False) -> None:
        ttl_s = self._deployment.mark_ttl_s
        final_model.mark(bus, self._settings, self._workload.facts, models, is_taken, self._account(), ttl_s=ttl_s)

    def _publish_site_model(self, bus: Bus) -> None:
        """Publish this site's model, if the sites end with different models and the organiser can use them."""

    def _publish(self, bus: Bus, learner: Learner, saved: Arrays, board: str, alone_steps: int = 0) -> None:
        workload = self._workload
        final_model.give(
            bus,
            self._settings,
            learner,
            workload.facts,
            saved,
            alone_steps,
            len(workload.classes),
            board,
            outgoing=workload.outgoing,
        )

    @contextlib.contextmanager
    def _logging_bus_errors(self, consequence: str) -> Iterator[None]:
        """A context that logs a bus error instead of raising it, because the training is not at risk."""
        try:
            yield
        except BusError as error:
            self._log(f"{error}; {consequence}")

    def offer_stopped(self, step: int, saved: Arrays) -> None:
        """Publish the model of a stopped run for its organiser; without a mark, so that the run can resume."""
        bus, settings = self._mode.bus, self._settings
        # The stages of a private recipe give a model only at their end.
        has_model = self._mode.ends_alike and not settings.has_epsilon
        if bus is not None and has_model and settings.bus.keep_result_h and self._workload.outgoing.sends("final"):
            with self._logging_bus_errors("the organiser did not receive the model"):
                self._publish(bus, self._workload.learner, saved, f"{STOPPED}.{step}")

    def offer_again(self, bus: Bus, step: int, saved: Arrays, is_taken: bool, fetch: Callable[[], object]) -> bool:
        """Publish the models again when a finished worker restarts; its learner holds the final one.

        Args:
            fetch: finishes the worker with the others' model, if any; called if this worker had fetched a different
                model.

        Returns:
            False if `fetch` has finished the worker.
        """
        self.fetch_best(bus, step)
        models = self._model_digests(step, saved)
        if (learner := self._best_learner(step)) is not None and (best := self._best.choice.best) is not None:
            models |= final_model.models_of(self._settings, learner, {}, best, BEST)
        plan = final_model.reoffer(bus, self._settings, self._workload.learner, self._workload.facts, models)
        if plan.warning and is_taken and fetch():
            return False

        if not attendance.has_dynamic_membership(self._settings):
            # The peers wait in the rendezvous until they see a new mark.
            plan = plan._replace(must_mark=True, must_give=True)
        if plan.must_mark:
            self._publish_final(step, saved, plan.must_give, is_taken)
            self.publish_best(step, is_needed=True, is_taken=is_taken)
        if plan.warning:
            fix = f"to get the agreed model, move {self._checkpoints.path(step)} away and repeat the command"
            self._log(f"warning: {plan.warning}; {fix}")
        elif self._settings.bus.keep_result_h:
            self._log("nothing is left to train; workers that were away can get the final model now")
        return True

    # --- fetching -----------------------------------------------------------------------------

    def own_results(self, bus: Bus) -> Bus:
        """The bus on which to look for this run's result."""
        return OwnResults(bus, self._settings, self._site.history) if self._deployment.reuses_names else bus

    def fetch_final(self, bus: Bus, restore: Callable[[], object] | None) -> tuple[final_model.ModelOrigin, int] | None:
        """Load the others' final model; returns its origin and its step, or None if they have not finished.

        Args:
            restore: loads this worker's newest checkpoint, so that its local tensors are kept; None if it has no
                checkpoint.
        """
        if self._deployment.reuses_names and not self._has_current_result(bus):
            return None
        origin, steps = self._take_final(bus, restore)
        if origin is None:
            return None

        self._site.history.note_met(final_model.history_of(bus, self._settings, origin.giver))
        self._log(self._describe_taken(bus, origin, is_new=restore is None))
        if restore is None and self._site.is_first and self._deployment.reuses_names:
            self._log(
                "warning: this worker has no checkpoint, so only the name and the settings tie it to that model; to "
                "train a new run, start all workers in a new folder, without --resume"
            )
        if origin.alone_steps:
            unit = "rounds" if isinstance(self._mode, HasRounds) else "steps"
            self._log(f"worker {origin.giver} has trained {origin.alone_steps} of the {steps} {unit} alone")
        return origin, steps

    def continuation(self, bus: Bus) -> str:
        """As `continuation.evidence`. The sites of a study follow its organiser instead."""
        return continuation.evidence(bus, self._settings) if self._deployment.reuses_names else ""

    def follow_finished(self, bus: Bus, newest: int) -> None:
        """Raises as `missed_end.follow`. The sites of a study follow its organiser instead."""
        if self._deployment.reuses_names and self._settings.bus.keep_result_h:
            missed_end.follow(self._site, bus, newest, lambda: self.continuation(bus))

    def _has_current_result(self, bus: Bus) -> bool:
        """Whether a worker has finished, and nobody continues the run."""
        return bool(bus.get_finish_marks()) and not self.continuation(bus)

    def _take_final(self, bus: Bus, restore: Callable[[], object] | None) -> tuple[final_model.ModelOrigin | None, int]:
        origin = self._deployment.take(bus, self._workload.learner, self._workload.facts, restore)
        return origin, final_model.vote(bus, self._settings).step or self._settings.run.steps

    def _describe_taken(self, bus: Bus, origin: final_model.ModelOrigin, is_new: bool) -> str:
        """The log line for a fetched model; `is_new` if this worker has no checkpoint."""
        return f"the others have finished without this worker; it has the final model from worker {origin.giver}"

    def fetch_best(self, bus: Bus, last_step: int) -> None:
        """Fetch and save the best round's model if this worker lacks it. Its final checkpoint must exist."""
        best = self._best.choice.best
        if best is None or best in self._checkpoints.steps() or not self._workload.outgoing.sends(BEST):
            return
        # Local tensors stay as this worker has trained them.
        learner = self._learner_at(last_step)
        if learner is not None and self._deployment.take(bus, learner, self._workload.facts, board=BEST):
            checkpoint = self._workload.with_learner(learner).checkpoint(best, ({}, {}), is_taken=True)
            with self._checkpoints.reporting():
                self._checkpoints.save(checkpoint, is_result=True)

    def await_best(self, last_step: int) -> None:
        """After the last step, fetch the best round's model if that round was before this host joined."""
        bus, best = self._mode.bus, self._best.choice.best
        if bus is None or best is None or not (self._deployment.reuses_names and self._settings.run.keep_best):
            return
        if not (self._mode.ends_alike and self._workload.outgoing.sends(BEST)):
            return

        with self._logging_bus_errors("this worker lacks the best model"):
            for _ in Wait(BEST_TIMEOUT_S, final_model.POLL_S):
                if best in self._checkpoints.steps():
                    return
                activity.current().note_waiting()
                # A peer publishes before it releases its lease.
                is_last_try = not live_leases(bus)
                if final_model.vote(self.own_results(bus), self._settings, BEST).step == best:
                    self.fetch_best(self.own_results(bus), last_step)
                if is_last_try:
                    break
        if best not in self._checkpoints.steps():
            self._log(f"the checkpoint of the best {self._settings.unit}, {best:,}, is only on the hosts that saved it")

    def mark_fetched(self, bus: Bus, step: int) -> None:
        """Write the finish mark, after the fetched models have been saved."""
        with contextlib.suppress(BusError):
            models, ttl_s = self._model_digests(step, {}), self._deployment.mark_ttl_s
            final_model.mark_fetched(bus, self._settings, self._workload.facts, models, self._account(), ttl_s)

    def _account(self) -> final_model.Account:
        history = self._site.history.names if self._deployment.reuses_names else ()
        return final_model.Account(attendance=self._membership.leader_record, final=self._final, history=history)

    # --- the models ---------------------------------------------------------------------------

    def _model_digests(self, step: int, saved: Arrays) -> dict[str, Model]:
        """The digests for the finish mark; needed only if workers may be absent, or may stop early."""
        needs_digests = attendance.has_dynamic_membership(self._settings) or self._settings.run.stopping_rules
        return final_model.models_of(self._settings, self._workload.learner, saved, step) if needs_digests else {}

    def _best_learner(self, last_step: int) -> Learner | None:
        best = self._best.choice.best
        if best is None or not self._workload.outgoing.sends(BEST):
            return None
        return self._workload.learner if best == last_step else self._learner_at(best)

    def _new_learner(self) -> Learner:
        settings = msgspec.structs.replace(self._settings, init_from=None)
        workload = self._workload
        return build.build(
            settings, workload.learner.sample_shape, len(workload.classes), workload.worker, torch.device("cpu")
        )

    def _learner_at(self, step: int) -> Learner | None:
        """A new learner with the weights of a step's checkpoint; None if this worker lacks it."""
        if step not in self._checkpoints.steps():
            return None
        try:
            learner = self._new_learner()
            checkpoint = self._checkpoints.load(step)
            model = checkpoint.with_frozen(next(iter(learner.modules.values())))
            for name, module in learner.modules.items():
                learner_state.load_tensors(module, learner_state.strip_prefix(f"{name}.", model))
        except (UsageError, ValueError) as error:
            self._log(f"the checkpoint of {self._settings.unit} {step} cannot be handed over: {error}")
            return None
        return learner
