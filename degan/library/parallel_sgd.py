"""Parallel SGD: each worker trains alone, and the mean of all models is the result; they communicate once.

Invariant: the result is the mean of the models that have arrived, with weights that sum to 1.

Source: Zinkevich et al., "Parallelized Stochastic Gradient Descent", NIPS 2010, algorithm 3. Departure: a worker is
weighted by its number of samples, which is equal in the paper.
"""

from degan.algorithms import OnEnd, Received, Vectors


class ParallelSGD(OnEnd):
    def step(self) -> None:
        self.train()

    def give(self) -> Vectors:
        return {name: self.network(name) for name in self.networks}

    def finish(self, given: Received) -> None:
        for name in self.networks:
            self.load(name, given.mean(name))
