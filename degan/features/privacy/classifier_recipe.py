"""The private classifier: a linear layer on frozen features, by full-batch gradient descent with noise.

The first round releases the centre of the features and their count. Each later round releases the sum of all images'
gradients, each divided by max(its norm, `CLIP`). All images are in each sum, so no sampling has to be accounted for.

Sources: Abadi et al. (CCS 2016); Mehta et al., "Differentially Private Image Classification from Features" (2023).
"""

from collections.abc import Mapping

import numpy as np
import torch
from scipy.special import softmax

from degan.features.privacy.noisy_sum import Term
from degan.features.privacy.recipe import NoisedSum, PrivateRecipe, State, SumSpec, normalise_rows
from degan.models.private_classifier import BIAS_FEATURE, FEATURES, PrivateNetwork
from degan.settings.private_defaults import ROUNDS

CENTRE_SHARE, COUNT_SHARE = 0.1, 0.005
LR, MOMENTUM, CLIP = 3.0, 0.9, 0.2


class ClassifierRecipe(PrivateRecipe):
    """Takes its shapes and backbone from `network`, which it does not modify."""

    def __init__(self, network: PrivateNetwork):
        self._network = network
        self._shape = (network.head.out_features, FEATURES + 1)
        steps = ROUNDS["classifier"] - 1
        step = [SumSpec("gradient", (1 - CENTRE_SHARE - COUNT_SHARE) / steps, self._shape)]
        first = [SumSpec("centre", CENTRE_SHARE, (FEATURES,)), SumSpec("count", COUNT_SHARE, (1,))]
        self.stages = [first, *[step] * steps]

    @property
    def digest(self) -> str:
        return self._network.digest

    def start(self) -> State:
        return {"count": np.ones(1), "velocity": np.zeros(self._shape)}

    @torch.no_grad()
    def inputs(self, images: torch.Tensor) -> np.ndarray:
        return np.asarray(self._network.features(images.to(self._network.centre.device)).cpu().numpy())

    def terms(self, stage: int, state: State, inputs: np.ndarray, labels: np.ndarray) -> list[Term]:
        if stage == 0:
            return [Term(CENTRE_SHARE, inputs), Term(COUNT_SHARE, np.ones((len(inputs), 1)))]

        rows = np.concatenate(
            [normalise_rows(inputs - state["centre"]), np.full((len(inputs), 1), BIAS_FEATURE)], axis=1
        )
        errors = softmax(rows @ self._weights(state).T, axis=1)
        errors[np.arange(len(labels)), labels] -= 1
        return [Term(self.stages[stage][0].share, errors / CLIP, rows)]

    def take(self, stage: int, state: State, sums: Mapping[str, NoisedSum]) -> State:
        if stage == 0:
            count = np.maximum(sums["count"].values, max(1, sums["count"].deviation))
            centre = sums["centre"].values / count
            # A mean of unit vectors lies within the unit ball, wherever the noise has put it.
            return {"count": count, "centre": centre / max(1, np.linalg.norm(centre))}

        velocity = MOMENTUM * state["velocity"] + sums["gradient"].values / state["count"]
        weights = self._weights(state) - LR * velocity
        return {"velocity": velocity, "head.weight": weights[:, :-1], "head.bias": BIAS_FEATURE * weights[:, -1]}

    @staticmethod
    def _weights(state: State) -> np.ndarray:
        """(classes, FEATURES + 1), with the bias as the weight of a constant feature."""
        return np.concatenate([state["head.weight"], state["head.bias"][:, None] / BIAS_FEATURE], axis=1)
