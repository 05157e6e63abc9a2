"""Trains a population on a worker's GAN, which holds one individual of each role at a time.

Invariants: the seed, the cell and the generation determine all random draws, apart from the training latents, whose
random generator is saved with the learner.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace as replace_fields
from typing import Any

import numpy as np
import torch

from degan.algorithms import DETAILS
from degan.core.runtime.gan import Gan
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.features.cellular.coevolution.population import (
    DETAIL_VALUES,
    ROLES,
    Individual,
    Origin,
    Population,
)
from degan.features.cellular.coevolution.search import Loss, estimate_gradient, mutate
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular, Es, Mutation
from degan.training.learner.protocol import Learner, Vectors
from degan.training.optim import names
from degan.utils.seeds import spawn_seed


def packed_parts(settings: Experiment, learner: Learner) -> dict[str, list[str]]:
    """The names of the vectors that are sent for each individual, keyed by its name, such as `generator.0`."""
    mode = settings.mode_as(Cellular)
    return {
        f"{role}.{index}": names.network_vectors(learner.sizes, role, mode.moments == "travel")
        for role in ROLES
        for index in range(mode.population)
    }


class PopulationGan(Gan):
    """The object behind `Algorithm.gan` in a cell.

    Attributes:
        initial_rates: the learning rates of the settings, by role.
        own: the individuals of this cell.
        guests: the individuals of its neighbours, by cell.
    """

    def __init__(self, settings: Experiment, training: Training, worker: int):
        super().__init__(settings, training, worker)
        self._settings = settings
        self._mode = settings.mode_as(Cellular)
        self._parts = packed_parts(settings, training.learner)
        optimiser = settings.optimiser
        self.initial_rates = dict(zip(ROLES, (optimiser.generator_lr, optimiser.discriminator_lr), strict=True))
        self.own: Population = {}
        self.guests: dict[int, Population] = {}

    def _seed(self, *path: int | str) -> int:
        return spawn_seed(self._settings.seed, "cell", self.worker, *path)

    def numbers(self, *path: int | str) -> np.random.Generator:
        """The random generator of this cell for one purpose, the same in a resumed run."""
        return np.random.default_rng(self._seed(*path))

    def fitness_inputs(self, next_batches: Iterable[Batch], generation: int) -> tuple[Batch, np.ndarray]:
        """The real samples and the latents by which the individuals of a generation are measured."""
        batches: list[Batch] = []
        for batch in next_batches:
            batches.append(batch)
            if sum(len(one.samples) for one in batches) >= self._mode.fitness_samples:
                break
        real = Batch(*(torch.cat(part)[: self._mode.fitness_samples] for part in zip(*batches, strict=True)))
        random = torch.Generator().manual_seed(self._seed("fitness", generation))
        return real, torch.randn(len(real.samples), self.latent, generator=random).numpy()

    def network_of(self, role: str, one: Individual) -> np.ndarray:
        """An individual's network as one vector, in the layout of `Algorithm.network`."""
        return names.concatenate({name: one.vectors[name] for name in names.network_vectors(self.sizes, role, False)})

    # --- individuals --------------------------------------------------------------------------

    def first(self, generation: int) -> Population:
        """Create a cell's initial individuals; index 0 is the worker's GAN.

        Args:
            generation: the generation after which the cell starts. The first GAN is reinitialised too, unless the cell
                joins a running grid or `alike` is set. With `init_from`, no GAN is reinitialised.
        """
        population: Population = {role: [] for role in ROLES}
        for index in range(self._mode.population):
            if not self._settings.init_from and (index or not (generation or self._mode.alike)):
                self.reinitialise(self._seed("weights", index))
            for role in ROLES:
                population[role].append(self.taken(role, self.initial_rates[role], Origin(self.worker, generation)))
        return population

    def taken(self, role: str, rate: float, origin: Origin, parent: Origin | None = None) -> Individual:
        """Copy the loaded network into a new individual."""
        vectors, counters = self.state(role)
        return Individual(vectors, rate, origin, parent or origin, counters)

    def put(self, role: str, one: Individual) -> None:
        """Load an individual into the GAN. Without its optimiser state the optimiser is reset."""
        self.load_state(role, one.vectors, one.counters)
        self.set_rate(role, one.rate)

    def show(self) -> None:
        """Load the first individual of each role, for images, metrics and checkpoints."""
        for role in ROLES:
            self.put(role, self.own[role][0])
        # An EMA over different individuals would mean nothing.
        self.reset_average()

    # --- on the wire --------------------------------------------------------------------------

    def packed(self) -> Vectors:
        """Pack this cell's individuals into vectors, with their details, for `OnGraph.offer`."""
        vectors = {}
        details = []
        for name, parts in self._parts.items():
            role, _, index = name.partition(".")
            individual = self.own[role][int(index)]
            vectors[name] = names.concatenate({part: individual.vectors[part] for part in parts})
            details.append(individual.details(role))
        return {**vectors, DETAILS: np.array(details, np.float32).ravel()}

    def unpacked(self, cell: int, offered: Mapping[str, np.ndarray]) -> Population:
        """Unpack a neighbour's individuals from the vectors that it has offered."""
        population: Population = {role: [] for role in ROLES}
        rows = offered[DETAILS].reshape(-1, DETAIL_VALUES)
        for (name, parts), row in zip(self._parts.items(), rows, strict=True):
            role = names.network_of(name)
            vectors = names.split(offered[name], self.sizes, parts)
            population[role].append(Individual.read(role, cell, vectors, row))
        return population

    # --- checkpoints --------------------------------------------------------------------------

    def saved(self) -> tuple[Vectors, dict[str, Any]]:
        """The arrays and values of a checkpoint, without the first individuals, which the learner has."""
        arrays: Vectors = {}
        lineages = {}
        for role in ROLES:
            for index, individual in enumerate(self.own[role]):
                lineages[f"{role}.{index}"] = [
                    individual.rate,
                    *individual.origin,
                    *individual.parent,
                    individual.counters,
                ]
                if index:
                    arrays |= {f"{index}.{name}": vector for name, vector in individual.vectors.items()}
        return arrays, {"individuals": lineages}

    def restored(self, arrays: Vectors, values: dict[str, Any]) -> Population:
        """The inverse of `saved`; the learner must already be loaded."""
        population: Population = {role: [] for role in ROLES}
        for role in ROLES:
            for index in range(self._mode.population):
                rate, cell, generation, *parent, counters = values["individuals"][f"{role}.{index}"]
                individual = self.taken(role, rate, Origin(cell, generation), Origin(*parent))
                if index:
                    vectors = {name: arrays[f"{index}.{name}"] for name in individual.vectors}
                    individual = replace_fields(individual, vectors=vectors, counters=counters)
                population[role].append(individual)
        return population

    # --- training -----------------------------------------------------------------------------

    def advance(
        self, real: Batch, opponents: Mapping[str, np.ndarray | None], loss: str | None, random: np.random.Generator
    ) -> dict[str, float]:
        """Take one step for each role in `opponents`, in order, by `mode.training`; returns the losses.

        Args:
            opponents: for each role, the `rival` argument of `duel`.
        """
        training = self._mode.training
        losses: dict[str, float] = {}
        deferred: dict[str, np.ndarray] = {}
        for role, rival in opponents.items():
            if isinstance(training, Mutation):
                loss_at = self._loss_at(role, real, rival, loss, random)
                before = self.weights(role)
                changed, losses[role] = mutate(before, loss_at, training.sigma, training.probability, random)
                if training.order == "parallel":
                    # Defer the update, so that the other network is evaluated against the unchanged one.
                    deferred[role] = changed
                self.load_weights(role, before if role in deferred else changed)
            elif isinstance(training, Es):
                loss_at = self._loss_at(role, real, rival, loss, random)
                losses[role] = self._step_with_estimate(role, loss_at, training, random)
            else:
                losses[role] = self.duel(role, real, rival, loss)
        for role, changed in deferred.items():
            self.load_weights(role, changed)
        return losses

    def _step_with_estimate(self, role: str, loss_at: Loss, training: Es, random: np.random.Generator) -> float:
        """One step of the optimiser with an estimated gradient; returns the loss."""
        return self.descend(
            role, lambda: estimate_gradient(self.weights(role), loss_at, training.sigma, training.pairs, random)
        )

    def _loss_at(
        self, role: str, real: Batch, rival: np.ndarray | None, loss: str | None, random: np.random.Generator
    ) -> Loss:
        """Return the loss as a function of the weights, with fixed latents; each call leaves its weights loaded."""
        latents = random.standard_normal((len(real.samples), self.latent), dtype=np.float32)

        def find(weights: np.ndarray) -> float:
            self.load_weights(role, weights)
            return self.loss(role, real, latents, rival, loss)

        return find
