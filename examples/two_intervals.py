"""Two means against two intervals: a GAN of six numbers that can collapse, trained in five ways.

    python examples/two_intervals.py [--starts N] [--seed N]

The data is an equal mixture of N(-2, 1) and N(2, 1). The generator is a mixture of the same kind and learns its two
means. The discriminator answers 1 inside two intervals, 0 outside, and learns their four bounds. The value of the game

    V = P_data(intervals) - P_generator(intervals)

has a closed form. The generator lowers V, the discriminator raises V. The table has the share of random starts from
which each way ends near the true means. "Both on one side" is mode collapse.

Sources: Li et al., "On the Limitations of First-Order Approximation in GAN Dynamics", ICML 2018 (arXiv:1706.09884): the
game, gradient steps and the best discriminator. Al-Dujaili et al., "Towards Distributed Coevolutionary GANs", 2018
(arXiv:1807.08194): coevolution. The starts, rates and numbers of steps are our own.
"""

import argparse

import numpy as np
from scipy.special import ndtr

TRUE_MEANS = np.array([-2.0, 2.0])
FARTHEST = 4.0  # The means and the bounds begin between -4 and 4.
NEAR = 0.25  # The largest error of a mean that counts as near.
STEPS, RATE = 1000, 0.3  # Of gradients.
GENERATIONS, POPULATION, TOURNAMENT, CHANGE = 100, 10, 2, 0.3  # A child is its parent plus N(0, CHANGE) in each number.
ROLES = GENERATOR, DISCRIMINATOR = "generator", "discriminator"
SIDES = np.array([-1, 1, -1, 1])  # Bounds are sorted: left, right, left, right.
LINE = np.linspace(-10, 10, 401)  # The best discriminator has its bounds between these places.
OUTCOMES = ("near the true means", "both on one side", "elsewhere")


def share(means: np.ndarray, bounds: np.ndarray) -> np.ndarray:
    """The probability of the intervals (..., 4) under the mixtures (..., 2)."""
    return (ndtr(bounds[..., None, :] - means[..., :, None]) @ SIDES).mean(axis=-1)


def value(means: np.ndarray, bounds: np.ndarray) -> np.ndarray:
    """V of generators (..., 2) against discriminators (..., 4)."""
    return share(TRUE_MEANS, bounds) - share(means, bounds)


def bell(x: np.ndarray) -> np.ndarray:
    """The density of N(0, 1)."""
    return np.exp(-(x**2) / 2) / np.sqrt(2 * np.pi)


def surplus(x: np.ndarray, means: np.ndarray) -> np.ndarray:
    """The density of the data minus that of the generators (starts, 2), at places (starts, places) or (places,)."""
    return (bell(x[..., None] - TRUE_MEANS) - bell(x[..., None] - means[:, None])).mean(axis=-1)


def best_bounds(means: np.ndarray) -> np.ndarray:
    """The discriminators (starts, 4) with the largest V: they answer 1 where the surplus is positive.

    The surplus changes its sign at most three times, so two intervals are enough. The outer bounds may be infinite.
    """
    is_more = surplus(LINE, means) > 0
    changes = np.where(is_more[:, 1:] != is_more[:, :-1], (LINE[1:] + LINE[:-1]) / 2, np.inf)
    inner, end = np.sort(changes, axis=1)[:, :3], np.full((len(means), 1), np.inf)
    return np.where(is_more[:, :1], np.hstack([-end, inner]), np.hstack([inner, end]))


def descend(means: np.ndarray, bounds: np.ndarray | None = None) -> np.ndarray:
    """The means (starts, 2) after simultaneous gradient steps; without bounds, after steps against the best ones."""
    is_best = bounds is None
    for _ in range(STEPS):
        bounds = best_bounds(means) if is_best else bounds
        slope_of_means = bell(bounds[:, None] - means[..., None]) @ SIDES / 2
        slope_of_bounds = SIDES * surplus(bounds, means)
        means, bounds = np.sort(means - RATE * slope_of_means), np.sort(bounds + RATE * slope_of_bounds)
    return means


def fitness_of(role: str, own: np.ndarray, rivals: np.ndarray) -> np.ndarray:
    """The loss of each individual against the rival that is worst for it."""
    return (value(own[:, None], rivals) if role == GENERATOR else -value(rivals, own[:, None])).max(axis=1)


def child(own: np.ndarray, fitness: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """The winner of a tournament, with a random change of each number."""
    drawn = np.sort(random.choice(len(own), TOURNAMENT, replace=False))
    parent = own[drawn[np.argmin(fitness[drawn])]]
    return np.sort(parent + CHANGE * random.standard_normal(len(parent)))


def next_generation(role: str, own: np.ndarray, rivals: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """The fittest of the parents and their children, as with the cellular mode's `plus`. Parents keep their places."""
    fitness = fitness_of(role, own, rivals)
    children = np.stack([child(own, fitness, random) for _ in own])
    best = np.argsort(np.concatenate([fitness, fitness_of(role, children, rivals)]), kind="stable")[: len(own)]
    survivors = own.copy()
    survivors[np.setdiff1d(range(len(own)), best)] = children[best[best >= len(own)] - len(own)]
    return survivors


def coevolve(means: np.ndarray, bounds: np.ndarray, is_parallel: bool, random: np.random.Generator) -> np.ndarray:
    """The last generators (population, 2), from copies of one (2,) and from several discriminators (population, 4).

    In parallel, both roles meet their rivals of the last generation; else the discriminators meet the new generators.
    """
    now = {GENERATOR: np.tile(means, (len(bounds), 1)), DISCRIMINATOR: bounds}
    for _ in range(GENERATIONS):
        before = dict(now)
        for role, other in (ROLES, ROLES[::-1]):
            now[role] = next_generation(role, now[role], (before if is_parallel else now)[other], random)
    return now[GENERATOR]


def fittest(means: np.ndarray) -> np.ndarray:
    """The generator (starts, 2) of several (starts, several, 2) with the smallest V against its best discriminator."""
    return np.stack([some[np.argmin(value(some, best_bounds(some)))] for some in means])


def outcomes(means: np.ndarray) -> np.ndarray:
    """The index in OUTCOMES of each generator (starts, 2)."""
    is_near = (np.abs(means - TRUE_MEANS) < NEAR).all(axis=1)
    return np.where(is_near, 0, np.where(means.prod(axis=1) > 0, 1, 2))


def study(starts: int, seed: int) -> dict[str, np.ndarray]:
    """The last means (starts, 2) of each way; all ways begin with the same generators and discriminators."""
    random = np.random.default_rng(seed)
    means = np.sort(random.uniform(-FARTHEST, FARTHEST, (starts, 2)))
    bounds = np.sort(random.uniform(-FARTHEST, FARTHEST, (starts, POPULATION, 4)))
    runs = descend(np.repeat(means, POPULATION, axis=0), bounds.reshape(-1, 4)).reshape(starts, POPULATION, 2)
    pairs = list(zip(means, bounds, strict=True))
    return {
        "simultaneous gradient steps": runs[:, 0],
        f"the best of {POPULATION} such runs": fittest(runs),
        "best discriminator each step": descend(means),
        "coevolution, alternating": fittest(np.stack([coevolve(*pair, False, random) for pair in pairs])),
        "coevolution, parallel": fittest(np.stack([coevolve(*pair, True, random) for pair in pairs])),
    }


def main(arguments: list[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--starts", type=int, default=30, metavar="N", help="30 (the default) take a few seconds")
    parser.add_argument("--seed", type=int, default=1, metavar="N")
    options = parser.parse_args(arguments)
    if options.starts < 1 or options.seed < 0:
        parser.error("--starts has to be at least 1, and --seed at least 0")
    print(f"| {f'share of {options.starts} starts':28} | {' | '.join(OUTCOMES)} |\n|{' --- |' * 4}")
    for name, means in study(options.starts, options.seed).items():
        found = outcomes(means)
        shares = [f"{np.mean(found == index):{len(title)}.2f}" for index, title in enumerate(OUTCOMES)]
        print(f"| {name:28} | {' | '.join(shares)} |")


if __name__ == "__main__":
    main()
