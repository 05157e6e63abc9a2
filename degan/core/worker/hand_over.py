"""Passes a run's result to the organiser of a study, and to workers that were absent at the end.

| mode | a worker publishes | a late worker |
| --- | --- | --- |
| partial exchange, a graph, rounds | the joint model, and that of the best round | fetches both |
| one_shot | its student model | trains a student from the bundles |
| cellular | its networks, whose generators the organiser combines into a mixture | continues training |

A worker that has finished writes a finish mark to its node, with the digests of its models.
`degan.core.runtime.final_model` is the protocol at the nodes, and `degan.features.study.organiser.fetch_result` the
organiser's side.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import torch

from degan.compat import unmarked_result
from degan.core.runtime import final_model
from degan.core.runtime.mode import Arrays, HasRounds, Mode
from degan.core.worker.best_round import BestRound
from degan.core.worker.setup import Setup
from degan.errors import UsageError
from degan.features.one_shot import student
from degan.features.privacy import privacy_record
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.artifacts.rebuilding import load_student
from degan.storage.runs import attendance, outgoing
from degan.storage.runs.provenance import BEST, RESULT, Model
from degan.training import build
from degan.training.names import CLASSIFIER
from degan.training.protocol import Learner
from peers.bus.interface import Bus
from peers.errors import BusError


class HandOver:
    """One worker's side of the hand-over. Not thread-safe.

    Args:
        home: the worker's folder.
        alone_steps: returns how many steps this worker has trained without a peer.
    """

    def __init__(
        self,
        setup: Setup,
        mode: Mode,
        checkpoints: Checkpoints,
        best: BestRound,
        home: Path,
        log: Callable[[str], None],
        alone_steps: Callable[[], int],
    ):
        self._setup = setup
        self._settings = setup.settings
        self._mode = mode
        self._checkpoints = checkpoints
        self._best = best
        self._home = home
        self._log = log
        self._alone_steps = alone_steps

    # --- publishing ---------------------------------------------------------------------------

    def give_final(self, step: int) -> None:
        """After the last step, publish this worker's part of the result and its finish mark."""
        mode = self._mode
        settings = self._settings
        if mode.ends_alike:
            saved = mode.state()[0] if outgoing.has_noise(settings) and not settings.has_epsilon else {}
            self._publish_final(step, saved, is_needed=mode.is_first() or not mode.is_shared)
        elif (
            mode.bus is not None
            and (settings.mode.traits.evolves or settings.mode.traits.distils)
            and outgoing.is_sent(settings, "final")
        ):
            with self._logging_bus_errors(
                "the organiser did not receive this site's model; repeat the command to send it"
            ):
                self._publish_site_model(mode.bus)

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
            holders = self._best.holders()
            is_publisher = not self._mode.is_shared or len(bus.servers) > 1 or bus.worker == min(holders, default=-1)
            if best != step and (is_needed or is_publisher or not holders):
                self._publish(bus, learner, {}, BEST)
            if best_models := final_model.models_of(self._settings, learner, {}, best, BEST):
                final_model.mark(
                    bus, self._settings, self._setup.facts, self._model_digests(step, {}) | best_models, is_taken
                )

    def _publish_final(self, step: int, saved: Arrays, is_needed: bool, is_taken: bool = False) -> None:
        """Publish the final model. See `publish_best` for the flags, and `final_model.give` for `saved`."""
        bus = self._mode.bus
        settings = self._settings
        if bus is None:
            return
        with self._logging_bus_errors("a worker that was away will not get the final model from this one"):
            if settings.bus.keep_result_h and (is_needed or len(bus.servers) > 1):
                self._publish(bus, self._setup.learner, saved, RESULT, self._alone_steps())
            final_model.mark(bus, settings, self._setup.facts, self._model_digests(step, saved), is_taken, self._unit())

    def _publish_site_model(self, bus: Bus) -> None:
        """Publish this site's model, in a mode in which each site ends with a different model."""
        if self._settings.mode.traits.evolves:
            self._publish(bus, self._setup.learner, {}, RESULT)
            final_model.mark(bus, self._settings, self._setup.facts)
            return

        # The finish mark was written with the bundle.
        shape = self._setup.learner.sample_shape
        classes = len(self._setup.classes)
        network = load_student(self._settings, self._home, shape, classes)
        if network is not None and student.is_finished(self._settings, self._home):
            learner = self._new_learner()
            learner.modules[CLASSIFIER].load_state_dict(network.state_dict())
            self._publish(bus, learner, {}, RESULT)

    def _publish(self, bus: Bus, learner: Learner, saved: Arrays, board: str, alone_steps: int = 0) -> None:
        setup = self._setup
        final_model.give(bus, self._settings, learner, setup.facts, saved, alone_steps, len(setup.classes), board)

    @contextlib.contextmanager
    def _logging_bus_errors(self, consequence: str) -> Iterator[None]:
        """A context that logs a bus error instead of raising it, because the training is not at risk."""
        try:
            yield
        except BusError as error:
            self._log(f"{error}; {consequence}")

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
        plan = final_model.reoffer(bus, self._settings, self._setup.learner, self._setup.facts, models)
        if plan.warning and is_taken and fetch():
            return False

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

    def fetch_final(self, bus: Bus, restore: Callable[[], object] | None) -> tuple[final_model.ModelOrigin, int] | None:
        """Load the others' final model; returns its origin and its step, or None if they have not finished.

        Args:
            restore: loads this worker's newest checkpoint, so that its local tensors are kept; None if it has no
                checkpoint.
        """
        settings = self._settings
        setup = self._setup
        origin = final_model.take(bus, settings, setup.learner, setup.facts, restore)
        steps = final_model.vote(bus, settings).step or settings.run.steps
        if (
            origin is None
            and (origin := unmarked_result.take(bus, setup, restore))
            and not outgoing.has_noise(settings)
        ):
            # The organiser can read only the current format.
            self._publish_final(steps, {}, is_needed=True, is_taken=True)

        is_new_site = settings.security.study is not None and restore is None
        if origin is None:
            if is_new_site and (seats := final_model.finished_with_other_settings(bus, settings)):
                self._log(
                    f"{', '.join(seats)} completed the study before its seats or timeouts changed; this site gets the "
                    "model when one of them repeats its command with a new invitation"
                )
            return None

        provenance = final_model.own_provenance(bus, settings) if is_new_site else None
        if provenance is not None and not provenance.is_taken:
            self._log(
                "warning: this site has completed the study before, in another folder. Nothing is trained now: the "
                "model and the organiser's table remain those of that training, which may have used today's test "
                "samples. To train again, the organiser changes a setting, such as seed, and invites all sites"
            )
        else:
            self._log(
                f"the others have finished without this worker; it has the final model from worker {origin.giver}"
            )
        if origin.alone_steps:
            unit = "rounds" if isinstance(self._mode, HasRounds) else "steps"
            self._log(f"worker {origin.giver} has trained {origin.alone_steps} of the {steps} {unit} alone")
        return origin, steps

    def fetch_best(self, bus: Bus, last_step: int) -> None:
        """Fetch and save the best round's model if this worker lacks it. Its final checkpoint must exist."""
        best = self._best.choice.best
        if best is None or best in self._checkpoints.steps() or not outgoing.is_sent(self._settings, BEST):
            return
        # Local tensors stay as this worker has trained them.
        learner = self._learner_at(last_step)
        if learner is not None and final_model.take(bus, self._settings, learner, self._setup.facts, board=BEST):
            setup = dataclasses.replace(self._setup, learner=learner)
            self._checkpoints.save(setup.checkpoint(best, ({}, {}), is_taken=True))

    def mark_fetched(self, bus: Bus, step: int) -> None:
        """Write the finish mark, after the fetched models have been saved."""
        with contextlib.suppress(BusError):
            final_model.mark_fetched(
                bus, self._settings, self._setup.facts, self._model_digests(step, {}), self._unit()
            )

    def _unit(self) -> privacy_record.Unit | None:
        """The unit of epsilon, which only a study's organiser cannot read in the run folder."""
        record = privacy_record.read(self._home) if self._settings.security.study else None
        return record.kind if record else None

    # --- the models ---------------------------------------------------------------------------

    def _model_digests(self, step: int, saved: Arrays) -> dict[str, Model]:
        """The digests for the finish mark; needed only if workers may be absent, or may stop early."""
        needs_digests = attendance.has_dynamic_membership(self._settings) or self._settings.run.patience
        return final_model.models_of(self._settings, self._setup.learner, saved, step) if needs_digests else {}

    def _best_learner(self, last_step: int) -> Learner | None:
        best = self._best.choice.best
        if best is None or not outgoing.is_sent(self._settings, BEST):
            return None
        return self._setup.learner if best == last_step else self._learner_at(best)

    def _new_learner(self) -> Learner:
        settings = msgspec.structs.replace(self._settings, init_from=None)
        setup = self._setup
        return build.build(settings, setup.learner.sample_shape, len(setup.classes), setup.worker, torch.device("cpu"))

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
