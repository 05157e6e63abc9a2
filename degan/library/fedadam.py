"""FedAdam: the leader takes a step of Adam, with the mean change of the cohort as its gradient.

As in the paper, there is no bias correction, `v` starts at tau^2, and tau is added to its root.

Invariant: the model, `m` and `v` change together, once for each merged round, from the answers that arrived in time. A
void round changes none of them, and a new leader continues with all three from the same round.

Source: Reddi et al., "Adaptive Federated Optimization", ICLR 2021, algorithm 2.
"""

import numpy as np

from degan.algorithms import Fraction, OnRounds, Rate, Received, Vectors


class FedAdam(OnRounds):
    eta: Rate = 0.01
    beta1: Fraction = 0.9
    beta2: Fraction = 0.99
    tau: Rate = 1e-3
    search_space = {"local_steps": [2, 10, 40], "eta": [0.003, 0.01, 0.03]}

    def start(self) -> Vectors:
        m = np.zeros_like(self.model[self.trained])
        return {"model": self.model, "m": m, "v": np.full_like(m, self.tau**2)}

    def ask(self, shared: Vectors) -> Vectors:
        return {"model": shared["model"]}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        model, trained = answers.mean("model"), self.trained
        change = (model - shared["model"])[trained]
        m = self.beta1 * shared["m"] + (1 - self.beta1) * change
        v = self.beta2 * shared["v"] + (1 - self.beta2) * change**2
        model[trained] = shared["model"][trained] + self.eta * m / (np.sqrt(v) + self.tau)
        return {"model": model, "m": m, "v": v}
