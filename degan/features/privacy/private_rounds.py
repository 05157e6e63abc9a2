"""Differentially private training (`privacy.epsilon`): each round runs one stage of a recipe.

Recipes are defined in `degan.features.privacy.recipe`. The stage number is in the shared vectors, so a void round is
repeated, and a new leader continues from it. Every stage sums over the same sites, because later stages divide their
sums by the sample counts from the first stage. These are all sites, or, with `bus.begin_with`, those that have answered
the first stage. A site that comes later follows the rounds, answers with zeros, and is not charged.

If each site adds all the noise itself, it answers a repeated request from a cache, which uses no further privacy
budget. If the noise is split across sites, it must never be reused, so every answer samples new noise and uses budget.
"""

from __future__ import annotations

import hashlib
import math
import time

import numpy as np

from degan.algorithms import Algorithm, OnRounds, Received, Vectors
from degan.errors import UsageError
from degan.features.privacy.classifier_recipe import ClassifierRecipe
from degan.features.privacy.generator_recipe import GeneratorRecipe
from degan.features.privacy.private_classifier import PrivateNetwork
from degan.features.privacy.private_generator import Generator
from degan.features.privacy.private_members import MEMBERS, members_of
from degan.features.privacy.recipe import PrivateRecipe, State
from degan.features.privacy.site import PrivateSite
from degan.settings.private_defaults import SPARE_ROUNDS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import PrivateGenerator
from degan.training.names import CLASSIFIER, GENERATOR
from degan.training.protocol import Learner
from degan.utils.command_names import resume_option

MODEL, STAGE, STATE, SUMS = "model", "stage", "state", "sums"


def recipe_of(settings: Experiment, learner: Learner) -> PrivateRecipe:
    """Return the differentially private training procedure for this learner's network."""
    if isinstance(settings.model, PrivateGenerator):
        generator = learner.modules[GENERATOR]
        assert isinstance(generator, Generator), "a PrivateGenerator config builds a Generator"
        return GeneratorRecipe(settings.model, generator)
    classifier = learner.modules[CLASSIFIER]
    assert isinstance(classifier, PrivateNetwork), "privacy.epsilon requires a PrivateNetwork classifier"
    return ClassifierRecipe(classifier)


def sizes_of(settings: Experiment, recipe: PrivateRecipe, model_size: int) -> tuple[dict[str, int], dict[str, int]]:
    """The number of values of the shared vectors and of an answer, by name; the same in every round."""
    state_size = sum(array.size for array in recipe.start().values())
    members = {MEMBERS: settings.workers} if settings.bus.begin_with else {}
    return {MODEL: model_size, STAGE: 1, STATE: state_size, **members}, {SUMS: recipe.answer_size}


class PrivateRounds(OnRounds):
    """Runs a recipe; the runner provides `site` and `begin_with`."""

    site: PrivateSite | None = None
    begin_with: int | None = None
    _answered: tuple[bytes, np.ndarray] | None = None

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
        request = hashlib.sha256(b"".join(asked[name].tobytes() for name in (MODEL, STAGE, STATE))).digest()
        if self._answered is None or self._answered[0] != request or site.noise_sites > 1:
            self._answered = request, site.release(self._stage(asked), self._state(asked))
        self.note(stage=self._stage(asked))
        if site.tick_s:
            # Pad the time to a multiple of `tick_s`, because it would reveal the number of images.
            time.sleep(-(time.monotonic() - began_s) % site.tick_s)
        return {SUMS: self._answered[1].copy()}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        site, stage, state = self._site, self._stage(shared), self._state(shared)
        members = members_of(shared, self.workers) or list(answers)
        is_complete = len(members) >= (self.begin_with or self.workers) and answers.keys() >= set(members)
        if stage == len(site.recipe.stages) or not is_complete:
            return shared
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


def check_complete(algorithm: Algorithm, shared: Vectors) -> None:
    """Check after the last round that all stages have run. Raises UsageError: too many rounds were void."""
    assert isinstance(algorithm, PrivateRounds), "privacy.epsilon selects PrivateRounds"
    if missing := algorithm.missing_stages(shared):
        raise UsageError(
            f"the model is not complete: {missing} stages remain, because not every site answered; continue with "
            f"{resume_option()} --set run.steps={algorithm.t + missing + SPARE_ROUNDS}"
        )
