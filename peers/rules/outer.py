"""The outer step of DiLoCo: SGD with Nesterov's momentum on the workers' mean update.

Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023, algorithm 1.
"""

from dataclasses import dataclass

import numpy as np


@dataclass(frozen=True)
class OuterStep:
    """DiLoCo's outer optimiser: SGD with Nesterov momentum. The defaults move the shared weights to the mean.

    Attributes:
        lr: the outer learning rate.
        momentum: the factor by which the velocity decays in each step.
    """

    lr: float = 1.0
    momentum: float = 0.0

    def update(self, gradient: np.ndarray, velocity: np.ndarray | None) -> np.ndarray:
        """Return what to subtract from the shared weights.

        Args:
            gradient: the shared weights minus the mean of the workers' weights.
            velocity: the momentum buffer, of the same shape and initially zeros. It is updated in place. None for a
                step without momentum.
        """
        if velocity is not None:
            velocity[:] = self.momentum * velocity + gradient
            gradient = gradient + self.momentum * velocity
        update: np.ndarray = self.lr * gradient
        return update
