"""The closed-form encoder of `regularisation.reconstruction`: real images to latents that are N(0, I) in each class.

    image -> as many of its lowest DCT frequencies as a latent has values -> plus noise -> whitened by class

The generator is trained to reconstruct the image from this latent. That ties every training image to a region of the
latent space, so no class can collapse, and colour and size are right long before the discriminator would enforce them.

Invariant: over the images of a class and the noise, the latents have mean 0 and covariance I, like those that are
drawn later. The basis is fixed and the whitening symmetric (ZCA), so sites that hold the same class encode it alike
without exchanging anything. The encoder is computed from the shard at the start; it is neither sent nor saved.

Source: Larsen et al., "Autoencoding beyond pixels using a learned similarity metric", ICML 2016, for a generator that
is also a decoder. Departures: the encoder is linear and not trained, and the distance is between pixels.
"""

import itertools

import numpy as np
import torch
import torch.nn.functional as F
from scipy.fft import dct

from degan.data.shard import Shard
from degan.models.colour import amplify_chroma

# The number of images that estimate a class's mean and covariance, and the batch size for reading them.
MAX_IMAGES_PER_CLASS, READ_BATCH_SIZE = 512, 64
# The noise, as a fraction of the mean standard deviation within a class; and its minimum, for classes of one image.
NOISE, MIN_NOISE = 0.3, 1e-3
# The cost of a squared frequency in a colour channel, relative to brightness.
CHROMA_COST = 5


class Encoder:
    """The encoder of one worker.

    Args:
        sample_shape: (channels, height, width).
        classes: the number of classes of a conditional GAN; 1 for an unconditional GAN.
    """

    def __init__(self, shard: Shard, sample_shape: tuple[int, ...], latent: int, classes: int, device: torch.device):
        self._basis = _lowest_frequencies(sample_shape, latent).to(device)
        labels = shard.labels if classes > 1 else np.zeros(len(shard), np.int64)
        means = torch.zeros(classes, latent, dtype=torch.float64)
        covariances = torch.zeros(classes, latent, latent, dtype=torch.float64)
        for label in np.unique(labels).tolist():
            coefficients = self._read(shard, np.flatnonzero(labels == label)).double()
            means[label] = coefficients.mean(dim=0)
            covariances[label] = coefficients.T.cov(correction=0)

        variances, axes = torch.linalg.eigh(covariances)
        noise = (NOISE * variances.clamp(min=0).mean(dim=1).sqrt()).clamp(min=MIN_NOISE)
        whitening = axes * (variances.clamp(min=0) + noise[:, None] ** 2).rsqrt()[:, None, :] @ axes.mT
        self._means, self._noise, self._whitening = (one.float().to(device) for one in (means, noise, whitening))

    def _read(self, shard: Shard, indices: np.ndarray) -> torch.Tensor:
        """The coefficients of some of these images of the shard, (images, latent) on the CPU."""
        indices = indices[:: -(-len(indices) // MAX_IMAGES_PER_CLASS)]
        pieces = np.split(indices, range(READ_BATCH_SIZE, len(indices), READ_BATCH_SIZE))
        images = (shard.take(piece).samples.to(self._basis.device) for piece in pieces)
        if shard.flips:
            images = (torch.cat([chunk, chunk.flip(-1)]) for chunk in images)
        return torch.cat([self._coefficients(chunk) for chunk in images]).cpu()

    def _coefficients(self, images: torch.Tensor) -> torch.Tensor:
        return amplify_chroma(images).flatten(1) @ self._basis

    def __call__(self, images: torch.Tensor, labels: torch.Tensor | None, noise: torch.Tensor) -> torch.Tensor:
        """The latents of images, (batch, latent), for standard normal `noise` of that shape."""
        rows = images.new_zeros(len(images), dtype=torch.int64) if labels is None else labels
        centred = self._coefficients(images) - self._means[rows] + self._noise[rows, None] * noise
        return (self._whitening[rows] @ centred[:, :, None])[:, :, 0]


def _lowest_frequencies(sample_shape: tuple[int, ...], count: int) -> torch.Tensor:
    """The orthonormal DCT basis images of the lowest frequencies, (values of an image, count); padded with zeros."""
    colours, rows, columns = (torch.from_numpy(dct(np.eye(side), norm="ortho", axis=0)) for side in sample_shape)
    frequencies = itertools.product(*(range(min(side, count)) for side in sample_shape))
    lowest = sorted(frequencies, key=lambda f: (f[1] ** 2 + f[2] ** 2 + 0.5) * (CHROMA_COST if f[0] else 1))[:count]
    basis = [(colours[c][:, None, None] * rows[u][:, None] * columns[v]).flatten() for c, u, v in lowest]
    return F.pad(torch.stack(basis, dim=1).float(), (0, count - len(basis)))
