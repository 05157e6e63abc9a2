"""Byzantine attacks on a worker's own contributions, for tests and benchmarks of robust aggregation.

| name         | sends |
| ------------ | ----- |
| sign_flip    | the negated honest values |
| scale        | a hundred times the honest values |
| constant     | the same value in every coordinate, with ten times the norm of the honest values |
| small_enough | the mean of its recent honest values minus z standard deviations, which is within the honest spread |
| nan          | NaN in every coordinate |

An attack can only be enabled through the environment: `DEGAN_FAULTS="w7:attack:sign_flip"`.

Source: Baruch, Baruch, Goldberg, "A Little Is Enough: Circumventing Defenses For Distributed Learning", NeurIPS 2019.
There the attackers know each other's gradients; here a single attacker estimates from its own recent ones.
"""

from collections import deque

import numpy as np

NAMES = ("sign_flip", "scale", "constant", "small_enough", "nan")
SCALE = 100.0
CONSTANT_NORM_FACTOR = 10.0
Z = 1.5
HISTORY_LENGTH = 8


class Attack:
    """One worker's attack. It does not modify its input.

    Args:
        name: one of `NAMES`.
    """

    def __init__(self, name: str):
        if name not in NAMES:
            raise ValueError(f"unknown attack {name!r}; expected one of {', '.join(NAMES)}")
        self.name = name
        # The last honest values, for `small_enough`.
        self._history: deque[np.ndarray] = deque(maxlen=HISTORY_LENGTH)

    def __call__(self, values: np.ndarray) -> np.ndarray:
        """Return the vector to send instead of `values`, float32 of any shape."""
        with np.errstate(over="ignore", invalid="ignore"):
            match self.name:
                case "sign_flip":
                    return _multiply(values, -1)
                case "scale":
                    return _multiply(values, SCALE)
                case "constant":
                    return np.full_like(values, CONSTANT_NORM_FACTOR * float(np.sqrt(np.mean(np.square(values)))))
                case "nan":
                    return np.full_like(values, np.nan)
                case _:
                    return self._small_enough(values)

    def _small_enough(self, values: np.ndarray) -> np.ndarray:
        self._history.append(values.copy())
        small: np.ndarray = np.mean(self._history, axis=0) - np.float32(Z) * np.std(self._history, axis=0)
        return small


def _multiply(values: np.ndarray, factor: float) -> np.ndarray:
    product: np.ndarray = values * np.float32(factor)
    return product
