"""FedNova: updates are averaged per unit of local work, so a worker with more steps does not count more.

The shared model moves by this mean, times the mean work. If all take the same number of steps, this is FedAvg.
`stragglers` makes some workers take fewer.

Invariant: both means are over the same answers, those that arrived in time, and a void round changes nothing.

Source: Wang et al., "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization", NeurIPS
2020, section 4: the work of SGD is its number of steps. Departure: the paper does not cover Adam, for which the work
is the square root of that number. Adam's steps keep their length where the gradient is only noise, so they add up as in
a random walk. Counted in full, they scale the update of a slow worker too far, and the model oscillates.
"""

import math

import numpy as np

from degan.algorithms import OnRounds, Received, Vectors


class FedNova(OnRounds):
    search_space = {"local_steps": [2, 10, 40]}

    def answer(self, asked: Vectors) -> Vectors:
        self.model = asked["model"]
        steps = self.train()
        work = np.array([steps if self.uses_sgd else math.sqrt(steps)], np.float32)
        change = self.model - asked["model"]
        change[self.trained] /= work
        return {"change": change, "work": work}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        change = answers.mean("change")
        change[self.trained] *= answers.mean("work")
        return {"model": shared["model"] + change}
