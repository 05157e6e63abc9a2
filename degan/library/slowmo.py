"""SlowMo: local steps, then one slow step with momentum, on the mean update of all workers.

With alpha 1 and beta 0 the next model is the plain mean.

Invariant: model and momentum change together, once for each merged round, from the answers that arrived in time. A void
round changes neither, and a new leader continues with both from the same round.

Source: Wang et al., "SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum", ICLR 2020,
algorithm 1, with local SGD as its base. Departure: gamma is the schedule's factor and not the learning rate, because a
GAN's two networks may have different rates. The models are the same.
"""

import numpy as np

from degan.algorithms import Fraction, OnRounds, Rate, Received, Vectors


class SlowMo(OnRounds):
    alpha: Rate = 1.0
    beta: Fraction = 0.5
    fraction = 1.0
    weighting = "uniform"
    search_space = {"local_steps": [2, 10, 40], "beta": [0.2, 0.5, 0.8]}

    def start(self) -> Vectors:
        return {"model": self.model, "momentum": np.zeros_like(self.model[self.trained])}

    def ask(self, shared: Vectors) -> Vectors:
        return {"model": shared["model"]}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        model, trained, gamma = answers.mean("model"), self.trained, self.lr_share
        momentum = self.beta * shared["momentum"] + (shared["model"] - model)[trained] / gamma
        model[trained] = shared["model"][trained] - self.alpha * gamma * momentum
        return {"model": model, "momentum": momentum}
