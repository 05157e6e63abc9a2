"""The classifier distance of generated digits."""

import numpy as np
import torch

from degan.datasets import load
from degan.metrics import feature_classifier, frechet
from degan.settings import Experiment

SIDE, SAMPLES = 32, 500


class Judge:
    """The Frechet distance of a generator's samples from the test set, in the features of the dataset's classifier."""

    def __init__(self, settings: Experiment):
        self.train = load(settings.data, SIDE, "train")
        self._classifier = feature_classifier.load_or_train(self.train)
        test = load(settings.data, SIDE, "test")
        self._reference = self._fit(test.take(np.arange(len(test))))
        self.latents = torch.randn(SAMPLES, settings.gan.latent, generator=torch.Generator().manual_seed(0))

    @torch.no_grad()
    def _fit(self, images: torch.Tensor) -> frechet.Gaussian:
        return frechet.fit(self._classifier.features(images).numpy())

    def distance(self, images: torch.Tensor) -> float:
        return frechet.distance(self._fit(images), self._reference)
