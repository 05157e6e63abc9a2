"""The generator's Frechet loss: its images should have the real ones' statistics in a deep network's late features.

    fakes -> random crop, enlarged -> EfficientNet -> sets of rows -> `degan.training.gan.frechet` -> their gradient

The discriminator's heads judge local detail. This loss teaches what the images show, and in which proportions. Real
images pass the network only once, at the start.

It has no weight of its own. The backward pass adds its gradient to the adversarial one at the images, scaled to a
multiple of that one's norm. So it needs no calibration, and follows a loss scale.
"""

import logging
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F

from degan.data.base import batch_size_for
from degan.data.shard import Shard
from degan.errors import SettingsError
from degan.models.features.efficientnet import FrozenEfficientnet
from degan.settings.schema.experiment import Experiment
from degan.training.device import precision
from degan.training.device.host_inputs import from_host
from degan.training.device.transfers import to_device
from degan.training.gan import frechet
from degan.training.gan.component import Component
from degan.training.gan.frechet import RealSums, Running, Target
from degan.training.optim.names import LOCAL
from degan.utils.advancing import counted

log = logging.getLogger(__name__)

# The network sees images at twice their side, within these limits.
MIN_INPUT_SIDE, MAX_INPUT_SIDE = 64, 224
# The side of a crop, as a share of the image's.
CROP = 0.94
# A map gives two sets: its mean, and its rows at so many positions along each side.
GRID = 4
# The steps between two transport maps. With 100 the training oscillates.
RENEW_EVERY = 16
# An image's gradient is at most so many times the batch's geometric mean. A stale map rewards outliers.
MAX_GRADIENT_RATIO = 2.0
# The real statistics come from at most so many images.
MAX_REAL_IMAGES = 2048
# A class with fewer patients in that sample shares the mean of all such classes. Its own would pull towards them.
MIN_PATIENTS = 50
CPU_BATCH_SIZE, DEVICE_BATCH_SIZE = 16, 256


class Targets(NamedTuple):
    """The real statistics of a shard.

    Attributes:
        members: each class's group, one-hot (classes, classes + 1). The last group has the small classes.
        mean_span: the images that a group's running mean spans.
    """

    sets: list[Target]
    members: torch.Tensor
    mean_span: float


class FrechetLoss(Component):
    """The loss of one worker.

    Attributes:
        targets: None before `adapt_to`.

    Raises:
        SettingsError: the samples are no grey or colour images.
        WeightsError: the network's weights are neither cached nor downloadable.
    """

    def __init__(self, settings: Experiment, sample_shape: tuple[int, ...], classes: int, device: torch.device):
        if len(sample_shape) != 3 or sample_shape[0] not in (1, 3):
            raise SettingsError(
                f"regularisation.frechet: needs grey or colour images, but the samples are {sample_shape}; set it to 0"
            )
        self._strength = settings.regularisation.frechet
        self._classes = classes if settings.conditional else 1
        self._device = device
        # Float16 would need a loss scale.
        self._dtype = precision.dtype_of(settings.optimiser, device)
        if self._dtype != torch.bfloat16:
            self._dtype = None
        self._network = FrozenEfficientnet()
        self._network.load()
        self._channels = [channels for channels in self._network.channels for _ in range(2)]
        self._running = [Running.empty(self._classes + 1, channels, device) for channels in self._channels]
        self.targets: Targets | None = None

    @property
    def tensors(self) -> dict[str, torch.Tensor]:
        # As the state of local tensors, it stays behind when a checkpoint leaves a site without those.
        return {
            f"frechet.{LOCAL}.{index}.{name}": tensor
            for index, running in enumerate(self._running)
            for name, tensor in running._asdict().items()
        }

    def note_loaded(self) -> None:
        if self.targets is not None:
            for target, running in zip(self.targets.sets, self._running, strict=True):
                target.renew(running)

    @torch.no_grad()
    def adapt_to(self, shard: Shard, as_compared: Callable[[torch.Tensor], torch.Tensor]) -> None:
        """Compute the real statistics; `as_compared` gives real images the size of the fakes."""
        chosen = np.sort(np.random.default_rng(0).permutation(len(shard))[:MAX_REAL_IMAGES])
        labels = shard.labels[chosen] if self._classes > 1 else np.zeros(len(chosen), np.int64)
        pairs = np.unique(np.stack([labels, shard.groups[chosen]]), axis=1)
        is_large = np.bincount(pairs[0], minlength=self._classes) >= MIN_PATIENTS
        group_of = torch.from_numpy(np.where(is_large, np.arange(self._classes), self._classes))
        groups = group_of[torch.as_tensor(labels)]

        log.info("starting: computing the features of %d images for the Frechet loss", len(chosen))
        random = torch.Generator().manual_seed(0)
        sums = [RealSums(self._classes + 1, channels) for channels in self._channels]
        size = CPU_BATCH_SIZE if self._device.type == "cpu" else DEVICE_BATCH_SIZE
        size = batch_size_for(size, shard.source.sample_shape)
        for start in counted(range(0, len(chosen), size), "real images"):
            images = as_compared(to_device(shard.take(chosen[start : start + size]).samples, self._device))
            if shard.flips:
                images[1::2] = images[1::2].flip(-1)
            for one, rows in zip(sums, self.sets_of(images, random), strict=True):
                one.add(rows, groups[start : start + size])

        members = F.one_hot(group_of, self._classes + 1).float().to(self._device)
        mean_span = max(frechet.MIN_MEAN_SPAN, frechet.MEAN_SPAN / len(groups.unique()))
        self.targets = Targets([one.target(self._device) for one in sums], members, mean_span)
        self.note_loaded()

    def attach(self, fake: torch.Tensor, labels: torch.Tensor | None, random: torch.Generator) -> torch.Tensor:
        """The same fakes, through which a backward pass also carries this loss's gradient."""
        direction = self._strength * self.direction(fake, labels, random)
        joined: torch.Tensor = _WithDirection.apply(fake, direction)
        return joined

    def direction(self, fake: torch.Tensor, labels: torch.Tensor | None, random: torch.Generator) -> torch.Tensor:
        """The loss's gradient at a batch, with a norm of 1. The batch enters the running statistics."""
        assert self.targets is not None, "`adapt_to` comes before the first step"
        images = fake.detach().requires_grad_()
        sets = self.sets_of(images, random)

        with torch.no_grad():
            members = self.targets.members[:1].expand(len(fake), -1) if labels is None else self.targets.members[labels]
            members = members * sets[-1].isfinite().all()
            gradients = []
            for rows, running, target in zip(sets, self._running, self.targets.sets, strict=True):
                finite = rows.nan_to_num(0, 0, 0)
                centred = running.add(finite, members, self.targets.mean_span)
                gradients.append(target.gradient(target.drift(finite, centred, members)))

        (gradient,) = torch.autograd.grad(sets, images, gradients)
        norms = gradient.flatten(1).norm(dim=1).clamp(min=torch.finfo(torch.float32).tiny)
        shares = (MAX_GRADIENT_RATIO * norms.log().mean().exp() / norms).clamp(max=1)
        return F.normalize((gradient * shares[:, None, None, None]).flatten(), dim=0).view_as(fake)

    def after_step(self, batches: int) -> None:
        if batches % RENEW_EVERY == 0:
            for running in self._running:
                running.note_mapped()
            self.note_loaded()

    def sets_of(self, images: torch.Tensor, random: torch.Generator) -> list[torch.Tensor]:
        """The sets of rows of a batch, float32 (images, rows of each, channels)."""
        crops = _random_crops(images, random)
        with precision.autocast(self._device, self._dtype):
            all_maps = self._network(crops)
        sets = []
        for maps in all_maps:
            step = max(1, maps.shape[2] // GRID)
            sets.append(maps.float().mean(dim=(2, 3))[:, None])
            sets.append(maps[:, :, step // 2 :: step, step // 2 :: step].float().flatten(2).mT)
        return sets


class _WithDirection(torch.autograd.Function):
    """The identity. Its backward pass adds a direction, times the norm of the gradient that arrives."""

    @staticmethod
    def forward(context: Any, fake: torch.Tensor, direction: torch.Tensor) -> torch.Tensor:
        context.save_for_backward(direction)
        return fake.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        (direction,) = context.saved_tensors
        return gradient + direction * gradient.norm(), None


def _random_crops(images: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    """A crop of each image, resized for the network. As matrix products, its backward pass is deterministic."""
    count = len(images)
    side = min(max(2 * max(images.shape[2:]), MIN_INPUT_SIDE), MAX_INPUT_SIDE)
    top, left = from_host(lambda: torch.rand(2, count, 1, generator=random), images.device)
    centres = (torch.arange(side, device=images.device) + 0.5) / side

    def resizing(pixels: int, offset: torch.Tensor) -> torch.Tensor:
        """Antialiased linear interpolation along an axis, (images, 1, side, pixels)."""
        positions = (pixels * (offset * (1 - CROP) + CROP * centres) - 0.5).clamp(0, pixels - 1)
        width = max(pixels * CROP / side, 1)
        distances = (positions[:, :, None] - torch.arange(pixels, device=images.device)).abs() / width
        return F.normalize((1 - distances).clamp(min=0), p=1, dim=2)[:, None]

    return resizing(images.shape[2], top) @ images @ resizing(images.shape[3], left).mT
