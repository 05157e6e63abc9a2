"""The gradient of the Frechet distance between the features of generated and of real images.

A *set* of features has some rows for each image. Each group of images, such as a class, has its own mean, and all share
the covariance within the groups. The distance is measured after whitening by the real covariance plus a floor:

    W = (real covariance + floor I)^-1/2        N = floor W^2, so that the whitened real covariance plus N is I
    distance = |m|^2 + tr(C + N) + tr(I) - 2 tr (C + N)^1/2      m, C: the fakes' whitened mean and covariance
    half its gradient at a whitened row x = x - T (x - m)        T = (C + N)^-1/2, the optimal transport map

A batch is too small for m and C, so they are running statistics. T is renewed every few steps, by matrix products
alone, so that no host waits for a device.

Invariant: `Running` holds only statistics of generated images, in the features' own coordinates. So a checkpoint says
nothing about the real features, and stays valid when the shard changes.

Source: the idea of Yang et al., "Representation Frechet Loss for Visual Generation" (arXiv:2604.28190); the iteration
of Higham, "Stable iterations for the matrix square root", 1997.
"""

from typing import NamedTuple

import torch
import torch.nn.functional as F

# The floor of the whitening, as a share of the mean eigenvalue; and its minimum, for images that are all alike.
FLOOR_SHARE, MIN_FLOOR = 0.05, 1e-4
# The running covariance spans so many images, and a group's running mean at least so many.
COVARIANCE_SPAN, MIN_MEAN_SPAN = 1000, 32
# All running means together span so many.
MEAN_SPAN = 250
# Each multiplies a small eigenvalue of T by at most 1.5, which also bounds T.
ITERATIONS = 14


class Running(NamedTuple):
    """The running statistics of one set of generated features.

    Attributes:
        means: (groups, channels).
        counts: the images in each mean, (groups,).
        covariance: (channels, channels).
        spanned: the images in it, ().
        mapped, mapped_spanned: these two when the transport map was computed.
    """

    means: torch.Tensor
    counts: torch.Tensor
    covariance: torch.Tensor
    spanned: torch.Tensor
    mapped: torch.Tensor
    mapped_spanned: torch.Tensor

    @classmethod
    def empty(cls, groups: int, channels: int, device: torch.device) -> Running:
        return cls(
            means=torch.zeros(groups, channels, device=device),
            counts=torch.zeros(groups, device=device),
            covariance=torch.zeros(channels, channels, device=device),
            spanned=torch.zeros((), device=device),
            mapped=torch.zeros(channels, channels, device=device),
            mapped_spanned=torch.zeros((), device=device),
        )

    def add(self, rows: torch.Tensor, members: torch.Tensor, mean_span: float) -> torch.Tensor:
        """Add a batch; returns its rows minus their groups' means.

        Args:
            rows: (images, rows of each, channels), finite.
            members: (images, groups), one-hot; an image whose row is zeros does not count.
        """
        added = members.sum(dim=0)
        self.counts.copy_((self.counts + added).clamp(max=mean_span).maximum(added))
        deviations = members.T @ rows.mean(dim=1) - added[:, None] * self.means
        self.means.add_(deviations / self.counts.clamp(min=1)[:, None])

        centred = (rows - (members @ self.means)[:, None]) * members.sum(dim=1)[:, None, None]
        flat = centred.flatten(0, 1)
        images = added.sum()
        self.spanned.copy_((self.spanned + images).clamp(max=COVARIANCE_SPAN).maximum(images))
        self.covariance.add_((flat.T @ flat / rows.shape[1] - images * self.covariance) / self.spanned.clamp(min=1))
        return centred

    def note_mapped(self) -> None:
        self.mapped.copy_(self.covariance)
        self.mapped_spanned.copy_(self.spanned)


class RealSums:
    """Sums over one set of real features, from which `Target` follows. They are on the CPU, in float64."""

    def __init__(self, groups: int, channels: int):
        self._sums = torch.zeros(groups, channels, dtype=torch.float64)
        self._counts = torch.zeros(groups, dtype=torch.float64)
        self._products = torch.zeros(channels, channels, dtype=torch.float64)

    def add(self, rows: torch.Tensor, groups: torch.Tensor) -> None:
        """`rows` is (images, rows of each, channels) on any device, and `groups` int64 (images,)."""
        values = rows.cpu().double()
        self._sums.index_add_(0, groups, values.sum(dim=1))
        self._counts += values.shape[1] * groups.bincount(minlength=len(self._counts))
        self._products += values.flatten(0, 1).T @ values.flatten(0, 1)

    def target(self, device: torch.device) -> Target:
        means = self._sums / self._counts.clamp(min=1)[:, None]
        covariance = (self._products - self._sums.T @ means) / self._counts.sum()
        variances, axes = torch.linalg.eigh(covariance)
        variances = variances.clamp(min=0)
        floor = max(FLOOR_SHARE * float(variances.mean()), MIN_FLOOR)
        whitening = axes * (variances + floor).rsqrt()
        noise = floor / (variances + floor)
        return Target(*(one.float().to(device) for one in (means, whitening, noise, torch.eye(len(noise)))))


class Target(NamedTuple):
    """What one set of features should be like. It describes a site's data, and is neither sent nor saved.

    Attributes:
        means: the real ones, (groups, channels).
        whitening: (channels, channels), from a row to the coordinates in which N is diagonal.
        noise: that diagonal, (channels,).
        transport: T, (channels, channels).
    """

    means: torch.Tensor
    whitening: torch.Tensor
    noise: torch.Tensor
    transport: torch.Tensor

    def renew(self, running: Running) -> None:
        """Compute T for `running.mapped`. Until that spans enough images, the real covariance makes up the rest."""
        covariance = self.whitening.T @ running.mapped @ self.whitening + self.noise.diag()
        identity = torch.eye(len(covariance), device=covariance.device)
        share = (running.mapped_spanned / COVARIANCE_SPAN).clamp(max=1)
        self.transport.copy_(inverse_root(identity.lerp_(covariance, share)))

    def drift(self, rows: torch.Tensor, centred: torch.Tensor, members: torch.Tensor) -> torch.Tensor:
        """Half the gradient of the distance at each whitened row; arguments as in `Running.add`."""
        whitened = (rows - (members @ self.means)[:, None]) @ self.whitening
        return whitened - centred @ self.whitening @ self.transport

    def gradient(self, drift: torch.Tensor) -> torch.Tensor:
        """The gradient at the rows themselves, scaled so that all sets count alike."""
        unit: torch.Tensor = F.normalize(drift.flatten(), dim=0).view_as(drift) * drift[0].numel() ** -0.5
        return unit @ self.whitening.T


def inverse_root(matrix: torch.Tensor) -> torch.Tensor:
    """The inverse square root of a positive definite matrix, by the coupled Newton-Schulz iteration."""
    # The norm bounds the eigenvalues, and the iteration converges for those up to 1.
    scale: torch.Tensor = matrix.norm()
    root = matrix / scale
    inverse = identity = torch.eye(len(matrix), device=matrix.device, dtype=matrix.dtype)
    for _ in range(ITERATIONS):
        factor = torch.addmm(identity, inverse, root, beta=1.5, alpha=-0.5)
        root = root @ factor
        inverse = factor @ inverse
    return inverse / scale.sqrt()
