"""The individuals of one role, generators or discriminators: their fitness, selection and replacement. No I/O.

A fitness is a loss: lower is better, for both roles. A NaN loss counts as the worst.

Sources: Schmiedlechner et al., "Lipizzaner", NeurIPS workshop 2018 (arXiv:1811.12843), and its released code.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import numpy as np

Rule = Literal["mean", "worst", "best"]
Replacement = Literal["elitist", "comma", "plus"]
ROLES = GENERATOR, DISCRIMINATOR = "generator", "discriminator"
# Individuals by role.
Population = dict[str, list["Individual"]]

# The details that are sent with an individual, as float32: its learning rate, the generation of its last training, the
# cell and the generation of its parent, and the steps of its optimiser.
DETAIL_VALUES = 5
# Integers up to this are exact in float32.
MAX_EXACT_INT = 2**24


class Origin(NamedTuple):
    """Where and when an individual was trained last: a cell, and one of its generations; generation 0 is the start."""

    cell: int
    generation: int


@dataclass(frozen=True, eq=False)
class Individual:
    """One network with its learning rate and its lineage. Two individuals are equal only if they are the same object.

    Attributes:
        vectors: float32 by name: parameters, running statistics, and the optimiser state if it is known.
        origin: where and when the network was last trained.
        parent: the origin of the individual whose clone was trained; the same as `origin` at the start.
        counters: the step counts that belong to the optimiser state.
    """

    vectors: dict[str, np.ndarray]
    rate: float
    origin: Origin
    parent: Origin
    counters: dict[str, int] = field(default_factory=dict)

    def details(self, role: str) -> list[float]:
        """The numbers that are sent with this individual; see `DETAIL_VALUES`."""
        return [self.rate, self.origin.generation, *self.parent, self.counters.get(role, 0)]

    @classmethod
    def read(cls, role: str, cell: int, vectors: dict[str, np.ndarray], details: np.ndarray) -> Individual:
        """Build another cell's individual from its vectors and its details."""
        generation, parent_cell, parent_generation, steps = map(int, details[1:])
        parent = Origin(parent_cell, parent_generation)
        return cls(vectors, float(details[0]), Origin(cell, generation), parent, {role: steps})


def check_details(details: np.ndarray, most_rate: float) -> None:
    """Refuse invalid details. Raises ValueError, OverflowError."""
    for rate, *numbers in details.reshape(-1, DETAIL_VALUES).tolist():
        if not 0 <= rate <= most_rate or not all(
            0 <= number < MAX_EXACT_INT and number == int(number) for number in numbers
        ):
            raise ValueError(f"invalid details of an individual: rate {rate}, lineage {numbers}")


def fitness(losses: np.ndarray, rule: Rule) -> np.ndarray:
    """The fitness of each individual, float64 (individuals,), from its losses against each opponent.

    Args:
        losses: float (individuals, opponents).
        rule: the reduction over the opponents: the mean loss, the largest one (`worst`), or the smallest one (`best`).
    """
    finite = np.where(np.isfinite(losses), losses, np.inf).astype(np.float64)
    by_rule: dict[Rule, np.ndarray] = {"mean": finite.mean(1), "worst": finite.max(1), "best": finite.min(1)}
    return by_rule[rule]


def tournament(fitness: np.ndarray, size: int, random: np.random.Generator) -> int:
    """The index of the fittest of `size` random individuals; on a tie, the lowest index.

    Individuals with an infinite fitness take part only if no fitness is finite, so that no neighbour can submit weights
    that ruin a generation. With fewer individuals than `size` all of them take part.
    """
    finite = np.flatnonzero(np.isfinite(fitness))
    eligible = finite if finite.size else np.arange(len(fitness))
    drawn = np.sort(random.choice(eligible, min(size, eligible.size), replace=False))
    return int(drawn[np.argmin(fitness[drawn])])


def replace(
    rule: Replacement,
    own: Sequence[Individual],
    own_fitness: Sequence[float],
    children: Sequence[Individual],
    child_fitness: Sequence[float],
) -> list[Individual]:
    """The next individuals of a cell; those that stay keep their places.

    `elitist`: a child takes the place of the individual with the same index if it is fitter. `comma`: the children take
    all places. `plus`: the fittest of both stay. On a tie the old individual stays.
    """
    if rule == "comma":
        return list(children)
    if rule == "elitist":
        pairs = zip(own, own_fitness, children, child_fitness, strict=True)
        return [child if child_loss < old_loss else old for old, old_loss, child, child_loss in pairs]
    both = [*own_fitness, *child_fitness]
    fittest = sorted(range(len(both)), key=both.__getitem__)[: len(own)]
    new = iter([children[index - len(own)] for index in fittest if index >= len(own)])
    return [old if place in fittest else next(new) for place, old in enumerate(own)]


def mutate_rate(rate: float, first: float, probability: float, alpha: float, random: np.random.Generator) -> float:
    """A learning rate after a mutation: rate + alpha N(-first / 10, first), at least 0; or the unchanged rate.

    Args:
        first: the initial learning rate from the settings.
        alpha: the scale of the change.
    """
    change = random.normal(-first / 10, first)
    chance = random.random()
    return max(0.0, rate + alpha * change) if chance < probability and math.isfinite(change) else rate
