"""The privacy accountant: computes what the gossip noise of an experiment guarantees.

Another algorithm on the same graph may exchange several vectors, several times in a step, and use its data in any
way. Everything that a worker sends is clipped and noised, so each vector of each exchange is a separate release with
sensitivity 2 * clip. The releases compose against all others together. What the graph hides from a single worker
depends on the algorithm, and is unknown.

A step that is sent again has new noise, so it counts as a further step that uses the protected data.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import combinations

import numpy as np

from degan.errors import UsageError
from degan.features.privacy.gaussian import epsilon_of
from degan.features.privacy.gossip.account import Account, WorstCase
from degan.features.privacy.gossip.exposure import NO_TIME_LIMIT, TimeLimit, TooLongError, exposure
from degan.features.privacy.gossip.releases import GOSSIP_RELEASES, Releases, guarantee_gaps, is_gossip, noise_of
from degan.features.privacy.gossip.view import Mixing, StepView, disconnect
from degan.settings.graph import graph_of
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnTask
from degan.settings.schema.modes.gossip import Gossip
from degan.utils.seeds import spawn_seed
from peers.graphs.churn import Churn
from peers.graphs.graph import Graph

DELTA = 1e-5


def account(
    settings: Experiment,
    delta: float = DELTA,
    every: int = 1,
    coalition: int = 0,
    wait_s: float = math.inf,
    releases: Releases = GOSSIP_RELEASES,
    repeated: int = 0,
) -> Account | None:
    """Compute the privacy guarantee of the noise; None for an experiment without noise.

    Args:
        delta: above 0 and below 1.
        every: the protected data is used only in every `every`-th step.
        coalition: find the worst coalition of this many neighbours of one worker; 0 for none.
        wait_s: the time limit, after which the account is returned without `pairs`.
        releases: the noised vectors per step, for an algorithm other than gossip.
        repeated: the number of steps that were sent again.

    Raises:
        UsageError: the graph is invalid, or `every` is above 1 and a sample affects all later steps.
        TooLongError: `wait_s` has passed before the guarantee is known.
    """
    deadline = TimeLimit(wait_s)
    noise = noise_of(settings)
    if noise is None:
        return None
    if every > 1 and settings.optimiser.algorithm != "sgd":
        raise UsageError(
            "--every: Adam carries each sample into all later steps; set optimiser.algorithm: sgd, or leave it out"
        )
    if every > 1 and (settings.optimiser.momentum or isinstance(settings.classifier, OwnTask)):
        raise UsageError(
            "--every: momentum, which the optimiser of a custom model may have, carries each sample into all later "
            "steps; leave --every out"
        )
    if every > 1 and settings.keep_local:
        raise UsageError("--every: the tensors of keep_local carry each sample into all later steps; leave it out")
    if every > 1 and not is_gossip(settings):
        raise UsageError(
            f"--every: {settings.mode.algorithm} may carry each sample into all later steps; leave this option out"
        )
    result = Account(
        noise=kind_of(noise),
        std=noise.std,
        clip=noise.clip,
        steps=settings.run.steps,
        every=every,
        delta=delta,
        releases=releases,
        repeated=repeated,
        gaps=guarantee_gaps(settings),
    )
    if result.gaps:
        return result
    if not is_gossip(settings):
        why = f"they are computed for gossip alone, and not for {settings.mode.algorithm}"
        uses_data = np.ones((result.steps + repeated) * releases.exchanges)
        signal = math.sqrt(releases.vectors) * _vector_mu(result.noise, uses_data)
        return replace(result, together=result.change * signal, why=why)
    graph = graph_of(settings)
    mixing = _build_mixing(settings, graph)
    absences = _absences(settings, deadline)
    # The noise of zip depends on the weights, and a dynamic graph changes them in each round.
    is_known = result.noise != "zip" or not graph.is_dynamic
    signal = together(mixing, result.steps, every, absences, deadline, repeated) if is_known else math.inf
    result = replace(result, together=result.change * signal)
    if repeated:
        return replace(result, why="steps were sent again")
    if why := _why_pairs_unknown(settings, graph):
        return replace(result, why=why)
    try:
        exposures = AttackerExposure(mixing, result.steps, every, absences, deadline)
        # One worker never learns more than all together, except by rounding.
        pairs = np.minimum(result.change * exposures.pairs(), result.together)
        worst = exposures.worst(coalition) if coalition else None
    except TooLongError:
        return replace(result, why="that takes long to compute; run `degan privacy`")
    if worst is not None:
        worst = worst._replace(epsilon=float(epsilon_of(result.change * worst.epsilon, delta)))
    return replace(result, pairs=pairs, distances=_distances(mixing.weights), coalition=worst)


def _why_pairs_unknown(settings: Experiment, graph: Graph) -> str:
    """Why the epsilons of pairs cannot be computed; "" if they can."""
    mode = settings.mode_as(Gossip)
    if graph.is_dynamic:
        return "the graph changes, and any worker may read any other"
    if mode.slack != 0:
        return "with slack, the states that a worker uses depend on timing"
    return "" if mode.codec == "raw" else f"the codec {mode.codec} changes what is sent"


def _build_mixing(settings: Experiment, graph: Graph) -> Mixing:
    mode = settings.mode_as(Gossip)
    rho = 1.0 - graph.spectral_gap() if mode.gossip == "chebyshev" else None
    own_noise = getattr(mode.noise, "own_noise", False)
    return Mixing(kind_of(mode.noise), graph.matrix(), mode.averaging_rounds, rho, own_noise)


def _distances(weights: np.ndarray) -> np.ndarray:
    """The number of edges between each two workers, int (workers, workers)."""
    adjacency, reached = (weights > 0).astype(np.float32), np.identity(len(weights), dtype=np.float32)
    distances = np.zeros(weights.shape, dtype=np.int64)
    while not reached.all():
        distances += reached == 0
        reached = np.minimum(reached @ adjacency, 1)
    return distances


def _absences(settings: Experiment, deadline: TimeLimit) -> list[frozenset[int]]:
    """The workers that sit out each step; empty if no worker ever does."""
    dropout = settings.mode_as(Gossip).dropout
    if not dropout.rate:
        return []
    churn = Churn(settings.workers, dropout.rate, dropout.correlation, spawn_seed(settings.seed, "dropout"))
    absences = []
    for step in range(1, settings.run.steps + 1):
        deadline.check()
        absences.append(churn.absent(step))
    return absences


def together(
    mixing: Mixing,
    steps: int,
    every: int = 1,
    absences: Sequence[Collection[int]] = (),
    deadline: TimeLimit = NO_TIME_LIMIT,
    repeated: int = 0,
) -> float:
    """mu of the worst worker against all others together, for a change of norm `std`.

    The others know the worker's whole state before each step, up to the noise that it has kept to itself. So the graph
    matters only through the weights of zip. Raises TooLongError: the deadline has passed.
    """
    uses_data = np.arange(steps) % every == 0
    if mixing.noise != "zip":
        return _vector_mu(mixing.noise, np.append(uses_data, np.ones(repeated)))
    if not mixing.own_noise:
        return math.inf
    weights, self_weights = mixing.weights, np.diag(mixing.weights)
    precisions = np.array([_precision(mixing, worker) for worker in range(len(weights))])
    change, mu_squared, worst_step = np.zeros((3, len(weights)))
    for step in range(steps):
        deadline.check()
        change = change + uses_data[step]
        mu_squared += precisions * change**2
        worst_step = np.maximum(worst_step, precisions * change**2)
        kept = np.diag(disconnect(weights, absences[step])) if absences else self_weights
        change = change * kept / self_weights * weights.sum(axis=0)
    # A repeated step may be any earlier one, or one beyond a lowered `run.steps`.
    for _ in range(repeated):
        change = change + 1
        worst_step = np.maximum(worst_step, precisions * change**2)
        mu_squared += worst_step
        change = change * weights.sum(axis=0)
    return float(np.sqrt(mu_squared.max()))


def _vector_mu(noise: str, uses_data: np.ndarray) -> float:
    """mu of all releases of one vector; `uses_data` marks those that use the protected data."""
    if noise == "anticorrelated":
        # The sum of all that a worker has added has the noise of the newest release alone.
        return float(np.sqrt((np.cumsum(uses_data) ** 2.0).sum()))
    return float(np.sqrt(uses_data.sum()))


def _precision(mixing: Mixing, worker: int) -> float:
    """The precision (1 / variance) of the best estimate of a worker's state from its zip messages to all neighbours."""
    noises = mixing.noises(worker)
    sent = np.delete(noises, worker, axis=0)
    sent = sent[sent.any(axis=1)]
    return float(np.linalg.solve(sent @ sent.T, np.ones(len(sent))).sum())


class AttackerExposure:
    """mu of each worker against one attacker or a coalition, for changes of norm `std`.

    Args:
        absences: the workers that sit out each step; empty for none.
        deadline: the time limit for all results. After it every method raises TooLongError.
    """

    def __init__(
        self, mixing: Mixing, steps: int, every: int, absences: Sequence[Collection[int]], deadline: TimeLimit
    ):
        self._mixing, self._steps, self._every, self._absences = mixing, steps, every, absences
        self._deadline = deadline
        weights = mixing.weights
        # On a circulant graph each worker's view is a rotation of worker 0's.
        self._is_circulant = not absences and np.allclose(weights, np.roll(weights, (1, 1), (0, 1)))

    def by(self, attackers: Collection[int]) -> np.ndarray:
        """mu of each worker against the attackers, float64 (workers,); 0 for themselves."""
        views: dict[Collection[int], StepView] = {}

        def view(step: int) -> StepView:
            absent = self._absences[step] if self._absences else frozenset()
            if absent not in views:
                views[absent] = self._mixing.view(attackers, absent)
            return views[absent]

        workers = len(self._mixing.weights)
        mus = exposure(view, workers, self._steps, self._every, is_fixed=not self._absences, deadline=self._deadline)
        mus[list(attackers)] = 0.0
        return mus

    def pairs(self) -> np.ndarray:
        """float64 (workers, workers): mu of worker i (row) against worker j (column)."""
        workers = range(len(self._mixing.weights))
        if self._is_circulant:
            first = self.by([0])
            return np.array([np.roll(first, worker) for worker in workers]).T
        return np.array([self.by([worker]) for worker in workers]).T

    def worst(self, size: int) -> WorstCase | None:
        """The coalition of `size` neighbours of one worker that learns most about any worker, with its mu.

        None if no worker has that many neighbours.
        """
        edges = (self._mixing.weights > 0) & ~np.identity(len(self._mixing.weights), dtype=bool)
        neighbour_lists = [np.flatnonzero(row).tolist() for row in (edges[:1] if self._is_circulant else edges)]
        groups = {group for neighbours in neighbour_lists for group in combinations(neighbours, size)}
        cases = []
        for group in sorted(groups):
            signals = self.by(group)
            cases.append(WorstCase(int(signals.argmax()), group, float(signals.max())))
        return max(cases, key=lambda worst: worst.epsilon, default=None)
