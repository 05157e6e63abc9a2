"""D-PSGD: local steps, then the weighted mean with the neighbours.

Invariant: a new model is a mean, with weights that sum to 1, of the worker's own and the received ones. With
symmetric weights, an exchange in which neighbours get each other's models leaves the mean of all models unchanged.

Source: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NIPS 2017, algorithm 1.
"""

from degan.algorithms import OnGraph


class DPSGD(OnGraph):
    search_space = {"local_steps": [1, 5, 20]}

    def step(self) -> None:
        self.train()
        self.model = self.exchange(model=self.model).mean("model")
