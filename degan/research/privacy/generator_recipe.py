"""The private generator: nine noisy sums in five rounds.

They give each class's count; its mean, second moment and spectrum in a cosine basis; the clipping radii; and its mean
pretrained features. A Gaussian for each class draws shapes. The leader then trains a small network to sharpen them
until their features have the released means, which reads no data.

Means and covariances are split into the part that all flips and turns preserve, the further part that mirroring
preserves, and the rest. The symmetric parts have few dimensions and so little noise. Each part is denoised on its own,
so data that is symmetric gains without `model.symmetry`, which only drops the other parts outright.

Source: Harder et al., "Pre-trained Perceptual Features Improve Differentially Private Image Generation" (TMLR 2023).
Departure: there a network learns from the feature means alone.
"""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Mapping

import numpy as np
import torch
import torch.nn.functional as F

from degan.models import pretrained
from degan.models.backbone import WIDTHS, Backbone
from degan.models.private_generator import SIDE, Basis, Generator
from degan.research.privacy.noisy_sum import Term
from degan.research.privacy.recipe import NoisedSum, PrivateRecipe, State, SumSpec, tensors_of, unit
from degan.settings.schema.models import PrivateGenerator

SHARES = {
    "counts": 0.02,
    "centre": 0.02,
    "feature centre": 0.04,
    "radius": 0.015,
    "feature means": 0.29,
    "means": 0.13,
    "spread": 0.015,
    "spectra": 0.09,
    "moments": 0.38,
}
# The quantiles of the norms at which the means and the moments are clipped.
OUTER, INNER = 0.8, 0.4
BINS = 41
# The least share of a band's energy that is added as independent noise.
LEAST_REST = 0.2
# Each symmetry includes the next one.
SYMMETRIES = ("dihedral", "mirror", "none")
REFINER_RATE = 1e-2
REFINER_CLASSES, OF_CLASS = 10, 12


class GeneratorRecipe(PrivateRecipe):
    """Takes its shapes and initial weights from `network`, which it does not modify."""

    def __init__(self, settings: PrivateGenerator, network: Generator):
        self._network, self._settings = network, settings
        self._basis = Basis(network.channels, settings.symmetry)
        self._classes = network.classes
        kept = SYMMETRIES[: SYMMETRIES.index(settings.symmetry) + 1]
        self._levels = [Basis(network.channels, symmetry) for symmetry in kept]
        # The norm of a white image.
        self._white = math.sqrt(network.channels) * SIDE
        self._radii = np.geomspace(0.5, 2 * self._white, BINS)

        classes, size = self._classes, self._basis.size
        # For each coefficient, the number of its frequency band; and the number of coefficients in each band.
        _, self._bands, self._band_sizes = np.unique(self._basis.bands, return_inverse=True, return_counts=True)
        self._in_band = np.identity(len(self._band_sizes))[self._bands]
        self._features = features = 4 * network.channels + 4 * WIDTHS[0]
        stages: list[dict[str, tuple[int, ...]]] = [
            {"counts": (classes, 1), "centre": (1, size), "feature centre": (features,)},
            {"radius": (BINS,), "feature means": (classes, features)},
            {"means": (classes, size)},
            {"spread": (BINS,), "spectra": (classes, len(self._band_sizes))},
            {"moments": (classes, size, size)},
        ]
        self.stages = [[SumSpec(name, SHARES[name], shape) for name, shape in stage.items()] for stage in stages]

    @functools.cached_property
    def _pretrained(self) -> tuple[Backbone, str]:
        """The first stage of the backbone, and the digest of its weights. Raises WeightsError."""
        backbone = Backbone().requires_grad_(False)
        del backbone.stages[1:]
        return backbone, backbone.read(self._settings.features)

    @property
    def digest(self) -> str:
        return self._pretrained[1]

    def start(self) -> State:
        return {
            "counts": np.ones((self._classes, 1)),
            "radius": np.ones(1),
            "energies": np.zeros((self._classes, len(self._band_sizes))),
            "origin": np.zeros(self._features),
            "targets": np.zeros((self._classes, self._features)),
        }

    # --- at a site ----------------------------------------------------------------------------

    @torch.no_grad()
    def inputs(self, images: torch.Tensor) -> np.ndarray:
        codes = images.flatten(1).numpy() @ self._basis.encoder
        return np.concatenate([codes, self._features_of(images).numpy()], axis=1, dtype=np.float32)

    def _features_of(self, images: torch.Tensor) -> torch.Tensor:
        """Features of norm 1: the colours and two early layers, each pooled over the centre and over the border."""
        backbone, _ = self._pretrained
        stem = F.relu(backbone.conv1(pretrained.normalised(images).contiguous(memory_format=torch.channels_last)))
        early = backbone.stages[0](F.max_pool2d(stem, 3, 2, 1))
        colours = torch.cat([images, images * images], dim=1)
        return torch.cat([_pooled(colours) / 2, _pooled(stem), _pooled(early)], dim=1) / 1.5

    def terms(self, stage: int, state: State, inputs: np.ndarray, labels: np.ndarray) -> list[Term]:
        codes, features = np.split(inputs, [self._basis.size], axis=1)
        # Until the third round all classes have the common centre as their mean.
        offsets = codes - state["means"][labels]

        def by_class(name: str, rows: np.ndarray, columns: np.ndarray | None = None) -> Term:
            return Term(SHARES[name], rows, columns, labels, self._classes)

        def histogram(name: str) -> Term:
            return Term(SHARES[name], np.eye(BINS)[self._radii[:-1].searchsorted(np.linalg.norm(offsets, axis=1))])

        if stage == 0:
            centres = [Term(SHARES["centre"], codes / self._white), Term(SHARES["feature centre"], features)]
            return [by_class("counts", np.ones((len(labels), 1))), *centres]
        if stage == 1:
            return [histogram("radius"), by_class("feature means", unit(features - state["origin"]))]
        scaled = offsets / state["radius"]
        if stage == 3:
            return [histogram("spread"), by_class("spectra", np.sqrt(scaled**2 @ self._in_band))]
        return [by_class("means", scaled) if stage == 2 else by_class("moments", scaled, scaled)]

    # --- from released values alone -----------------------------------------------------------

    def take(self, stage: int, state: State, sums: Mapping[str, NoisedSum]) -> State:
        basis, counts = self._basis, state["counts"]
        if stage == 0:
            counts = np.maximum(sums["counts"].values, max(1, sums["counts"].deviation))
            centre = basis.mean(self._white * sums["centre"].values / counts.sum())
            origin = sums["feature centre"].values / counts.sum()
            return {"counts": counts, "means": centre.repeat(self._classes, axis=0), "origin": origin}
        if stage == 1:
            return {"radius": self._quantile(sums["radius"], OUTER), "targets": sums["feature means"].values / counts}
        if stage == 2:
            scales = state["radius"] / counts
            means = state["means"] + scales * sums["means"].values
            return {"means": self._class_means(means, scales * sums["means"].deviation)}
        if stage == 3:
            energies = state["radius"] ** 2 * self._energies(sums["spectra"], counts)
            return {"radius": self._quantile(sums["spread"], INNER), "energies": energies}
        roots = self._roots(sums["moments"], counts, state["energies"] / state["radius"] ** 2)
        return self._refined(state | {"roots": state["radius"] * roots})

    def _quantile(self, histogram: NoisedSum, share: float) -> np.ndarray:
        cumulative = np.where(histogram.values > 2.5 * histogram.deviation, histogram.values, 1e-9).cumsum()
        return np.array([np.interp(share * cumulative[-1], cumulative, self._radii)])

    def _class_means(self, means: np.ndarray, deviations: np.ndarray) -> np.ndarray:
        """Denoise means (classes, size) whose noise has these standard deviations (classes, 1)."""
        precisions = deviations**-2.0
        common = (precisions * means).sum(axis=0, keepdims=True) / precisions.sum()
        common = self._shrunk(common, np.array([[1 / precisions.sum()]]))
        return common + self._shrunk(means - common, deviations**2)

    def _shrunk(self, codes: np.ndarray, variances: np.ndarray) -> np.ndarray:
        """A Wiener filter for codes (n, size) with noise variances (n, 1), by frequency band and symmetric part."""
        bands, identity = self._bands, np.identity(self._basis.size)
        weights = 1 / variances
        shrunk = np.zeros_like(codes)
        for projection in np.diff([level.mean(identity) for level in self._levels], axis=0, prepend=0):
            part, dimensions = codes @ projection, np.bincount(bands, np.diag(projection))
            power = np.bincount(bands, (weights * part**2).sum(axis=0)) / np.maximum(dimensions, 1)
            signal = np.maximum(power - len(codes), 0)[bands] / weights.sum()
            shrunk += part * signal / (signal + variances)
        return shrunk

    def _energies(self, noised: NoisedSum, counts: np.ndarray) -> np.ndarray:
        """The variance in each frequency band, (classes, bands), from the sums of the bands' amplitudes."""
        amplitudes, noise = noised.values / counts, (noised.deviation / counts) ** 2
        common = noised.values.sum(axis=0) / counts.sum()
        signal = np.maximum(((amplitudes - common) ** 2 - noise).mean(axis=0), 0)
        amplitudes = common + (amplitudes - common) * signal / (signal + noise)
        # A variance that is too small misleads a classifier more than one that is too large.
        amplitudes = np.maximum(amplitudes, noised.deviation * math.sqrt(self._classes) / counts.sum())
        # The mean square of a Gaussian vector's norm exceeds its squared mean by about this factor.
        return np.asarray(amplitudes**2 * (1 + 0.5 / self._band_sizes))

    def _roots(self, noised: NoisedSum, counts: np.ndarray, energies: np.ndarray) -> np.ndarray:
        """The square roots of the class covariances: the moments give the main directions, `energies` the spectrum."""
        total = counts.sum()
        pooled = noised.values.sum(axis=0) / total
        # The pooled moment has less noise than that of a class, so it is denoised separately.
        common = self._denoised(pooled, noised.deviation * math.sqrt(self._classes) / total)

        roots = []
        for moment, count, energy in zip(noised.values, counts[:, 0], energies, strict=True):
            values, vectors = np.linalg.eigh(common + self._denoised(moment / count - pooled, noised.deviation / count))
            covariance = vectors * np.maximum(values, 0) @ vectors.T
            # Independent noise fills each band up to its energy; the scaling below removes any excess.
            explained = np.diag(covariance) @ self._in_band
            rest = np.maximum(energy - explained, LEAST_REST * energy)
            covariance += np.diag((rest / self._band_sizes)[self._bands])
            roots.append(np.sqrt(energy / (explained + rest))[self._bands, None] * np.linalg.cholesky(covariance))
        return np.stack(roots)

    def _denoised(self, moment: np.ndarray, deviation: float) -> np.ndarray:
        """A second moment without the eigenvalues that noise of this standard deviation per entry would explain."""
        parts = np.diff([level.moment(moment) for level in self._levels], axis=0, prepend=0)
        noise_shares = np.diff([1 / len(level.moves) for level in self._levels], prepend=0)
        denoised = np.zeros_like(moment)
        for part, share in zip(parts, noise_shares, strict=True):
            # The largest eigenvalue of the noise, by the semicircle law.
            edge = deviation * math.sqrt(2 * len(moment) * share)
            values, vectors = np.linalg.eigh(part)
            denoised += vectors * (np.sign(values) * np.sqrt(np.maximum(values**2 - edge**2, 0))) @ vectors.T
        return denoised

    def _refined(self, state: State) -> State:
        """The generator's tensors, after its refiner has been trained."""
        network = copy.deepcopy(self._network).cpu()
        steps = self._settings.refine_steps
        network.load_state_dict({name: torch.tensor(state[name]) for name in tensors_of(network)})
        origin, targets = (torch.tensor(state[name]).float() for name in ("origin", "targets"))
        optimiser = torch.optim.Adam(network.refiner.parameters(), REFINER_RATE, (0.8, 0.99))
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimiser, max(1, steps))
        random = torch.Generator().manual_seed(0)

        for _ in range(steps):
            classes = torch.randperm(self._classes, generator=random)[:REFINER_CLASSES]
            labels = classes.repeat_interleave(OF_CLASS)
            with torch.no_grad():
                shapes = network.shapes(torch.randn(len(labels), network.size, generator=random), labels)
            with torch.enable_grad():
                images = network.refiner(shapes, torch.randn(len(labels), 1, SIDE, SIDE, generator=random), labels)
                halves = F.normalize(self._features_of(images) - origin).view(len(classes), 2, OF_CLASS // 2, -1)
                # The product of two halves' errors is unbiased; a square would reward samples that are all alike.
                errors = (halves.mean(dim=2) - targets[classes, None]).prod(dim=1).sum(dim=1)
                optimiser.zero_grad()
                torch.autograd.backward(errors.mean() + (images - shapes).square().mean())
            optimiser.step()
            schedule.step()
        return tensors_of(network)


def _pooled(maps: torch.Tensor) -> torch.Tensor:
    rim = maps.shape[-1] // 4
    middle = maps[:, :, rim:-rim, rim:-rim].mean(dim=(2, 3))
    return F.normalize(torch.cat([middle, (4 * maps.mean(dim=(2, 3)) - middle) / 3], dim=1))
