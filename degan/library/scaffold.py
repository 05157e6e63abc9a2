"""SCAFFOLD: a worker corrects its gradients by the difference between its own mean gradient and all workers' mean.

`control` is the mean gradient of a worker's newest merged answer, the paper's c_i.

Invariant: the shared `control` is the mean of the workers' controls, also in a round without some of them. A dead
worker's last control stays in the mean, so its data still has some influence; an empty seat does not count.
A new leader knows no controls: the shared one stands in for each live worker's, until that worker answers.

Source: Karimireddy et al., "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", ICML 2020, algorithm 1.
With plain SGD the mean gradient is option II: c_i - c + (x - y_i) / (K eta_l). Departures: the steps are those of the
settings' optimiser, which may be Adam. An answer has the control and not its change, and the leader keeps one control
for each worker: a running sum of changes would keep every rounding error, and every control that a restart has lost.
"""

import numpy as np

from degan.algorithms import OnRounds, Rate, Received, Vectors


class SCAFFOLD(OnRounds):
    eta_g: Rate = 1.0
    weighting = "uniform"
    search_space = {"local_steps": [2, 10, 40], "eta_g": [0.5, 1.0, 2.0]}

    def start(self) -> Vectors:
        self.control = self.previous = np.zeros_like(self.model[self.trained])
        self.led_at, self._live = 0, list(range(self.workers))
        self.forget()
        return {"model": self.model, "control": self.control}

    def answer(self, asked: Vectors) -> Vectors:
        self.model = asked["model"]
        correction = self.to_device(asked["control"] - self.control)
        gradients = self.to_device(np.zeros_like(self.control))

        def corrected(gradient: np.ndarray, weights: np.ndarray, part: slice) -> np.ndarray:
            gradients[part] += gradient
            with_control: np.ndarray = gradient + correction[part]
            return with_control

        steps = self.train(corrected, on_device=True)
        self.previous, self.control = self.control, self.to_host(gradients) / steps
        return {"model": self.model, "control": self.control}

    def on_unmerged(self) -> None:
        self.control = self.previous

    def forget(self) -> None:
        """Clear the leader's table: the workers that have answered, their controls, and the default control."""
        self.known = np.zeros(0, int)
        self.controls: np.ndarray = np.zeros(0, np.float32)
        self.stand_in: np.ndarray = np.zeros(0, np.float32)

    def choose(self, live: list[int]) -> list[int]:
        if self.led_at < self.t - 1:
            self.forget()  # Another worker has led in between.
        self.led_at, self._live = self.t, live
        return super().choose(live)

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        model, trained = answers.mean("model"), self.trained
        model[trained] = shared["model"][trained] + self.eta_g * (model - shared["model"])[trained]

        if not self.known.size:
            self.stand_in = shared["control"]
        table = dict(zip(self.known.tolist(), self.controls, strict=True))
        table |= {worker: answers[worker]["control"] for worker in answers}
        self.known, self.controls = np.array(list(table)), np.stack(list(table.values()))
        counted = [table.get(worker, self.stand_in) for worker in sorted({*table, *self._live})]
        return {"model": model, "control": answers.total(counted) / len(counted)}
