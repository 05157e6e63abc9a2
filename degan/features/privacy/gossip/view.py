"""One step of gossip as some workers see it: linear in the states, the updates and the noise.

    seen  = sees (x + g) + blur
    x'    = keeps (x + g) + drift

x are the states of all workers before the step, g their clipped updates, and x' the states after it. All refer to one
coordinate, because all coordinates behave alike. `blur` and `drift` are Gaussian noise, and may be correlated.

With `gaussian` and `muffliato` the noise z is added before anything is sent. In K rounds with weights W a neighbour
posts rows of 1, W, ..., W^(K-1), times x + g + z, and with `chebyshev` combinations of these rows. No round adds
noise of its own. So attackers can solve the equations: they learn as many values of x + g + z as there are independent
rows.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from peers.vectors import noise

# A smaller singular value is rounding error.
MIN_SINGULAR_VALUE = 1e-9


class StepView(NamedTuple):
    """One step as some workers see it; float64, noise of standard deviation 1.

    Attributes:
        sees: (values seen, workers).
        keeps: (workers, workers).
        blur: (values seen, values seen), the covariance of the noise in what is seen.
        drift: (workers, workers), the covariance of the noise in the next states.
        shared: (workers, values seen), the covariance of the two.
    """

    sees: np.ndarray
    keeps: np.ndarray
    blur: np.ndarray
    drift: np.ndarray
    shared: np.ndarray


class Mixing(NamedTuple):
    """How the workers share their states in a step.

    Attributes:
        noise: gaussian, muffliato, anticorrelated or zip.
        weights: float64 (workers, workers), as `peers.graphs.graph.Graph.matrix`.
        rounds: the number of averaging rounds per step.
        rho: for `chebyshev`, the second largest modulus of an eigenvalue of `weights`; None for plain rounds.
        own_noise: the setting `own_noise` of zip.
    """

    noise: str
    weights: np.ndarray
    rounds: int = 1
    rho: float | None = None
    own_noise: bool = False

    def view(self, attackers: Collection[int], absent: Collection[int] = ()) -> StepView:
        """One step as the colluding attackers see it; they know their own states, updates and noise.

        Args:
            absent: workers whose states enter no other's average in this step, although they are sent.
        """
        weights = disconnect(self.weights, absent)
        if self.noise == "zip":
            return self._zip(attackers, weights)
        identity = np.identity(len(weights))
        watched = sorted({*attackers, *np.flatnonzero(self.weights[list(attackers)].any(axis=0)).tolist()})
        if self.noise == "anticorrelated":
            # x is the state without the noise that the next step takes back.
            sees, keeps, passed = identity[watched], weights, weights - identity
        else:
            sees = _visible_basis(weights, watched, self.rounds)
            keeps = passed = _averaging_matrix(weights, self.rounds, self.rho)
        return StepView(sees, keeps, sees @ sees.T, passed @ passed.T, passed @ sees.T)

    def _zip(self, attackers: Collection[int], weights: np.ndarray) -> StepView:
        """Zip: each receiver gets different noise, and the sender's state is not noised."""
        workers = len(weights)
        edges = [
            (sender, attacker)
            for attacker in sorted(attackers)
            for sender in np.flatnonzero(self.weights[attacker]).tolist()
            if sender not in attackers
        ]
        sees = np.zeros((len(edges), workers))
        sees[np.arange(len(edges)), [sender for sender, _ in edges]] = 1.0
        blur, drift = np.zeros((len(edges), len(edges))), np.zeros((workers, workers))
        shared = np.zeros((workers, len(edges)))
        for sender in set(range(workers)) - set(attackers):
            # The noise for each receiver, with the weight that it has there, and as the attackers get it.
            noises = self.noises(sender)
            rows = [place for place, (other, _) in enumerate(edges) if other == sender]
            seen = noises[[edges[place][1] for place in rows]]
            passed = weights[:, sender, None] * noises
            blur[np.ix_(rows, rows)] = seen @ seen.T
            drift += passed @ passed.T
            shared[:, rows] = passed @ seen.T
        return StepView(sees, weights, blur, drift, shared)

    def noises(self, sender: int) -> np.ndarray:
        """(workers, draws): the weight of each of a sender's draws in the noise for each receiver."""
        receivers = {
            int(receiver): self.weights[receiver, sender] for receiver in np.flatnonzero(self.weights[:, sender])
        }
        if not self.own_noise:
            receivers.pop(sender, None)
        draws = iter(np.identity(len(receivers)))
        noise_weights = np.zeros((len(self.weights), len(receivers)))
        for receiver, added in noise.zero_sum_noise(len(receivers), 1.0, receivers, lambda size: next(draws)).items():
            noise_weights[receiver] = added
        return noise_weights


def disconnect(weights: np.ndarray, absent: Collection[int]) -> np.ndarray:
    """The mixing weights with the absent workers disconnected."""
    if not absent:
        return weights
    reduced, away = weights.copy(), list(absent)
    reduced[away] = reduced[:, away] = 0.0
    diagonal = np.arange(len(reduced))
    reduced[diagonal, diagonal] += 1.0 - reduced.sum(axis=1)
    return reduced


def _averaging_matrix(weights: np.ndarray, rounds: int, rho: float | None) -> np.ndarray:
    """The rounds of a step as one matrix, (workers, workers)."""
    if rho is None:
        return np.linalg.matrix_power(weights, rounds)
    # T_k(W / rho) / T_k(1 / rho) for Chebyshev's polynomials T_k, both times rho^k, so that rho may be 0.
    before, now, before_norm, now_norm = np.identity(len(weights)), weights, 1.0, 1.0
    for _ in range(rounds - 1):
        before, now = now, 2 * weights @ now - rho**2 * before
        before_norm, now_norm = now_norm, 2 * now_norm - rho**2 * before_norm
    return np.asarray(now / now_norm)


def _visible_basis(weights: np.ndarray, watched: Sequence[int], rounds: int) -> np.ndarray:
    """Orthonormal rows (values seen, workers) that span what the posts of the watched workers reveal."""
    basis = newest = np.identity(len(weights))[:, watched]
    for _ in range(rounds - 1):
        newest = weights.T @ newest
        for _ in range(2):
            newest = newest - basis @ (basis.T @ newest)
        directions, singular_values, _ = np.linalg.svd(newest, full_matrices=False)
        newest = directions[:, singular_values > MIN_SINGULAR_VALUE]
        basis = np.hstack([basis, newest])
    return basis.T
