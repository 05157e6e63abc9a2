"""A learner's state as the tests look at it: one vector, one network, one set of named tensors."""

import numpy as np
import torch

from degan.data.base import Batch
from degan.training.learner.flat import Flat
from degan.training.learner.protocol import Counters, Learner
from degan.training.optim import names


def unlabelled(samples: torch.Tensor) -> Batch:
    """A batch whose labels are not read."""
    return Batch(samples, torch.zeros(len(samples), dtype=torch.int64))


def tensors_of(learner: Learner) -> dict[str, torch.Tensor]:
    """Copies, which stay as they are when the training continues."""
    return learner.model_tensors()


def vectors_of(learner: Learner) -> dict[str, np.ndarray]:
    return learner.state()[0]


def counters_of(learner: Learner, network: str | None = None) -> Counters:
    return learner.state(None if network is None else names.network_vectors(learner.sizes, network))[1]


def fill(flat: Flat, value: float, count: int | None = None) -> None:
    """Put a value into a network's running statistics; into the first few where there is a count."""
    statistics = flat.statistics()
    statistics[:count] = value
    flat.load_statistics(statistics)


def model_of(learner: Learner, has_moments: bool = False) -> np.ndarray:
    """The vector that federated rounds send."""
    return names.concatenate(learner.state(names.model_vectors(learner.sizes, has_moments))[0])


def load_model(learner: Learner, values: np.ndarray, has_moments: bool = False, counters: Counters | None = None):
    learner.load(names.split(values, learner.sizes, names.model_vectors(learner.sizes, has_moments)), counters or {})


def network_of(learner: Learner, network: str, has_moments: bool = True) -> np.ndarray:
    """The vector that a swap of discriminators sends."""
    return names.concatenate(learner.state(names.network_vectors(learner.sizes, network, has_moments))[0])


def load_network(learner: Learner, network: str, values: np.ndarray, counters: Counters, has_moments: bool = True):
    learner.load(
        names.split(values, learner.sizes, names.network_vectors(learner.sizes, network, has_moments)), counters
    )


def average_of(learner: Learner) -> np.ndarray:
    """The moving average."""
    return names.concatenate(learner.state(names.ema_vectors(learner.sizes))[0])
