"""FedProx: as FedAvg, with a proximal term that limits a worker's drift from the shared model.

A worker minimises its loss + mu / 2 * (distance to the shared model)^2. With mu 0 this is FedAvg.

Invariant: as in FedAvg; a worker keeps nothing between rounds, so the term depends only on this round's model.

Source: Li et al., "Federated Optimization in Heterogeneous Networks", MLSys 2020, algorithm 2. Departure: a worker's
sample count weights the mean, as in FedAvg, and not its sampling probability.
"""

import numpy as np

from degan.algorithms import OnRounds, Vectors, Weight


class FedProx(OnRounds):
    mu: Weight = 0.1
    search_space = {"local_steps": [2, 10, 40], "mu": [0.01, 0.1, 1.0]}

    def answer(self, asked: Vectors) -> Vectors:
        self.model = asked["model"]
        shared = self.to_device(asked["model"])

        def pulled(gradient: np.ndarray, weights: np.ndarray, part: slice) -> np.ndarray:
            with_pull: np.ndarray = gradient + self.mu * (weights - shared[part])
            return with_pull

        self.train(pulled, on_device=True)
        return {"model": self.model}
