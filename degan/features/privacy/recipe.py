"""A private recipe: a model from a fixed series of noisy sums over all sites. No I/O.

    site:    inputs(images) once; in each round terms(stage, state, inputs) -> `NoisySum.release`
    leader:  take(stage, state, the noised sums) -> the next state, which has the network's tensors

Only `inputs` and `terms` see data, and they treat each image on its own. All else is post-processing.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from degan.features.privacy.noisy_sum import Term

# Arrays by name; a tensor of the network has its name in the network.
State = dict[str, np.ndarray]


class SumSpec(NamedTuple):
    """One noisy sum: its fraction of the run's mu^2, and its shape."""

    name: str
    share: float
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        return math.prod(self.shape)


class NoisedSum(NamedTuple):
    """A sum over all sites, and the standard deviation of the noise in each of its values."""

    values: np.ndarray
    deviation: float


class PrivateRecipe(ABC):
    """The sums from which one network is computed.

    Attributes:
        stages: the releases of each round. All shares add up to 1.
    """

    stages: Sequence[Sequence[SumSpec]]

    @property
    def answer_size(self) -> int:
        """The number of values of the largest stage."""
        return max(sum(release.size for release in stage) for stage in self.stages)

    @property
    @abstractmethod
    def digest(self) -> str:
        """The digest of the pretrained weights. Raises WeightsError."""

    @abstractmethod
    def start(self) -> State:
        """The initial state, apart from the network's tensors."""

    @abstractmethod
    def inputs(self, images: torch.Tensor) -> np.ndarray:
        """A row for each of the images (batch, channels, side, side), which depends on that image alone."""

    @abstractmethod
    def terms(self, stage: int, state: State, inputs: np.ndarray, labels: np.ndarray) -> list[Term]:
        """What a site's images contribute to the releases of a stage."""

    @abstractmethod
    def take(self, stage: int, state: State, sums: Mapping[str, NoisedSum]) -> State:
        """Compute the updated arrays of the state from a stage's noised sums."""

    def split(self, stage: int, total: np.ndarray, deviation: float) -> dict[str, NoisedSum]:
        """Split `total` into a stage's named sums; `deviation` is the noise std of a release with the whole budget."""
        sums, start = {}, 0
        for release in self.stages[stage]:
            values = total[start : start + release.size].astype(np.float64).reshape(release.shape)
            sums[release.name] = NoisedSum(values, deviation / math.sqrt(release.share))
            start += release.size
        return sums


def trainable_tensors(network: nn.Module) -> State:
    """The tensors that a recipe computes."""
    return {name: one.detach().cpu().numpy().copy() for name, one in network.named_parameters() if one.requires_grad}


def normalise_rows(rows: np.ndarray) -> np.ndarray:
    """Normalise each row; rows of zeros are unchanged."""
    return np.asarray(rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), 1e-12))
