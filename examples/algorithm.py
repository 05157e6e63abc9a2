"""Algorithms of your own, each in the lines of its paper; change them, or add another class.

    degan local digits-gossip --code algorithm.py --set mode.name=dpsgd

`--set mode.name=momentum`, `server` or `gradients` trains with one of the others. `help(degan.algorithms)` explains all
that these classes have.
"""

import numpy as np

from degan.algorithms import Fraction, OnAll, OnGraph, OnRounds


class DPSGD(OnGraph):
    """Each worker trains, and continues with the mean of its own model and its neighbours' models."""

    def step(self):
        self.train()
        self.model = self.exchange(model=self.model).mean("model")


class Momentum(OnGraph):
    """The same, and each worker keeps a part of the direction in which its model has moved before."""

    # A setting with its range and its default: `--set mode.beta=0.8`.
    beta: Fraction = 0.5
    # Another default of a setting that every algorithm on a graph has.
    local_steps = 2
    # The key settings, with the values that `degan arena` tries.
    search_space = {"beta": [0.2, 0.5, 0.8], "local_steps": [1, 2, 8]}

    def start(self):
        # Arrays and numbers that begin here are in every checkpoint.
        self.velocity = np.zeros_like(self.model[self.trained])

    def step(self):
        before = self.model[self.trained]
        self.train()
        self.model = self.exchange(model=self.model).mean("model")
        # Only the trained values have momentum: it could make a running variance of BatchNorm negative.
        self.velocity = self.beta * self.velocity + (1 - self.beta) * (self.model[self.trained] - before)
        self.model[self.trained] = before + self.velocity
        # A figure for the log and the report.
        self.note(speed=float(np.linalg.norm(self.velocity)))


class Server(OnRounds):
    """In each round a leader asks some workers, and merges their answers; another worker takes over if it dies."""

    local_steps = 10

    def answer(self, asked):
        self.model = asked["model"]
        self.train()
        return {"change": self.model - asked["model"]}

    def merge(self, shared, answers):
        return {"model": shared["model"] + answers.mean("change")}


class Gradients(OnAll):
    """Every worker applies the mean of all gradients; a part of them travels in each step."""

    def step(self):
        self.apply(self.combine(self.gradient()))
