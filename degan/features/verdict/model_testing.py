"""Tests models on a worker's own test data: the joint model, and with `run.cross_test` the lone models.

A lone model is one that a site has trained on its own data only, for its verdict.
"""

import contextlib
import math
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from degan.core.job.console import Console
from degan.core.job.setup import Setup
from degan.core.runtime import connect, final_model
from degan.data.unseen import SEEN
from degan.errors import UsageError
from degan.features.verdict import model_tests, own_models
from degan.features.verdict.lone_board import LoneBoard
from degan.features.verdict.model_tests import Estimate, ModelTest, TestedModel
from degan.metrics import intervals
from degan.metrics.task_evaluator import Model, TaskEvaluator
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs import metrics, provenance
from degan.storage.runs.values import MAX_MAGNITUDE
from degan.training import build
from degan.training.learner.protocol import SteppedLearner
from degan.training.optim.names import CLASSIFIER
from peers.bus.interface import Bus
from peers.errors import PeersError


def evaluate_model(setup: Setup, learner: SteppedLearner, model: TestedModel, step: int, owner: str = "") -> ModelTest:
    """Test the learner's model on the worker's test set, which must not be empty. Raises UsageError."""
    evaluator = setup.evaluator
    assert isinstance(evaluator, TaskEvaluator), "the settings refuse a GAN"
    cases = evaluator.test

    def estimates(network: Model) -> dict[str, Estimate]:
        by_metric: dict[str, Estimate] = {}
        for name, statistic in evaluator.rows(network, cases, for_interval=True).statistics.items():
            # Resampling is slow, and the matrix shows only the primary metric.
            with evaluator.isolated(network):
                bounds, doubt = (None, "") if owner and by_metric else intervals.with_doubt(statistic, cases.patients)
            value, low, high = map(_finite_or_none, (statistic.value, *(bounds or (math.nan, math.nan))))
            by_metric[metrics.plain(name)] = Estimate(value, low, high, metrics.kind_of(name).better, doubt)
        return by_metric

    return ModelTest(
        model=model,
        owner=owner,
        weights=final_model.weights_digest(setup.settings, learner),
        step=step,
        seen=setup.found.left_out.get(SEEN, (0, ""))[0],
        metrics=learner.measure(estimates),
        **cases.counts,
    )


def scratch_learner(setup: Setup) -> SteppedLearner:
    """Build a second learner on the worker's device, for models that the worker only tests."""
    settings = msgspec.structs.replace(setup.settings, init_from=None)
    learner = setup.learner
    return build.build(settings, learner.sample_shape, len(setup.classes), setup.worker, learner.device)


def load(learner: SteppedLearner, checkpoint: Checkpoint) -> None:
    """Load a checkpoint's classifier, without optimiser state. Raises ValueError: it does not fit."""
    network = learner.modules[CLASSIFIER]
    learner_state.load_tensors(network, learner_state.strip_prefix(f"{CLASSIFIER}.", checkpoint.with_frozen(network)))


class CrossTest:
    """One worker's part in `run.cross_test`.

    Args:
        bus: reads from all other training workers.
        step: the step of the joint model.
    """

    def __init__(self, setup: Setup, bus: Bus, home: Path, step: int, console: Console):
        self._setup = setup
        self._home = home
        self._step = step
        self._console = console
        self._learner = scratch_learner(setup)
        self._seats = provenance.seats_of(setup.settings)
        self.board = LoneBoard(bus, setup.settings, self._learner, setup.facts)

    def share_own(self) -> list[ModelTest]:
        """Offer the lone model that the verdict has saved, and test it here. Raises PeersError, UsageError."""
        setup = self._setup
        stored = Checkpoints(self._home / "alone", keep=1)
        lone = stored.load(self._step) if self._step in stored.steps() else None
        if lone is None or not own_models.is_current(self._home, lone):
            self.board.withhold()
            return []
        load(self._learner, lone)
        if setup.outgoing.sends(provenance.LONE_MODEL):
            self.board.share(len(setup.classes), setup.outgoing)
        else:
            self.board.withhold()
        return self._test_lone_model(setup.worker)

    def test_others(self, own: list[ModelTest], is_stopped: Callable[[], bool]) -> list[ModelTest]:
        """Return `own` plus tests of the others' lone models. An unavailable model keeps its earlier test."""
        if not own:
            return []
        self._console.write("stage", "testing the lone models of the other sites")
        earlier = model_tests.read(self._home, self._setup.found.digest)
        is_same_run = [one.weights for one in earlier[:1]] == [own[0].weights]
        by_owner = {one.owner: one for one in earlier if is_same_run and one.owner in self._seats}
        by_owner.pop(self._seats[self._setup.worker], None)
        for worker in self.board.models(is_stopped, self._console.log):
            by_owner |= {one.owner: one for one in self._test_lone_model(worker)}
        return [*own, *(by_owner[seat] for seat in self._seats if seat in by_owner)]

    def _test_lone_model(self, owner: int) -> list[ModelTest]:
        if not sum(self._setup.found.test):
            return []
        return [evaluate_model(self._setup, self._learner, "alone", self._step, self._seats[owner])]


@contextlib.contextmanager
def cross_testing(
    setup: Setup, home: Path, step: int, console: Console, is_stopped: Callable[[], bool]
) -> Iterator[None]:
    """Wrap the computation of a training worker's verdict; on exit, exchange and test the lone models.

    The training is saved by then, so a failure here is a warning.
    """
    failure = "the lone models were not tested across the sites: {}; the same command tries again"
    with contextlib.ExitStack() as stack:
        try:
            bus = stack.enter_context(contextlib.closing(open_bus(setup, home, console)))
            cross = CrossTest(setup, bus, home, step, console)
        except (PeersError, UsageError) as error:
            console.warn(failure.format(error))
            cross = None
        with cross.board.announcing() if cross else contextlib.nullcontext():
            yield
        if cross is None:
            return
        try:
            lone = cross.share_own()
            joint = [evaluate_model(setup, setup.learner, "joint", step)] if sum(setup.found.test) else []
            save(setup, home, cross.test_others([*joint, *lone], is_stopped), console)
        except (PeersError, UsageError, OSError) as error:
            console.warn(failure.format(error))


def open_bus(setup: Setup, home: Path, console: Console, may_take_over: bool = False) -> Bus:
    """Open a bus that reads from the training workers. Raises as `degan.core.runtime.connect.open_bus`."""
    workers = 0 if setup.settings.run.evaluate_only else setup.settings.workers
    peers = [worker for worker in range(workers) if worker != setup.worker]
    return connect.open_bus(
        setup.settings, setup.worker, console.log, may_take_over, peers=peers, home=home, outgoing=setup.outgoing
    )


def save(setup: Setup, home: Path, tests: list[ModelTest], console: Console) -> None:
    """Log the tests and write them into the worker's folder. Raises OSError."""
    for one in tests:
        console.log(str(one))
    model_tests.write(home, setup.found.digest, tests)


def _finite_or_none(value: float) -> float | None:
    return float(value) if abs(value) <= MAX_MAGNITUDE else None
