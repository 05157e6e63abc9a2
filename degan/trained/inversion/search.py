"""Finds the latents, and the classes, whose samples are nearest to given images.

1. The generator draws a pool of samples of each class. An image starts from its nearest ones, by thumbnails, spread
   over the classes that it may have, and over the members of a mixture.
2. Short trials of Adam on the pixels reduce the starts to the best one, and so choose the class.
3. That one is optimised with the full loss. The result is the best latent on its way.

Latents stay within the ball that holds the generator's normal prior, so that paths between them are plausible.

Invariant: an image's result does not depend on the other images. The pool depends on the seed alone, and each loss on
its own row. Every batch is padded to one size, because kernels round differently at another, and Adam amplifies that.

Source: Karras et al., "Analyzing and Improving the Image Quality of StyleGAN", CVPR 2020, appendix D. Departures: the
search is in the input space, has no noise maps, and uses several starts in place of noise on the latents.
"""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F

from degan.trained.inversion.distance import Distance
from degan.trained.inversion.generator import Choice, Differentiable
from degan.trained.synthetic.inputs import Inputs
from degan.training.device.transfers import to_device
from degan.utils.seeds import spawn_seed

# The pool of all classes together, at most this many samples and batches; and the least number of samples of a class.
POOL, POOL_BATCHES, MIN_CLASS_POOL = 2048, 128, 16
THUMBNAIL_SIDE = 16
# An image has one start for each class that it may have, within these limits.
MIN_STARTS, MAX_STARTS = 4, 12
# For each trial its steps, as a fraction of the final ones, and the number of candidates that it keeps.
TRIALS = (0.1, 3), (0.25, 1)
RATE = 0.5
BETAS = 0.7, 0.9
# The norm of fewer than one in a thousand normal latents exceeds the root of their size by this.
RADIUS_MARGIN = 2.5


class Candidate(NamedTuple):
    """A latent for the image with the index `owner`; on the CPU."""

    owner: int
    choice: Choice
    latent: torch.Tensor
    loss: float


class Search:
    """The search in one generator; the best start of an image gets `steps` steps."""

    def __init__(self, generator: Differentiable, distance: Distance, steps: int, seed: int) -> None:
        self._generator = generator
        self._distance = distance
        self._steps = steps
        self._seed = seed
        self._pools: dict[Choice, tuple[torch.Tensor, torch.Tensor]] = {}

    def find(self, images: torch.Tensor, labels: Sequence[int | None]) -> Inputs:
        """Project images (n, channels, height, width) on the CPU; a label of None lets the search choose the class.

        Returns:
            The `latents`, `labels` and `members`.
        """
        candidates = [one for owner, label in enumerate(labels) for one in self._starts(owner, images[owner], label)]
        for share, kept in TRIALS:
            fitted = self._fit(images, candidates, Distance(), math.ceil(share * self._steps))
            by_owner = itertools.groupby(sorted(fitted, key=lambda one: (one.owner, one.loss)), lambda one: one.owner)
            candidates = [one for _, ranked in by_owner for one in itertools.islice(ranked, kept)]

        found = sorted(self._fit(images, candidates, self._distance, self._steps), key=lambda one: one.owner)
        return {
            "latents": torch.stack([one.latent for one in found]),
            "labels": torch.tensor([one.choice.label for one in found]),
            "members": torch.tensor([one.choice.member for one in found]),
        }

    @torch.no_grad()
    def _pool(self, choice: Choice) -> tuple[torch.Tensor, torch.Tensor]:
        """The latents of one class and member, and the thumbnails of their samples."""
        generator = self._generator
        if choice not in self._pools:
            size = generator.batch_size
            count = max(MIN_CLASS_POOL, min(POOL, POOL_BATCHES * size) // len(generator.choices))
            random = torch.Generator().manual_seed(spawn_seed(self._seed, "projection", *choice))
            latents = torch.randn(math.ceil(count / size) * size, generator.latent, generator=random)
            labels = torch.full((size,), choice.label, device=generator.device)
            samples = (generator(batch, labels, choice.member) for batch in latents.to(generator.device).split(size))
            self._pools[choice] = latents, torch.cat([_thumbnails(one.cpu()) for one in samples])
        return self._pools[choice]

    def _starts(self, owner: int, image: torch.Tensor, label: int | None) -> list[Candidate]:
        """The nearest sample of each class, then the second nearest of each, and so on."""
        thumbnail = _thumbnails(image[None])
        choices = [one for one in self._generator.choices if label in (None, one.label)]
        ranked = []
        for choice in choices:
            errors = (self._pool(choice)[1] - thumbnail).square_().sum(dim=1).nan_to_num(math.inf)
            values, rows = (one.tolist() for one in errors.topk(MIN_STARTS, largest=False))
            ranked += [(rank, values[rank], choice, row) for rank, row in enumerate(rows)]

        nearest = sorted(ranked)[: min(max(len(choices), MIN_STARTS), MAX_STARTS)]
        return [Candidate(owner, choice, self._pool(choice)[0][row], error) for _, error, choice, row in nearest]

    def _fit(
        self, images: torch.Tensor, starts: Sequence[Candidate], distance: Distance, steps: int
    ) -> list[Candidate]:
        """Optimise the candidates, in padded batches of one member each; the results are ordered by member."""
        size = self._generator.batch_size
        results = []
        for member in sorted({one.choice.member for one in starts}):
            for batch in itertools.batched((one for one in starts if one.choice.member == member), size, strict=False):
                padded = list(itertools.islice(itertools.cycle(batch), size))
                latents, losses = self._descend(images[[one.owner for one in padded]], padded, distance, steps)
                rows = zip(batch, latents.cpu(), losses.tolist(), strict=False)
                results += [start._replace(latent=latent, loss=loss) for start, latent, loss in rows]
        return results

    def _descend(
        self, images: torch.Tensor, starts: Sequence[Candidate], distance: Distance, steps: int
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the best latents on Adam's way, and their losses. No step waits for the device."""
        device = self._generator.device
        targets = distance.features(to_device(images, device))
        labels = to_device(torch.tensor([one.choice.label for one in starts]), device)
        best = to_device(torch.stack([one.latent for one in starts]), device)
        least = torch.full((len(starts),), math.inf, device=device)

        radius = math.sqrt(self._generator.latent) + RADIUS_MARGIN
        latents = best.clone().requires_grad_()
        optimiser = torch.optim.Adam([latents], betas=BETAS, eps=1e-12)
        for step in range(steps + 1):
            losses = distance.between(self._generator(latents, labels, starts[0].choice.member), targets)
            is_better = losses.detach() < least
            best = torch.where(is_better[:, None], latents.detach(), best)
            least = torch.where(is_better, losses.detach(), least)
            if step == steps:
                break

            optimiser.zero_grad()
            losses.sum().backward(inputs=[latents])
            optimiser.param_groups[0]["lr"] = RATE * min(1.0, 2 * (1 - step / steps))
            optimiser.step()
            with torch.no_grad():
                latents *= (radius / latents.norm(dim=1, keepdim=True)).clamp(max=1)
        return best, least


def _thumbnails(images: torch.Tensor) -> torch.Tensor:
    height, width = (min(THUMBNAIL_SIDE, side) for side in images.shape[2:])
    return F.adaptive_avg_pool2d(images, (height, width)).flatten(1)
