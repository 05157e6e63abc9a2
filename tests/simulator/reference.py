"""What a run without faults computes, from the published algorithms. It imports nothing of the product.

Each worker's weights are the shared weights plus those of its own steps that are in no applied mean yet. Round t sends
part (t - 1) mod parts, and its mean is applied in round t + slack, by SGD with Nesterov's momentum.
"""

import numpy as np


class Reference:
    """The weights of all workers, float64 (workers, size), round by round."""

    def __init__(self, initial, workers, options):
        self._parts, self._slack = options.get("parts", 1), options.get("slack", 0)
        self._lr, self._momentum = options.get("outer_lr", 1.0), options.get("outer_momentum", 0.0)
        self._is_ring, self._is_delayed = "graph" in options, options.get("own") == "delayed"
        self._shared, self._velocity = initial.astype(float), np.zeros(initial.size)
        self._unsent, self._unapplied = np.zeros((2, workers, initial.size))
        self._works, self._in_flight = [], []

    def run_round(self, updates, works):
        """Each worker has added an update to its weights, and counts by its work. Returns the weights afterwards."""
        self._unapplied += updates
        if self._is_ring:
            self._unapplied = sum(np.roll(self._unapplied, shift, axis=0) for shift in (-1, 0, 1)) / 3
            return self._shared + self._unapplied

        part = np.split(np.arange(self._shared.size), self._parts)[len(self._works) % self._parts]
        self._works.append(works)
        self._unsent += updates
        self._in_flight.append((part, self._unsent[:, part], self._recent_works()))
        self._unsent[:, part] = 0
        if len(self._in_flight) > self._slack:
            self._apply(*self._in_flight.pop(0))
        return self._shared + (np.zeros_like(updates) if self._is_delayed else self._unapplied)

    def add(self, updates):
        """Steps outside the rounds: different initial weights, or training after the last round."""
        self._unsent += updates
        self._unapplied += updates

    def resume(self):
        """From checkpoints without the rounds in flight: their steps are sent again, and count by later work."""
        self._unsent, self._in_flight = self._unapplied.copy(), []
        self._works = [np.zeros_like(works) for works in self._works]

    def finish(self):
        """The rounds in flight take their outer step, and the remaining steps enter by a plain mean."""
        if self._is_ring:
            return self._shared + self._unapplied
        for sent in self._in_flight:
            self._apply(*sent)
        return [self._shared + np.average(self._unsent, 0, self._recent_works())] * len(self._unsent)

    def _recent_works(self):
        return np.sum(self._works[-self._parts :], axis=0)

    def _apply(self, part, terms, works):
        mean = np.average(terms, 0, works)
        self._velocity[part] = self._momentum * self._velocity[part] + mean
        self._shared[part] += self._lr * (mean + self._momentum * self._velocity[part])
        self._unapplied[:, part] -= terms
