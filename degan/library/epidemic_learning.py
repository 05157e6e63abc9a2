"""Epidemic Learning: each worker sends its model to a few random peers, and averages the models that it receives.

The peers are resampled in each step. `graph.degree` is their number, the paper's s.

Invariant: a new model is a mean, with weights that sum to 1, of the worker's own and the received ones.

Source: de Vos et al., "Epidemic Learning: Boosting Decentralized Learning with Randomized Communication", NeurIPS 2023,
algorithm 1 with EL-Local. Departure: the weight of a missing model goes to the worker's own.
"""

from degan.algorithms import OnGraph


class EpidemicLearning(OnGraph):
    graph = {"kind": "epidemic", "degree": 2}
    search_space = {"local_steps": [1, 5, 20]}

    def step(self) -> None:
        self.train()
        self.model = self.exchange(model=self.model).mean("model")
