"""The GAN that is trained beside the language model of `text`."""

from pathlib import Path

import numpy as np

from benchmarks.streaming.quality.networks import Adam, Mlp, cross_entropy
from benchmarks.streaming.quality.text import Text
from degan.metrics import frechet

PIXELS, LATENT = 14 * 14, 16
GENERATOR, DISCRIMINATOR, CLASSIFIER = (LATENT, 64, 64, PIXELS), (PIXELS, 64, 64, 1), (PIXELS, 128, 32, 10)
IMAGE_BATCH, SAMPLES, EMA_DECAY = 16, 2000, 0.99


class GanLearner:
    """Alternating steps on the non-saturating loss at a constant rate, and an EMA of the generator that stays local."""

    def __init__(self, shard: np.ndarray, rate: float, seed: int, worker: int):
        self._shard, self._rate = shard, rate
        self._random = np.random.default_rng([seed, worker + 1])
        self.weights = np.empty(Mlp.size(GENERATOR) + Mlp.size(DISCRIMINATOR), np.float32)
        first, second = np.split(self.weights, [Mlp.size(GENERATOR)])
        self.generator, self.discriminator = Mlp(GENERATOR, first), Mlp(DISCRIMINATOR, second)
        self._generator_optimiser, self._discriminator_optimiser = Adam(first, (0, 0.99)), Adam(second, (0, 0.99))

        common = np.random.default_rng(seed)
        self.generator.initialise(common)
        self.discriminator.initialise(common)
        self.ema = Mlp(GENERATOR, first.copy())

    def step(self, progress: float) -> None:
        reals = self._shard[self._random.integers(len(self._shard), size=IMAGE_BATCH)]
        fakes = np.tanh(self.generator(self._random.standard_normal((IMAGE_BATCH, LATENT), np.float32)))

        errors = _sigmoid(self.discriminator(np.concatenate([reals, fakes])))
        errors[:IMAGE_BATCH] -= 1
        self.discriminator.backward(errors / IMAGE_BATCH)
        self._discriminator_optimiser.step(self.discriminator.gradient, self._rate)

        of_fakes = self.discriminator.backward(-_sigmoid(-self.discriminator(fakes)) / IMAGE_BATCH)
        self.generator.backward(of_fakes * (1 - fakes * fakes))
        self._generator_optimiser.step(self.generator.gradient, self._rate)
        self.ema.weights += (1 - EMA_DECAY) * (self.generator.weights - self.ema.weights)


class Digits:
    """MNIST at 14 pixels, and a classifier in whose features samples are compared with the test set."""

    learner = GanLearner

    def __init__(self, data: Path):
        raw = data / "MNIST" / "raw"
        self.train = _read_images(raw / "train-images-idx3-ubyte")
        labels = np.fromfile(raw / "train-labels-idx1-ubyte", np.uint8, offset=8)

        random = np.random.default_rng(0)
        self.classifier = Mlp(CLASSIFIER, np.empty(Mlp.size(CLASSIFIER), np.float32))
        self.classifier.initialise(random)
        optimiser = Adam(self.classifier.weights, (0.9, 0.999))
        for rows in random.integers(len(self.train), size=(1000, 64)):
            self.classifier.backward(cross_entropy(self.classifier(self.train[rows]), labels[rows])[1])
            optimiser.step(self.classifier.gradient, 3e-3)

        self.test = _read_images(raw / "t10k-images-idx3-ubyte")
        self._reference = frechet.fit(self.classifier.features(self.test))
        self._latents = random.standard_normal((SAMPLES, LATENT), np.float32)

    def distance(self, images: np.ndarray) -> float:
        return frechet.distance(frechet.fit(self.classifier.features(images)), self._reference)

    def score(self, fastest: GanLearner, mean: np.ndarray) -> float:
        return self.distance(np.tanh(fastest.ema(self._latents)))

    def baseline(self) -> float:
        """The distance of as many real images."""
        return self.distance(self.train[:: len(self.train) // SAMPLES])


def _sigmoid(logits: np.ndarray) -> np.ndarray:
    return (1 + np.tanh(logits / 2)) / 2


def _read_images(path: Path) -> np.ndarray:
    images = np.fromfile(path, np.uint8, offset=16).reshape(-1, 28, 28)
    total = sum(images[:, row::2, column::2].astype(np.float32) for row in (0, 1) for column in (0, 1))
    return np.reshape(total / (4 * 127.5) - 1, (-1, PIXELS))


Task = Text | Digits
