"""The DINOv2 metrics and the utility of a generator, on one set of images."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from degan.data.base import Batch, Source
from degan.datasets import load
from degan.metrics import utility
from degan.metrics.copies import CopyCount, SourceCheck
from degan.metrics.dinov2 import FAST_INPUT_SIDE, Dinov2
from degan.metrics.dinov2_metrics import Likeness
from degan.metrics.nearest import NearestIndex, small
from degan.settings import Experiment
from degan.storage.artifacts.image_grids import grid, save_png

UTILITY_SAMPLES = 2000
MEMBERS = 300


def utility_of(samples: torch.Tensor, labels: utility.Labels, test: Source) -> float:
    network = utility.train(samples, labels, len(test.classes))
    return round(float((utility.predict(network, test.take(np.arange(len(test)))) == test.labels).mean()), 3)


def membership_of(samples: torch.Tensor, train: Source, test: Source) -> float:
    """The chance that a training image is nearer to a sample than a test image; classes are not paired."""
    index = NearestIndex(small(samples), torch.device("cpu"))
    members, others = (
        index.distances(part.take(np.random.default_rng(0).permutation(len(part))[:MEMBERS]))[:, 0]
        for part in (train, test)
    )
    return round(float((members[:, None] < others).float().mean()), 3)


class Judge:
    """Measures a generator on one set of images."""

    def __init__(self, settings: Experiment, samples: int):
        self.train, self._test = (load(settings.data, settings.image_size, part) for part in ("train", "test"))
        network = Dinov2(torch.device("cpu"), FAST_INPUT_SIDE)
        self._likeness = Likeness(network, self.train, None, count=samples)
        self._copy_check = SourceCheck(self.train)
        self._count = samples
        self._labels = torch.as_tensor(np.random.default_rng(0).choice(self.train.labels, UTILITY_SAMPLES))
        self._latents = torch.randn(UTILITY_SAMPLES, settings.gan.latent, generator=torch.Generator().manual_seed(0))

    def measure(
        self, sample: Callable[[torch.Tensor, torch.Tensor], torch.Tensor], final_image: Path | None
    ) -> dict[str, float]:
        """The metrics by name. The final measurement also has the utility and the membership, and saves samples."""
        count = UTILITY_SAMPLES if final_image else self._count
        samples, labels = sample(self._latents[:count], self._labels[:count]), self._labels[:count]
        values = self._likeness.measure([samples[: self._count]])
        metrics = {name.replace(str(self._count), ""): round(value, 3) for name, value in values.items()}
        is_copy = CopyCount(self._copy_check).flag(Batch(samples[: self._count], labels[: self._count]))
        metrics["copies"] = round(float(is_copy.float().mean()), 3)
        if final_image:
            save_png(final_image, grid(torch.cat([samples[labels == label][:8] for label in labels.unique()]), 8))
            metrics["utility"] = utility_of(samples, labels, self._test)
            metrics["membership"] = membership_of(samples, self.train, self._test)
        return metrics
