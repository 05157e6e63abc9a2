"""Evolves and saves the mixture weights of a cell's generators and its neighbours' generators.

Each generator makes samples from the same latents once, and the moments of their features are kept. For any weights the
moments of the mixture are the weighted sums, so updating the weights needs no sampling and no forward pass.
"""

import math
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch

from degan.core.runtime.rivals import Rivals
from degan.features.cellular import mixture_files as files
from degan.features.cellular.coevolution.mixture import evolve, normalise
from degan.features.cellular.coevolution.population import Individual
from degan.metrics import frechet
from degan.metrics.evaluate import Evaluator
from degan.settings.schema.modes.cellular import Cellular
from degan.training.gan.gan_pair import GanPair
from degan.utils.seeds import spawn_seed
from peers.codecs.base import as_bytes
from peers.codecs.checksum import checksum

# A member of the mixture: the cell that has it, and its index in that cell.
Place = tuple[int, int]


class Mixer:
    """The mixture of one cell.

    Args:
        pair: the cell's GAN; the members have its architecture.
        cell: the number of the worker.
        evaluator: computes the features.
        weights: the mixture weights restored from a checkpoint.

    Attributes:
        weights: the mixture weights by member, with a sum of 1; empty before the first step.
        score: the Frechet distance of the mixture; None before the first step.
    """

    def __init__(self, pair: GanPair, cell: int, evaluator: Evaluator, weights: Mapping[Place, float]):
        self._pair, self._cell, self._evaluator = pair, cell, evaluator
        self._seed, self._settings = pair.settings.seed, pair.settings.mode_as(Cellular).mixture
        self._rivals = pair.extend(Rivals)
        self.weights = dict(weights)
        self.score: float | None = None
        # Cached feature moments, keyed by the checksums of a generator's vectors.
        self._moments: dict[tuple[int, ...], frechet.Gaussian | None] = {}

    def step(self, generation: int, members: Mapping[Place, Individual], steps: int) -> None:
        """Evolve the weights for `steps` steps with the current generators; a new member starts at the mean weight."""
        keys = {place: _key_of(one) for place, one in members.items()}
        cached = self._moments
        self._moments = {
            key: cached[key] if key in cached else self._fit(members[place]) for place, key in keys.items()
        }
        # A generator whose samples are not finite is excluded.
        usable = {place: moments for place, key in keys.items() if (moments := self._moments[key]) is not None}
        if not usable:
            self.weights = {}
            self.score = math.nan
            return
        mean = 1 / len(usable)
        weights = normalise(np.array([self.weights.get(place, mean) for place in usable]))
        random = np.random.default_rng(spawn_seed(self._seed, "mixture", self._cell, generation))
        score = frechet.mixture_distance_fn(list(usable.values()), self._evaluator.reference)
        evolved, self.score = evolve(weights, score, self._settings.sigma, steps, random)
        self.weights = dict(zip(usable, evolved.tolist(), strict=True))

    def _fit(self, individual: Individual) -> frechet.Gaussian | None:
        latents = torch.Generator().manual_seed(spawn_seed(self._seed, "mixture"))

        def sample(count: int) -> torch.Tensor:
            inputs = torch.randn(count, self._pair.latent, generator=latents)
            return self._rivals.samples_of(individual.vectors, inputs)

        return self._evaluator.fit(sample, self._settings.samples)

    def write(self, folder: Path, generation: int, members: Mapping[Place, Individual]) -> None:
        """Write the mixture into a cell's folder. Raises OSError."""
        entries = [
            files.MixtureMember(
                self.weights[place], *place, one.origin.generation, self._rivals.tensors_of(one.vectors)
            )
            for place, one in members.items()
            if self.weights.get(place)
        ]
        score = self.score if self.score is not None and math.isfinite(self.score) else None
        if entries:
            files.write(folder, entries, self._pair.sample_shape, score=score, cell=self._cell, generation=generation)


def _key_of(individual: Individual) -> tuple[int, ...]:
    return tuple(checksum(as_bytes(vector)) for vector in individual.vectors.values())
