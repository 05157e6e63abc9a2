"""An auxiliary GAN that trains on the same batches as a worker's networks; its generator is sent with them.

Its state, including its random generators, is saved in the worker's checkpoints.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.settings.schema.experiment import Experiment
from degan.training.gan.gan_pair import GanPair
from degan.training.optim.names import AVERAGE
from degan.training.optim.schedule import share

RANDOM_PREFIX = "random."


class AuxiliaryGan:
    """Trains the auxiliary GAN."""

    def __init__(self, settings: Experiment, pair: GanPair, log: Callable[[str], None]):
        self._optimiser, self._steps, self.pair = settings.optimiser, settings.run.steps, pair
        self._training = Training(settings, pair, log, steps=1)

    def train(self, step: int, batches: Sequence[Batch]) -> dict[str, float]:
        """Learn from the batches of a step; returns the losses of the last one."""
        # The worker's loop schedules only the learning rates of the worker's main networks.
        self.pair.scale_rates(share(self._optimiser, step, self._steps))
        losses: dict[str, float] = {}
        remaining = iter(batches)
        for _ in range(len(batches) // self._optimiser.accumulate):
            self._training.begin(lambda: next(remaining))
            self._training.train()
            self._training.end()
            losses = self._training.losses
        return losses

    def generator(self) -> np.ndarray:
        """The EMA of the generator, as a vector."""
        return self._training.network(AVERAGE)

    def state(self) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        """Arrays and values for a checkpoint."""
        vectors, counters = self.pair.state()
        random = {RANDOM_PREFIX + name: tensor.numpy() for name, tensor in self.pair.random_state().items()}
        return vectors | random, {"counters": counters}

    def load(self, arrays: dict[str, np.ndarray], values: dict[str, Any]) -> None:
        """Restore the result of `state`, ignoring unrelated arrays."""
        vectors = {name: array for name, array in arrays.items() if name in self.pair.sizes}
        self.pair.load(vectors, values["counters"])
        random = {
            name.removeprefix(RANDOM_PREFIX): array for name, array in arrays.items() if name.startswith(RANDOM_PREFIX)
        }
        self.pair.load_random_state({name: torch.from_numpy(array) for name, array in random.items()})
