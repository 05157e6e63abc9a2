"""CHOCO-SGD: as D-PSGD, but a worker sends only the largest differences from what its neighbours know of its model.

`share` has the paper's settings: `fraction` of the values are sent, and `step_size` is the paper's gamma.

Invariant: an exchange leaves the mean of the live workers' models unchanged, because all neighbours of a worker hold
the same copy of it. A neighbour that has missed a difference leaves that worker out until it has the whole model again.

Source: Koloskova, Stich, Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication", ICML 2019, algorithm 2. Departure: the first message, and one to a neighbour that has missed a round,
has the whole model.
"""

from degan.algorithms import OnGraph


class CHOCO(OnGraph):
    share = {"kind": "choco", "fraction": 0.1, "step_size": 0.2}
    search_space = {"share.step_size": [0.2, 0.4, 0.8], "share.fraction": [0.03, 0.1, 0.3], "local_steps": [1, 5, 20]}

    def step(self) -> None:
        self.train()
        self.model = self.exchange(model=self.model).mean("model")
