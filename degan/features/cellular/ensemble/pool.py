"""The generators of a grid, and the moments of their features.

The features of each generator's samples are computed once; after that, choosing the members and their weights needs no
forward pass.

Source: Toutouh, Hemberg and O'Reilly, GECCO 2020 (arXiv:2003.13532); see `degan.features.cellular.coevolution.mixture`.
"""

import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

import degan.settings
from degan.datasets import dataset
from degan.errors import UsageError
from degan.features.cellular import mixture_files
from degan.features.cellular.coevolution.mixture import Score, evolve, greedy, normalise
from degan.metrics import frechet
from degan.metrics.evaluate import Evaluator
from degan.models.input_forms import latent_of
from degan.settings.loading import FILE as SETTINGS
from degan.settings.schema.modes.cellular import Cellular
from degan.storage.runs.folder import DATA

# The cell that has a generator, its index in that cell, and the generation of its last training.
Origin = tuple[int, int, int]


class WeightedGenerators(NamedTuple):
    """The weights of the chosen generators, the mixture's Frechet distance, and the time spent evolving the weights."""

    weights: dict[Origin, float]
    score: float
    took_s: float


class GeneratorPool:
    """All generators in the mixtures of a run's cells; neighbours have some in common.

    Args:
        overrides: setting overrides, such as `data.root=...`.
        inception: a weights file, for Inception's features.
        samples: the number of samples per generator; None for as many as in the run.
        seed: the seed for the latents and the evolution of the weights.

    Attributes:
        generators: the networks, by origin.

    Raises:
        UsageError: the run has no mixture, or no generator makes finite samples.
    """

    def __init__(self, run: Path, overrides: Sequence[str], inception: str | None, samples: int | None, seed: int):
        self._run, self._seed = run, seed
        self._cells = mixture_files.load_cell_mixtures(run)
        self._settings = degan.settings.load(run / SETTINGS, list(overrides), is_start=False)
        self._rules = self._settings.mode_as(Cellular).mixture
        evaluator = Evaluator(dataset, self._settings, inception)
        self.generators = {
            origin: network for cell in self._cells for origin, network in zip(cell.origins, cell.networks, strict=True)
        }
        self._moments: dict[Origin, frechet.Gaussian] = {}
        for origin, network in self.generators.items():
            if (moments := evaluator.fit(self._sampler(network), samples or self._rules.samples)) is not None:
                self._moments[origin] = moments
        if not self._moments:
            raise UsageError(f"{run}: no generator makes finite samples; the run has diverged")
        self._reference = evaluator.reference

    def _sampler(self, network: torch.nn.Module) -> Callable[[int], torch.Tensor]:
        """All generators get the same latents."""
        random = torch.Generator().manual_seed(self._seed)
        latent = latent_of(network, self._settings.gan.latent)
        return lambda count: network(torch.randn(count, latent, generator=random))

    def mix(self, size: int, steps: int) -> WeightedGenerators:
        """Choose at most `size` generators greedily, then evolve their weights for `steps` generations."""
        origins = list(self._moments)
        initial = greedy(self._distance(origins), len(origins), size)
        chosen = [origins[one] for one in np.flatnonzero(initial)]
        sigma = self._rules.sigma
        began = time.monotonic()
        random = np.random.default_rng(self._seed)
        weights, score = evolve(initial[initial > 0], self._distance(chosen), sigma, steps, random)
        return WeightedGenerators(dict(zip(chosen, weights.tolist(), strict=True)), score, time.monotonic() - began)

    def _distance(self, origins: Sequence[Origin]) -> Score:
        return frechet.mixture_distance_fn([self._moments[origin] for origin in origins], self._reference)

    def best_cell(self) -> tuple[int | None, float]:
        """The cell whose own mixture is best, by the same samples, and its distance."""
        scored = []
        for cell in self._cells:
            shares = {
                one: weight for one, weight in zip(cell.origins, cell.weights, strict=True) if one in self._moments
            }
            if shares:
                weights = normalise(np.array(list(shares.values())))
                scored.append((self._distance(list(shares))(weights), cell.cell))
        score, best = min(scored)
        return best, score

    def write(self, folder: Path, found: WeightedGenerators) -> None:
        """Write an ensemble to its own folder. Raises OSError."""
        members = [
            mixture_files.MixtureMember(weight, *origin, self.generators[origin].state_dict())
            for origin, weight in found.weights.items()
            if weight
        ]
        folder.mkdir(parents=True, exist_ok=True)
        # The mixture's index file is written last, so its presence marks a complete folder.
        shutil.copy(self._run / SETTINGS, folder / SETTINGS)
        # The dataset record names the classes and identifies the data; runs of early versions have none.
        for record in sorted(self._run.glob(f"w[0-9]*/{DATA}"))[:1]:
            shutil.copy(record, folder / DATA)
        mixture_files.write(folder, members, self._cells[0].sample_shape, score=found.score)
