"""Differentially private training (`privacy.epsilon`): each round runs one stage of a recipe.

Recipes are defined in `degan.features.privacy.recipe`. The stage number is in the shared vectors, so a void round is
repeated, and a new leader continues from it. Every stage sums over the same sites, because later stages divide their
sums by the sample counts from the first stage. These are all sites, or, with `bus.begin_with`, those that have answered
the first stage. A site that comes later follows the rounds, answers with zeros, and is not charged.

A site answers a repeated stage with the bits that it has paid for (`paid_answers`). A leader that repeats stages asks
the questions that it has answered before, so these answers fit even if its arithmetic differs from a former leader's.
"""

import math
import time
from collections.abc import Collection

import numpy as np

from degan.algorithms import AllExchange, GraphExchange, OnRounds, Received, Vectors
from degan.core.runtime.context import Context
from degan.core.runtime.driver import Driver
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.rounds.protocol import RoundProtocol, Side
from degan.core.runtime.rounds.shared_vectors import SharedVectors
from degan.core.runtime.training import Training
from degan.errors import UsageError
from degan.features.privacy.classifier_recipe import ClassifierRecipe
from degan.features.privacy.generator_recipe import GeneratorRecipe
from degan.features.privacy.recipe import PrivateRecipe, State
from degan.features.privacy.site import PrivateSite
from degan.models.private_classifier import PrivateNetwork
from degan.models.private_generator import Generator
from degan.settings.private_defaults import SPARE_ROUNDS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import PrivateGenerator
from degan.storage.runs import contributors
from degan.storage.runs.provenance import training_seats
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from degan.training.optim.names import CLASSIFIER, GENERATOR
from degan.utils.command_names import resume_option
from peers.bus.interface import Bus
from peers.codecs.base import Codec

MODEL, STAGE, STATE, SUMS = "model", "stage", "state", "sums"
# With `bus.begin_with`, a shared vector with a flag for each worker; all are zero until the first stage is complete.
MEMBERS = "members"


def members_of(shared: Vectors, workers: int) -> list[int]:
    """The workers that each stage needs; [] while they are not fixed."""
    return list(map(int, np.flatnonzero(shared[MEMBERS]) if MEMBERS in shared else range(workers)))


def recipe_of(settings: Experiment, learner: Learner) -> PrivateRecipe:
    """Return the differentially private training procedure for this learner's network."""
    if isinstance(settings.model, PrivateGenerator):
        generator = learner.modules[GENERATOR]
        assert isinstance(generator, Generator), "a PrivateGenerator config builds a Generator"
        return GeneratorRecipe(settings.model, generator)
    classifier = learner.modules[CLASSIFIER]
    assert isinstance(classifier, PrivateNetwork), "privacy.epsilon requires a PrivateNetwork classifier"
    return ClassifierRecipe(classifier)


class PrivateRounds(OnRounds):
    """Runs a recipe; `PrivateProtocol` provides `site` and `begin_with`."""

    site: PrivateSite | None = None
    begin_with: int | None = None

    @property
    def _site(self) -> PrivateSite:
        if self.site is None:
            raise UsageError("privacy.epsilon: a simulation keeps no ledger; train with `degan local`")
        return self.site

    def start(self) -> Vectors:
        return self._packed(self.model, 0, self._site.recipe.start(), [])

    def answer(self, asked: Vectors) -> Vectors:
        site = self._site
        if (members := members_of(asked, self.workers)) and self.worker not in members:
            return {SUMS: np.zeros(site.recipe.answer_size, np.float32)}

        began_s = time.monotonic()
        question = self._state(asked) | {MEMBERS: np.array(members)}
        sums = site.release(self._stage(asked), question)
        self.note(stage=self._stage(asked))
        if site.tick_s:
            # Pad the time to a multiple of `tick_s`, because it would reveal the number of images.
            time.sleep(-(time.monotonic() - began_s) % site.tick_s)
        site.publish_charges()
        return {SUMS: sums}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        site, stage, state = self._site, self._stage(shared), self._state(shared)
        # The leader has seen these answers, so it keeps their charges.
        site.catch_up()
        members = members_of(shared, self.workers) or list(answers)
        is_complete = len(members) >= (self.begin_with or self.workers) and answers.keys() >= set(members)
        if stage == len(site.recipe.stages) or not is_complete:
            return shared
        if (paid := site.paid_answer(stage + 1)) is not None:
            return self._packed(shared[MODEL].copy(), stage + 1, paid.question, paid.question[MEMBERS].tolist())

        total = answers.mean(SUMS).astype(np.float64) * len(answers)
        sums = site.recipe.split(stage, total, math.sqrt(len(members)) * site.deviation)
        return self._packed(shared[MODEL].copy(), stage + 1, state | site.recipe.take(stage, state, sums), members)

    def missing_stages(self, shared: Vectors) -> int:
        return len(self._site.recipe.stages) - self._stage(shared)

    def _stage(self, shared: Vectors) -> int:
        """The stage, clamped to the valid range whatever a leader has sent."""
        return int(np.clip(np.nan_to_num(shared[STAGE][0]), 0, len(self._site.recipe.stages)))

    def _state(self, shared: Vectors) -> State:
        state, start = {}, 0
        for name, initial in self._site.recipe.start().items():
            state[name] = shared[STATE][start : start + initial.size].reshape(initial.shape)
            start += initial.size
        for name, layer in self.layers.items():
            state[name.partition(".")[2]] = shared[MODEL][layer.part].reshape(layer.shape)
        return {name: array.astype(np.float64) for name, array in state.items()}

    def _packed(self, model: np.ndarray, stage: int, state: State, members: list[int]) -> Vectors:
        """Pack the stage, the state and the members into the shared vectors. Modifies `model` in place."""
        for name, layer in self.layers.items():
            if (tensor := state.get(name.partition(".")[2])) is not None:
                model[layer.part] = tensor.ravel()
        flat_state = np.concatenate([state[name].ravel() for name in self._site.recipe.start()], dtype=np.float32)
        flags = {MEMBERS: np.isin(np.arange(self.workers), members).astype(np.float32)} if self.begin_with else {}
        return {MODEL: model, STAGE: np.array([stage], np.float32), STATE: flat_state, **flags}


class PrivateProtocol(RoundProtocol):
    """Runs `PrivateRounds` in place of the settings' algorithm.

    Args:
        inner: carries the answers.
        site: this worker's data and ledger; None for a protocol that only computes sizes, and cannot start.
    """

    work = "sends its noised sums once"

    def __init__(self, inner: RoundProtocol, site: PrivateSite | None):
        super().__init__(inner.settings, PrivateRounds)
        self._inner, self._site = inner, site
        self.answer_kind = inner.answer_kind
        self.control_kinds = inner.control_kinds
        self.follows_all = inner.follows_all

    def answer_layout(self, learner: Learner, rehearsal: Rehearsal) -> tuple[int, Codec]:
        return self._inner.answer_layout(learner, rehearsal)

    def side(self, context: Context) -> Side:
        return self._inner.side(context)

    def driver(self, worker: int, training: Training, exchange: AllExchange | GraphExchange | None = None) -> Driver:
        driver = super().driver(worker, training, exchange)
        driver.provide(site=self._site, begin_with=self.settings.bus.begin_with)
        return driver

    def rehearse(self, learner: Learner) -> Rehearsal:
        """The sizes that the recipe declares; it is never run without a ledger."""
        recipe = recipe_of(self.settings, learner)
        model_size = names.size_of(learner.sizes, names.model_vectors(learner.sizes, has_moments=False))
        state_size = sum(array.size for array in recipe.start().values())
        members = {MEMBERS: self.settings.workers} if self.settings.bus.begin_with else {}
        return Rehearsal({MODEL: model_size, STAGE: 1, STATE: state_size, **members}, answer={SUMS: recipe.answer_size})

    def norm_gate(self) -> float:
        """No update filter: the norms of a recipe's sums vary between rounds."""
        return 0.0

    def has_quorum(self, live: Collection[int], shared: SharedVectors) -> bool:
        """Whether these workers can complete the next stage, which needs all its members."""
        has_members = set(live) >= set(members_of(shared.by_name(), self.settings.workers))
        return has_members and len(live) >= (self.settings.bus.begin_with or self.settings.workers)

    def begin(self, bus: Bus) -> None:
        if self._site is not None and self.settings.security.study is not None:
            self._site.connect(bus)

    def record(self, shared: SharedVectors) -> None:
        """Record the sites of a recipe that may begin without some, for the reports and the site's service."""
        if self.settings.bus.begin_with and self._site is not None:
            seats = training_seats(self.settings)
            members = tuple(seats[one] for one in members_of(shared.by_name(), self.settings.workers))
            if members and members != contributors.read(self._site.home):
                contributors.write(self._site.home, members)

    def finish(self, driver: Driver, shared: SharedVectors) -> None:
        """Check that all stages have run. Raises UsageError: too many rounds were void."""
        self.record(shared)
        algorithm = driver.algorithm
        assert isinstance(algorithm, PrivateRounds), "this protocol has created the driver"
        if missing := algorithm.missing_stages(shared.by_name()):
            raise UsageError(
                f"the model is not complete: {missing} stages remain, because not every site answered; continue with "
                f"{resume_option()} --set run.steps={algorithm.t + missing + SPARE_ROUNDS}"
            )
