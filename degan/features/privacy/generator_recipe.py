"""The private generator: eleven noisy sums in five rounds.

They give the clipping radii, and for each class its count, its mean pretrained features, and a Gaussian in a cosine
basis (`class_gaussians`). Samples of the Gaussians are rough shapes. The leader then trains a small network to sharpen
them until their features have the released means, which reads no data.

Source: Harder et al., "Pre-trained Perceptual Features Improve Differentially Private Image Generation" (TMLR 2023).
Departure: there a network learns from the feature means alone.
"""

import copy
import functools
import math
from collections.abc import Mapping

import numpy as np
import torch
import torch.nn.functional as F

from degan.features.privacy.class_gaussians import ClassGaussians, estimate_energies
from degan.features.privacy.noisy_sum import Term
from degan.features.privacy.recipe import NoisedSum, PrivateRecipe, State, SumSpec, normalise_rows, trainable_tensors
from degan.models import pretrained
from degan.models.backbone import WIDTHS, Backbone
from degan.models.private_generator import SIDE, Basis, Generator
from degan.settings.schema.models import PrivateGenerator
from degan.utils.device_backend import in_image_format, without_capture_check

SHARES = {
    "counts": 0.02,
    "centre": 0.02,
    "feature centre": 0.04,
    "radius": 0.015,
    "feature means": 0.29,
    "means": 0.13,
    "spread": 0.015,
    "bands": 0.08,
    "rings": 0.05,
    "colours": 0.02,
    "moments": 0.32,
}
# The quantiles of the norms at which the means and the moments are clipped.
MEAN_QUANTILE, MOMENT_QUANTILE = 0.8, 0.4
BINS = 41
REFINER_RATE = 1e-2
REFINER_CLASSES, SAMPLES_PER_CLASS = 10, 12


class GeneratorRecipe(PrivateRecipe):
    """Takes its shapes and initial weights from `network`, which it does not modify."""

    def __init__(self, settings: PrivateGenerator, network: Generator):
        self._network, self._settings = network, settings
        self._basis = Basis(network.channels, settings.symmetry)
        self._classes = network.classes
        self._gaussians = ClassGaussians(network.channels, settings.symmetry)
        # The norm of a white image.
        self._max_norm = math.sqrt(network.channels) * SIDE
        self._radii = np.geomspace(0.5, 2 * self._max_norm, BINS)

        classes, size = self._classes, self._basis.size
        # The statistics of the fourth round, from which the fifth round completes the covariances.
        self._structure: dict[str, tuple[int, ...]] = {
            "bands": (classes, len(self._gaussians.band_sizes)),
            "rings": (classes, len(self._gaussians.ring_sizes)),
            "colours": (network.channels, network.channels),
        }
        self._features = features = 4 * network.channels + 4 * WIDTHS[0]
        stages: list[dict[str, tuple[int, ...]]] = [
            {"counts": (classes, 1), "centre": (1, size), "feature centre": (features,)},
            {"radius": (BINS,), "feature means": (classes, features)},
            {"means": (classes, size)},
            {"spread": (BINS,), **self._structure},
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
            **{name: np.zeros(shape) for name, shape in self._structure.items()},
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
        stem = F.relu(backbone.conv1(in_image_format(pretrained.normalise(images))))
        early = backbone.stages[0](F.max_pool2d(stem, 3, 2, 1))
        colours = torch.cat([images, images * images], dim=1)
        return (
            torch.cat(
                [_pool_centre_and_border(colours) / 2, _pool_centre_and_border(stem), _pool_centre_and_border(early)],
                dim=1,
            )
            / 1.5
        )

    def terms(self, stage: int, state: State, inputs: np.ndarray, labels: np.ndarray) -> list[Term]:
        codes, features = np.split(inputs, [self._basis.size], axis=1)
        # Until the third round all classes have the common centre as their mean.
        offsets = codes - state["means"][labels]

        def by_class(name: str, rows: np.ndarray, columns: np.ndarray | None = None) -> Term:
            return Term(SHARES[name], rows, columns, labels, self._classes)

        def histogram(name: str) -> Term:
            return Term(SHARES[name], np.eye(BINS)[self._radii[:-1].searchsorted(np.linalg.norm(offsets, axis=1))])

        if stage == 0:
            centres = [Term(SHARES["centre"], codes / self._max_norm), Term(SHARES["feature centre"], features)]
            return [by_class("counts", np.ones((len(labels), 1))), *centres]
        if stage == 1:
            return [histogram("radius"), by_class("feature means", normalise_rows(features - state["origin"]))]
        scaled = offsets / state["radius"]
        if stage == 3:
            return [
                histogram("spread"),
                by_class("bands", self._gaussians.band_amplitudes(scaled)),
                by_class("rings", self._gaussians.ring_amplitudes(scaled)),
                Term(SHARES["colours"], self._gaussians.colour_moments(scaled)),
            ]
        return [by_class("means", scaled) if stage == 2 else by_class("moments", scaled, scaled)]

    # --- from released values alone -----------------------------------------------------------

    def take(self, stage: int, state: State, sums: Mapping[str, NoisedSum]) -> State:
        basis, counts = self._basis, state["counts"]
        if stage == 0:
            counts = np.maximum(sums["counts"].values, max(1, sums["counts"].deviation))
            centre = basis.mean(self._max_norm * sums["centre"].values / counts.sum())
            origin = sums["feature centre"].values / counts.sum()
            return {"counts": counts, "means": centre.repeat(self._classes, axis=0), "origin": origin}
        if stage == 1:
            return {
                "radius": self._quantile(sums["radius"], MEAN_QUANTILE),
                "targets": sums["feature means"].values / counts,
            }
        if stage == 2:
            scales = state["radius"] / counts
            means = state["means"] + scales * sums["means"].values
            return {"means": self._gaussians.means(means, scales * sums["means"].deviation)}
        if stage == 3:
            return {
                "radius": self._quantile(sums["spread"], MOMENT_QUANTILE),
                "bands": state["radius"] ** 2 * estimate_energies(sums["bands"], counts, self._gaussians.band_sizes),
                "rings": state["radius"] ** 2 * estimate_energies(sums["rings"], counts, self._gaussians.ring_sizes),
                "colours": sums["colours"].values,
            }
        bands, rings = (state[name] / state["radius"] ** 2 for name in ("bands", "rings"))
        roots = self._gaussians.roots(sums["moments"], counts, bands, rings, state["colours"])
        return self._train_refiner(state | {"roots": state["radius"] * roots})

    def _quantile(self, histogram: NoisedSum, share: float) -> np.ndarray:
        cumulative = np.where(histogram.values > 2.5 * histogram.deviation, histogram.values, 1e-9).cumsum()
        return np.array([np.interp(share * cumulative[-1], cumulative, self._radii)])

    def _train_refiner(self, state: State) -> State:
        """Train the generator's refiner; returns the generator's tensors."""
        network = copy.deepcopy(self._network).cpu()
        steps = self._settings.refine_steps
        network.load_state_dict({name: torch.tensor(state[name]) for name in trainable_tensors(network)})
        origin, targets = (torch.tensor(state[name]).float() for name in ("origin", "targets"))
        optimiser = without_capture_check(torch.optim.Adam(network.refiner.parameters(), REFINER_RATE, (0.8, 0.99)))
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimiser, max(1, steps))
        random = torch.Generator().manual_seed(0)

        for _ in range(steps):
            classes = torch.randperm(self._classes, generator=random)[:REFINER_CLASSES]
            labels = classes.repeat_interleave(SAMPLES_PER_CLASS)
            with torch.no_grad():
                shapes = network.shapes(torch.randn(len(labels), network.size, generator=random), labels)
            with torch.enable_grad():
                images = network.refiner(shapes, torch.randn(len(labels), 1, SIDE, SIDE, generator=random), labels)
                halves = F.normalize(self._features_of(images) - origin).view(
                    len(classes), 2, SAMPLES_PER_CLASS // 2, -1
                )
                # The product of two halves' errors is unbiased; a square would reward samples that are all alike.
                errors = (halves.mean(dim=2) - targets[classes, None]).prod(dim=1).sum(dim=1)
                optimiser.zero_grad()
                torch.autograd.backward(errors.mean() + (images - shapes).square().mean())
            optimiser.step()
            schedule.step()
        return trainable_tensors(network)


def _pool_centre_and_border(maps: torch.Tensor) -> torch.Tensor:
    border = maps.shape[-1] // 4
    middle = maps[:, :, border:-border, border:-border].mean(dim=(2, 3))
    return F.normalize(torch.cat([middle, (4 * maps.mean(dim=(2, 3)) - middle) / 3], dim=1))
