"""Stochastic gradient push: D-PSGD for directed graphs, on which a plain mean would favour workers with many readers.

A worker has a numerator x and a mass w, and its model is z = x / w. It takes the gradient at z and applies it to x.
Then it splits x and w evenly between itself and its readers, and adds up what it receives. Here z is sent with its
share of w, which is the same sum.

Invariant: a new model is a mean, with weights that sum to 1, of the worker's own and the received ones. Without
faults the masses sum to the number of workers, and an exchange leaves the sum of the numerators unchanged.

Source: Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019, algorithm 1. Departure: a
worker's own share stands in for each missing one. Otherwise a dead worker would drain all the mass.
"""

import numpy as np

from degan.algorithms import OnGraph

# Noise on the exchange must not make a share negative.
MIN_SHARE = 1e-9


class PushSum(OnGraph):
    graph = {"kind": "one_peer_exponential"}
    search_space = {"local_steps": [1, 5, 20]}

    def start(self) -> None:
        self.mass = 1.0

    def step(self) -> None:
        before, trained = self.model, self.trained
        self.train()
        model = self.model
        model[trained] = before[trained] + (model - before)[trained] / self.mass

        senders = self.in_degree
        received = dict(self.exchange(model=model, share=np.array([self.mass / (1 + self.out_degree)], np.float32)))
        shares = {worker: max(float(vectors["share"][0]), MIN_SHARE) for worker, vectors in received.items()}
        shares[self.worker] *= 1 + senders - (len(received) - 1)
        self.mass = sum(shares.values())
        self.model = np.sum([share / self.mass * received[worker]["model"] for worker, share in shares.items()], axis=0)
