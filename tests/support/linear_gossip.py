"""Gossip as dense matrices: each message as a sum of all updates and draws of noise, built as the mode sends it.

Nothing here is shared with `degan.privacy`, whose figures are compared with these.
"""

import math

import numpy as np


class Messages:
    """All messages of a run; one row a message, one column an update or a draw.

    Args:
        absences: the workers that average with no other, by step; their messages travel. Empty for none.

    Attributes:
        rows: by (step, round, sender, receiver), float64 (columns,); the receiver is -1 for messages to all.
        updates: the columns of the updates, int (steps, workers).
        draws: the columns of the draws of each worker, by worker.
    """

    def __init__(self, noise, weights, steps, rounds=1, rho=None, own_noise=False, absences=()):
        workers = len(weights)
        self.weights, self.steps, self.rows = weights, steps, {}
        self.updates = np.arange(steps * workers).reshape(steps, workers)
        draws_a_step = workers if noise == "zip" else 1
        columns = steps * workers * (1 + draws_a_step)
        draws = np.arange(steps * workers, columns).reshape(steps, workers, draws_a_step)
        self.draws = [draws[:, worker].ravel() for worker in range(workers)]
        one = np.identity(columns)
        states = np.zeros((workers, columns))
        for step in range(steps):
            states = states + one[self.updates[step]]
            taken = self._taken(absences[step] if absences else ())
            if noise == "zip":
                states = self._zip(step, states, one[draws[step]], own_noise, taken)
                continue
            states = states + one[draws[step, :, 0]]
            if noise == "anticorrelated" and step:
                states = states - one[draws[step - 1, :, 0]]
            before, weight = states, 1.0
            for round in range(rounds):
                for worker in range(workers):
                    self.rows[step, round, worker, -1] = states[worker]
                mixed = taken @ states
                if rho is not None and round:
                    weight = 2 / (2 - rho**2) if round == 1 else 1 / (1 - rho**2 * weight / 4)
                    mixed = before + weight * (mixed - before)
                before, states = states, mixed

    def _taken(self, absent):
        """The weights of a step: a state that is not taken leaves its weight to the receiver's own."""
        found = self.weights.copy()
        for receiver in range(len(found)):
            for sender in range(len(found)):
                if receiver != sender and {receiver, sender} & set(absent):
                    found[receiver, receiver] += found[receiver, sender]
                    found[receiver, sender] = 0.0
        return found

    def _zip(self, step, states, draws, own_noise, taken):
        workers, sent = len(states), {}
        for sender in range(workers):
            receivers = [r for r in range(workers) if self.weights[r, sender] and (own_noise or r != sender)]
            mean = draws[sender, receivers].mean(axis=0)
            largest = max(self.weights[receivers, sender])
            for receiver in receivers:
                scale = math.sqrt(len(receivers) / (len(receivers) - 1)) * largest / self.weights[receiver, sender]
                sent[sender, receiver] = states[sender] + scale * (draws[sender, receiver] - mean)
                if receiver != sender:
                    self.rows[step, 0, sender, receiver] = sent[sender, receiver]
            sent.setdefault((sender, sender), states[sender])
        return np.stack(
            [sum(taken[r, s] * sent[s, r] for s in range(workers) if self.weights[r, s]) for r in range(workers)]
        )

    def seen(self, attackers):
        """The places of the messages that the attackers receive, and their rows."""
        places = [
            place
            for place in self.rows
            if place[2] not in attackers
            and (place[3] in attackers or (place[3] == -1 and self.weights[list(attackers), place[2]].any()))
        ]
        return places, np.stack([self.rows[place] for place in places])

    def known(self, attackers):
        """What the attackers see but their own part: `A` by worker, each (values, steps), and `B`."""
        _, rows = self.seen(attackers)
        others = np.concatenate([draws for worker, draws in enumerate(self.draws) if worker not in attackers])
        return [rows[:, self.updates[:, worker]] for worker in range(len(self.weights))], rows[:, others]

    def signal(self, attackers, worker, change):
        """mu of a change (steps,) of the worker's updates, in units of the noise; infinite without noise."""
        updates, noise = self.known(attackers)
        shown = updates[worker] @ change
        guess, *_ = np.linalg.lstsq(noise, shown, rcond=1e-9)
        return np.inf if np.abs(noise @ guess - shown).max() > 1e-6 else float(np.linalg.norm(guess))
