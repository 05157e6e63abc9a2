"""Stand-in networks for a rehearsal: they have the sizes of a learner, compute nothing, and return constants."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch

from degan.data.base import Batch
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Counters, Learner, Section, Step, SteppedLearner, Vectors, stepped

# The value of everything that a stand-in returns. Zeros would cause divisions by zero.
CONSTANT = np.float32(1e-3)


class StandIn(SteppedLearner):
    """A learner without networks that also supplies dummy batches; it has the methods that an algorithm can reach.

    Attributes:
        drawn: the number of batches that were asked for, or used again.
    """

    def __init__(self, settings: Experiment, learner: Learner):
        self.size, self.sizes, self.losses = learner.size, learner.sizes, learner.losses
        self.sample_shape, self.local_networks = learner.sample_shape, learner.local_networks
        self._statistics, self._original = learner.statistics().size, learner
        self.classes, self.latent = learner.classes, learner.latent
        self._batch_size = settings.data.batch_size
        self._has_ratings = settings.data.name == "movielens"
        self.samples, self._layers = learner.samples, learner.layers
        self.own_pass = None if learner.own_pass is None else lambda seconds, overtime: ({}, 1)
        self.drawn = 0

    @property
    def layers(self) -> dict[str, tuple[int, ...]]:
        return self._layers

    @property
    def rate(self) -> float:
        return stepped(self._original).rate

    def extend[Part](self, build: Callable[[Any], Part]) -> Part:
        return cast(Part, GanStandIn(self))

    def mix(self, generators: Sequence[Vectors], weights: Sequence[float]) -> None:
        pass

    def repeat(self) -> None:
        self.drawn += 1

    def next_batch(self) -> Batch:
        self.drawn += 1
        labels = torch.zeros(self._batch_size, dtype=torch.int64)
        if self._has_ratings:
            return Batch(torch.zeros(self._batch_size, len(self.sample_shape), dtype=torch.int64), labels)
        return Batch(torch.zeros(self._batch_size, *self.sample_shape), labels)

    def sections(self, updates: str) -> list[Section]:
        return stepped(self._original).sections(updates)

    def gradients(self, section: Section, batch: Batch | None) -> Step:
        return np.full(section[1] - section[0], CONSTANT), dict.fromkeys(self.losses, 0.0)

    def apply(self, section: Section, gradient: np.ndarray | torch.Tensor) -> None:
        if gradient.shape != (section[1] - section[0],):
            raise ValueError(f"expected a gradient of {section[1] - section[0]:,} values, got shape {gradient.shape}")

    def set_rate(self, network: str, rate: float) -> None:
        pass

    def parameters(self, section: Section) -> np.ndarray:
        return np.full(section[1] - section[0], CONSTANT)

    def load_parameters(self, section: Section, values: np.ndarray | torch.Tensor) -> None:
        pass

    def statistics(self) -> np.ndarray:
        return np.full(self._statistics, CONSTANT)

    def snapshot(self) -> np.ndarray:
        return self.statistics()

    def load_statistics(self, values: np.ndarray | torch.Tensor) -> None:
        pass

    def restore(self, snapshot: np.ndarray | torch.Tensor) -> None:
        pass

    def state(self, names: Iterable[str] | None = None) -> tuple[Vectors, Counters]:
        return {name: np.full(self.sizes[name], CONSTANT) for name in names or self.sizes}, {}

    def view(self, name: str) -> np.ndarray:
        return np.broadcast_to(CONSTANT, self.sizes[name])

    def load(self, vectors: Mapping[str, np.ndarray], counters: Counters) -> None:
        pass


class GanStandIn:
    """Stands in for both `degan.core.runtime.split_step.SplitStep` and `degan.core.runtime.rivals.Rivals`."""

    def __init__(self, learner: StandIn):
        self._sizes, self._sample_shape = learner.sizes, learner.sample_shape

    def make_fakes(self, batches: int, size: int, labels: np.ndarray | None = None) -> list[torch.Tensor]:
        return [torch.ones(size, *self._sample_shape)] * batches

    def discriminator_gradient(
        self, real: Batch, fake: np.ndarray, labels: np.ndarray | None = None
    ) -> tuple[np.ndarray, float]:
        return self.duel("discriminator", real, None, None)

    def feedback(self, fake: np.ndarray, labels: np.ndarray | None = None) -> tuple[np.ndarray, float]:
        return fake, 0.0

    def generator_gradient(self, fakes: list[torch.Tensor], feedbacks: list[np.ndarray]) -> np.ndarray:
        return np.full(self._sizes.get("generator", 0), CONSTANT)

    def renew(self, seed: int) -> None:
        pass

    def duel(self, network: str, real: Batch, rival: Vectors | None, loss: str | None) -> tuple[np.ndarray, float]:
        return np.full(self._sizes.get(network, 0), CONSTANT), 0.0

    def loss_of(
        self, network: str, real: Batch, latents: torch.Tensor, rival: Vectors | None, loss: str | None
    ) -> float:
        return 0.0

    def losses_of_all(
        self,
        generators: Sequence[Vectors],
        discriminators: Sequence[Vectors],
        real: Batch | None,
        latents: torch.Tensor,
        loss: str | None,
    ) -> tuple[np.ndarray, np.ndarray]:
        return np.ones((len(generators), len(discriminators))), np.ones((len(discriminators), len(generators)))
