"""Processes a vector before a worker on a graph sends it: clipping, a byzantine worker's attack, and noise.

For the vector `model`, the change since the last exchange is clipped, as all neighbours know that exchange's mean; any
other vector is clipped as a whole. So whatever an algorithm computes from its data, one exchange reveals no more than
the clipping bound allows. A release is one such processed vector.
"""

import math
from collections.abc import Callable, Iterable, Mapping

import numpy as np

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Anticorrelated, Gossip, NoNoise, Zip
from degan.training.learner.protocol import Counters, Learner, Vectors
from degan.training.optim import names
from degan.training.optim.names import AVERAGE
from degan.utils.seeds import spawn_seed
from peers.neighbours.sharing import MODEL
from peers.vectors import noise
from peers.vectors.reduce import norm

# Checkpoint keys: the model that all neighbours know and, with `zip`, the model that one neighbour has seen.
KNOWN, SEEN = "known", "seen"


def clip_norm(mode: Gossip) -> float:
    """The bound on an update's norm; 0 if updates are not clipped."""
    return 0.0 if isinstance(mode.noise, NoNoise) else mode.noise.clip


def state_to_send(
    settings: Experiment, learner: Learner, wanted: Iterable[str], saved: Mapping[str, np.ndarray]
) -> tuple[Vectors, Counters] | None:
    """The vectors and counters that may be sent outside of an exchange: to a joiner, or as the final model.

    With noise these are the weights of the newest exchange, because the algorithm may have trained since then. The EMA
    starts again from them, and the counters from 0, because they count only the steps whose gradient was finite.

    Args:
        wanted: the names of the vectors; with noise, they must not include optimiser state.
        saved: the arrays of the mode's state, as in a checkpoint.

    Returns:
        None if there is noise and the neighbours have not seen the model.
    """
    vectors, counters = learner.state(wanted)
    if not settings.mode.traits.has_noise:
        return vectors, counters
    assert not any(map(names.is_moment, vectors)), "the optimiser's state is made of gradients without noise"
    mode = settings.mode_as(Gossip)
    if not clip_norm(mode):
        # Nothing is guaranteed, and no worker keeps track of what its neighbours know.
        return vectors, counters

    public = saved.get(SEEN if isinstance(mode.noise, Zip) else KNOWN)
    if public is None:
        return None
    trained = [name for name in learner.sizes if name == names.network_of(name) != AVERAGE]
    networks = names.split(public.copy(), learner.sizes, trained)
    if AVERAGE in learner.sizes:
        networks[AVERAGE] = networks["generator"].copy()
    return {name: networks.get(name, vector) for name, vector in vectors.items()}, dict.fromkeys(counters, 0)


class Release:
    """Clips and noises one vector each time it is sent.

    Args:
        settings: the experiment; its mode has a `noise`.
        attack: the function with which a byzantine worker corrupts its vectors; None for an honest worker.

    Attributes:
        known: float32 (size,), what all neighbours know of the vector; None if the vector is clipped as a whole.
        seen: with `zip`, the newest vector sent to a neighbour; None before the first release. With `zip`, `known` must
            not be sent: it contains the worker's own share of the noise, which cancels the other shares.
        last_noise: the noise that the next release subtracts, if any.
        clipped: how many releases exceeded the clipping bound.
    """

    def __init__(self, settings: Experiment, name: str, worker: int, attack: Callable[[np.ndarray], np.ndarray] | None):
        self._noise = settings.mode_as(Gossip).noise
        self._clip = clip_norm(settings.mode_as(Gossip))
        self._name, self._worker, self._attack = name, worker, attack
        self.known: np.ndarray | None = None
        self.seen: np.ndarray | None = None
        self.last_noise: np.ndarray | None = None
        self.clipped = 0

    @property
    def needs_known(self) -> bool:
        """Whether `known` has to be kept up to date."""
        return self._name == MODEL and bool(self._clip or self._attack)

    def __call__(self, step: int, exchange: int, values: np.ndarray) -> np.ndarray:
        """Clip and noise the vector; the result is sent to all neighbours, and this worker keeps it too.

        Args:
            step: the algorithm's step.
            exchange: the index of the exchange within the step, from 0.
        """
        values = self._clip_and_attack(values)
        if isinstance(self._noise, NoNoise | Zip):
            return values
        new_noise = np.float32(self._noise.std) * self.draw(step, exchange)(values.size)
        noisy: np.ndarray = values + new_noise
        if self.last_noise is not None:
            noisy -= self.last_noise
        if isinstance(self._noise, Anticorrelated):
            self.last_noise = new_noise
        return noisy

    def _clip_and_attack(self, values: np.ndarray) -> np.ndarray:
        if not self._clip and not self._attack:
            return values
        change = values.copy() if self.known is None else values - self.known
        if self._clip and not (length := norm(change)) <= self._clip:
            self.clipped += 1
            # A non-finite change cannot be clipped, so it is dropped.
            change = change * np.float32(self._clip / length) if math.isfinite(length) else np.zeros_like(change)
        if self._attack is not None:
            change = self._attack(change)
        return change if self.known is None else self.known + change

    def draw(self, step: int, exchange: int) -> noise.Normal:
        """The noise of one release; with a seed it is independent of earlier releases, so a resume is exact."""
        seed = None if isinstance(self._noise, NoNoise) else self._noise.seed
        if seed is None:
            return noise.normal()
        extra_keys = () if (self._name, exchange) == (MODEL, 0) else (self._name, exchange)
        return noise.normal((spawn_seed(seed, "noise", self._worker, *extra_keys), step))

    def cancelling(
        self, step: int, exchange: int, weights: Mapping[int, float], values: np.ndarray
    ) -> dict[int, np.ndarray]:
        """For `zip`: the vector for each receiver, each with different noise; the noise cancels in the global mean.

        Args:
            weights: the weight that each receiver gives our vector.
        """
        assert isinstance(self._noise, Zip), "other noises are the same for all receivers"
        noises = noise.zero_sum_noise(values.size, self._noise.std, weights, self.draw(step, exchange))
        noised = {receiver: values + added for receiver, added in noises.items()}
        if self.needs_known:
            self.seen = next((vector for receiver, vector in noised.items() if receiver != self._worker), self.seen)
        return noised
