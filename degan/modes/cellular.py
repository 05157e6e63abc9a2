"""Cellular coevolution (Lipizzaner): each cell of a grid breeds new GANs from its own and its neighbours'.

    offer this cell's individuals, receive the neighbours'
    fitness of every generator against every discriminator -> tournament -> clone the winners
    on each batch: mutate the learning rates, a step of G, on every (`skip` + 1)-th batch a step of D
    children and parents against the same opponents, samples and latents -> replacement

A generation is a step of `run`, and a cell is a worker. It follows only its neighbours, so its bytes and connections
do not grow with the grid. A network is sent only when it has changed.

Invariants: with slack 0 a run is bitwise reproducible, also across a resume. A departed neighbour blocks no cell; its
last individuals are kept or dropped (`absent`). An individual with a NaN loss is never selected.

Sources: Schmiedlechner, Ng, Al-Dujaili, Hemberg and O'Reilly, "Lipizzaner", NeurIPS workshop 2018 (arXiv:1811.12843);
Toutouh, Hemberg and O'Reilly, "Spatial Evolutionary Generative Adversarial Networks", GECCO 2019 (arXiv:1905.12702),
for `mustangs`. Departures from the released code: mutated learning rates reach the optimiser, a cell's neighbours
are the adjacent cells, each cell has random numbers of its own, and mustangs draws a loss for each batch.
"""

from collections import defaultdict
from collections.abc import Collection

import numpy as np

from degan.algorithms import OnGraph
from degan.core.runtime.gan import OPPONENT
from degan.data.base import Batch
from degan.features.cellular.coevolution.population import (
    DISCRIMINATOR,
    GENERATOR,
    ROLES,
    Individual,
    Origin,
    Population,
    Replacement,
    Rule,
    fitness,
    mutate_rate,
    replace,
    tournament,
)
from degan.features.cellular.population_trainer import PopulationGan
from degan.training.gan.losses import MUSTANGS

LOSSES = {GENERATOR: "g_loss", DISCRIMINATOR: "d_loss"}


class Cellular(OnGraph, zero_copy=True):
    """A cell selects among the GANs of its neighbourhood, trains the clones, and keeps the fitter ones."""

    # It holds the individuals. `degan.features.cellular.runner` saves and shows them, and mixes their generators.
    gan: PopulationGan
    _gan_class = PopulationGan
    # The settings that the algorithm reads; `degan.settings.schema.modes.cellular` has their defaults.
    population: int
    batches: int
    absent: str
    fitness: Rule
    fitness_samples: int
    selection: str
    tournament: int
    opponents: str
    replacement: Replacement
    skip: int
    mutation_probability: float
    mutation_alpha: float
    mustangs: str

    def start(self) -> None:
        self.gan.own = self.gan.first(self.t)

    def step(self) -> None:
        self.random = self.gan.numbers("generation", self.t)
        own = self.gan.own
        neighbours = self.meet()
        candidates = {role: [*own[role], *neighbours[role]] for role in ROLES}
        fit = {role: np.zeros(len(candidates[role])) for role in ROLES}
        if self.selection != "none" or self.replacement != "comma":
            samples, latents = self.gan.fitness_inputs(self.data(self.fitness_samples), self.t)
            fit = self.fitness_of(candidates, ROLES, samples, latents)

        parents = own
        if self.selection == "tournament":
            parents = {
                role: [candidates[role][tournament(fit[role], self.tournament, self.random)] for _ in own[role]]
                for role in ROLES
            }
        children: Population = {role: [] for role in ROLES}
        losses: dict[str, float] = defaultdict(float)
        for index in range(self.population):
            rivals = {role: [*own[role][:index], *own[role][index + 1 :], *neighbours[role]] for role in ROLES}
            pair = {role: parents[role][index] for role in ROLES}
            for role, child in self.clones_of(pair, rivals, losses).items():
                children[role].append(child)
        self.note(**{name: total / self.population for name, total in losses.items()})

        for role in ROLES:
            parent_fitness = fit[role][: self.population]
            child_fitness = np.zeros(self.population)
            if self.replacement != "comma":
                # Evaluate the children against the same opponents as the parents.
                child_fitness = self.fitness_of({**candidates, role: children[role]}, [role], samples, latents)[role]
            survivors = replace(
                self.replacement, own[role], parent_fitness.tolist(), children[role], child_fitness.tolist()
            )
            self.gan.own = {**self.gan.own, role: survivors}

    def meet(self) -> Population:
        """Offer this cell's individuals; returns its neighbours' individuals."""
        offers = self.offer(**self.gan.packed())
        if self.absent == "drop":
            self.gan.guests = {}
        for cell, offered in offers.items():
            if cell != self.worker:
                self.gan.guests[cell] = self.gan.unpacked(cell, offered)
        guests = self.gan.guests
        return {role: [one for cell in sorted(guests) for one in guests[cell][role]] for role in ROLES}

    def fitness_of(
        self, population: Population, roles: Collection[str], samples: Batch, latents: np.ndarray
    ) -> dict[str, np.ndarray]:
        """The fitness of the individuals of some roles, each against all of the other role."""
        generators, discriminators = ([self.gan.network_of(role, one) for one in population[role]] for role in ROLES)
        real = samples if DISCRIMINATOR in roles else None
        loss = None if self.mustangs == "off" else "non_saturating"
        losses = self.gan.losses(generators, discriminators, latents, real, loss)
        return {role: fitness(losses[ROLES.index(role)], self.fitness) for role in roles}

    def clones_of(
        self, parents: dict[str, Individual], rivals: Population, losses: dict[str, float]
    ) -> dict[str, Individual]:
        """Clone two parents, and train the clones against each other, or also against the `rivals`.

        Args:
            losses: the mean losses are added to it.
        """
        rates = {role: parent.rate for role, parent in parents.items()}
        steps = {GENERATOR: self.batches, DISCRIMINATOR: -(-self.batches // (self.skip + 1))}
        for role, parent in parents.items():
            self.gan.put(role, parent)
        for batch, real in enumerate(self.data(self.batches)):
            loss = self.loss_of_batch()
            for role in ROLES:
                initial_rate = self.gan.initial_rates[role]
                rates[role] = mutate_rate(
                    rates[role], initial_rate, self.mutation_probability, self.mutation_alpha, self.random
                )
                self.gan.set_rate(role, rates[role])
            due = ROLES if batch % (self.skip + 1) == 0 else [GENERATOR]
            opponents = {role: self.opponent_of(role, rivals) for role in due}
            for role, step_loss in self.gan.advance(real, opponents, loss, self.random).items():
                losses[LOSSES[role]] += step_loss / steps[role]
        origin = Origin(self.worker, self.t)
        return {role: self.gan.taken(role, rates[role], origin, parents[role].origin) for role in ROLES}

    def opponent_of(self, role: str, rivals: Population) -> np.ndarray | None:
        """The opponent of a step; None for the other clone."""
        other = OPPONENT[role]
        if self.opponents == "selected" or not rivals[other]:
            return None
        drawn = int(self.random.integers(len(rivals[other]) + 1))
        return self.gan.network_of(other, rivals[other][drawn - 1]) if drawn else None

    def loss_of_batch(self) -> str | None:
        """The loss of a batch; None for the configured loss."""
        if self.mustangs == "off":
            return None
        random = self.random if self.mustangs == "batch" else self.gan.numbers("loss")
        return MUSTANGS[int(random.integers(len(MUSTANGS)))]
