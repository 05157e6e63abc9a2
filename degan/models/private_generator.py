"""The private generator's network: a Gaussian for each class samples a coarse image, and three layers sharpen it."""

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from degan.errors import SettingsError
from degan.models.conditional import cyclic_labels
from degan.models.input_forms import LATENT

SIDE = 32
# By the number of channels: brightness and two colour differences; for each, its highest frequency and its weight.
COLOURS = {1: np.ones((1, 1)), 3: np.array([[1, 1, 1], [1, -2, 1], [1, 0, -1]]) / np.sqrt([[3], [6], [2]])}
CUTOFFS = {1: (14,), 3: (14, 8, 8)}
GAINS = {1: (1,), 3: (1, 2, 2)}
REFINER_CHANNELS = 12


class Basis:
    """A low-frequency cosine basis that depends on no data, weighted so higher frequencies get some clipping norm.

    Attributes:
        size: the number of coefficients.
        encoder, decoder: (pixels, size) and (size, pixels), where the pixels are those of all channels.
        bands: int (size,), equal for the coefficients of one colour and about one frequency.
    """

    def __init__(self, channels: int, symmetry: str = "none"):
        u, v = np.indices((SIDE, SIDE))
        frequency = np.hypot(u, v)
        is_kept = frequency < np.array(CUTOFFS[channels])[:, None, None]
        colours, rows, columns = np.nonzero(is_kept)
        self.size = len(colours)
        self.bands = frequency[rows, columns].astype(int) + SIDE * colours

        cosines = np.cos(np.pi * u * (v + 0.5) / SIDE)
        cosines /= np.linalg.norm(cosines, axis=1, keepdims=True)
        waves = np.einsum("kc,kh,kw->kchw", COLOURS[channels][colours], cosines[rows], cosines[columns])
        weights = np.sqrt(1 + frequency[rows, columns] / 2) * np.array(GAINS[channels])[colours]
        self.encoder = waves.reshape(self.size, -1).T * weights
        self.decoder = waves.reshape(self.size, -1) / weights[:, None]

        # A flip changes the signs of odd frequencies, and a transposition swaps the two axes.
        index = np.cumsum(is_kept).reshape(is_kept.shape) - 1
        signs = [(1, 1), (1, -1), (-1, 1), (-1, -1)][: {"none": 1, "mirror": 2, "dihedral": 4}[symmetry]]
        orders = [index, index.transpose(0, 2, 1)][: 1 + (symmetry == "dihedral")]
        self.moves = [(order[is_kept], down**rows * across**columns) for order in orders for down, across in signs]

    def mean(self, codes: np.ndarray) -> np.ndarray:
        """Average coefficient vectors (n, size) over the symmetries."""
        return np.asarray(np.mean([codes[:, order] * sign for order, sign in self.moves], axis=0))

    def moment(self, matrix: np.ndarray) -> np.ndarray:
        """Symmetrise a second moment (size, size), and average it over the symmetries."""
        moved = np.mean([matrix[np.ix_(order, order)] * np.outer(sign, sign) for order, sign in self.moves], axis=0)
        return np.asarray((moved + moved.T) / 2)


class Refiner(nn.Module):
    """Adds edges and grain to coarse images (batch, channels, SIDE, SIDE). It is initialised to the identity."""

    def __init__(self, channels: int, classes: int):
        super().__init__()
        self.first = nn.Conv2d(channels + 1, REFINER_CHANNELS, 3, padding=1)
        self.bias = nn.Parameter(torch.zeros(classes, REFINER_CHANNELS))
        self.middle = nn.Conv2d(REFINER_CHANNELS, REFINER_CHANNELS, 1)
        self.last = nn.Conv2d(REFINER_CHANNELS, channels, 1)
        for tensor in self.last.parameters():
            nn.init.zeros_(tensor)

    def forward(self, shapes: torch.Tensor, grain: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        maps = self.first(torch.cat([(shapes - 0.3) * 3, grain], dim=1))
        maps = F.gelu(maps + F.embedding(labels, self.bias)[:, :, None, None])
        refined: torch.Tensor = shapes + self.last(F.gelu(self.middle(maps)))
        return refined.clamp(-1, 1)


class Generator(nn.Module):
    """Latents (batch, latent), and a class for each, int64 (batch,), to images (batch, channels, SIDE, SIDE).

    Attributes:
        means, roots: the parameters of each class's Gaussian; a root times its transpose is the covariance.
    """

    decoder: torch.Tensor

    def __init__(self, channels: int, classes: int):
        super().__init__()
        basis = Basis(channels)
        self.channels = channels
        self.classes = classes
        self.size = basis.size
        self.latent = vars(self)[LATENT] = basis.size + SIDE * SIDE
        self.means = nn.Parameter(torch.zeros(classes, basis.size))
        self.roots = nn.Parameter(torch.zeros(classes, basis.size, basis.size))
        self.refiner = Refiner(channels, classes)
        self.register_buffer("decoder", torch.from_numpy(basis.decoder).float(), persistent=False)

    def shapes(self, latents: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Draw coarse images from the class Gaussians, for latents (batch, size)."""
        one_hot = F.one_hot(labels, self.classes).to(latents.dtype)
        codes = (torch.einsum("kij,nj->nki", self.roots, latents) + self.means) * one_hot[:, :, None]
        pixels: torch.Tensor = codes.sum(dim=1) @ self.decoder
        return pixels.reshape(-1, self.channels, SIDE, SIDE).clamp(-1, 1)

    def forward(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        if labels is None:
            labels = cyclic_labels(len(latents), self.classes, latents.device)
        grain = latents[:, self.size :].unflatten(1, (1, SIDE, SIDE))
        images: torch.Tensor = self.refiner(self.shapes(latents[:, : self.size], labels), grain, labels)
        return images


def build(sample_shape: tuple[int, ...], classes: int) -> tuple[nn.Module, nn.Module]:
    """Create the generator, and a one-weight placeholder for the discriminator, which is never trained.

    Raises:
        SettingsError: the generator cannot make samples of this shape.
    """
    if sample_shape[0] not in COLOURS or tuple(sample_shape[1:]) != (SIDE, SIDE):
        raise SettingsError(
            f"model.name: the model private generates only grey or colour images of {SIDE} x {SIDE}, not samples of "
            f"shape {sample_shape}; remove data.size"
        )
    return Generator(sample_shape[0], classes), nn.Linear(1, 1, bias=False)
