"""Trains the generator of `model.two_stages`: first whole images at 64 pixels, and then the upsampler on crops.

    first stage     latent -> 64 pixels                       against the real images, reduced
    second stage    latent -> 64 pixels -> crop -> upsampler  against the same crop of the real images

Up to 256 pixels the discriminator sees 64 in both stages, so every step costs about the same. At 512 a crop has 128.
Each network holds both of its stages in one vector, and the stage that rests has a gradient of zero.

Invariant: the stage follows from the run's progress alone, on which all workers agree. So a joiner, or a site that
misses rounds, trains the same stage as its peers, and a checkpoint needs no further state. An extension
resets the progress (`degan.training.optim.run_length`), so both stages run again from the weights that they have.

The upsampler learns from generated images, whose faults it can then repair; one that is trained on real pairs cannot.
The first stage rests meanwhile: training it on gave a worse distance in the same time (benchmarks/recipes/README.md).
"""

from collections.abc import Callable, Hashable

import torch
import torch.nn.functional as F

from degan.models.colour import amplify_chroma
from degan.models.projected import FIRST_STAGE_SIDE, TwoStageDiscriminator
from degan.training.device.host_inputs import from_host
from degan.training.gan.gan_pair import Compared, GanPair
from degan.training.optim.schedule import SECOND_STAGE

# Only the means of blocks of this many output pixels are tied to the first stage, so the upsampler may change detail.
LAYOUT_BLOCK = 8
LAYOUT_WEIGHT = 4.0


class TwoStagePair(GanPair):
    """A pair with a `degan.models.projected.TwoStageGenerator`."""

    @property
    def _stages(self) -> TwoStageDiscriminator:
        assert isinstance(self._heads, TwoStageDiscriminator), "the settings have two stages"
        return self._heads

    def set_progress(self, progress: float) -> None:
        self._stages.judges_crops = progress >= SECOND_STAGE

    def stash_state(self) -> Callable[[], None]:
        restore_pair = super().stash_state()
        judges_crops = self._stages.judges_crops

        def restore() -> None:
            restore_pair()
            self._stages.judges_crops = judges_crops

        return restore

    @property
    def _phase(self) -> Hashable:
        return super()._phase, self._stages.judges_crops

    @property
    def _is_adversarial(self) -> bool:
        return self._stages.judges_crops or super()._is_adversarial

    @property
    def _has_whole_images(self) -> bool:
        return not self._stages.judges_crops

    def as_compared(self, real: torch.Tensor) -> torch.Tensor:
        return F.avg_pool2d(real, real.shape[2] // FIRST_STAGE_SIDE)

    def _generate(self, real: torch.Tensor, latents: torch.Tensor, labels: torch.Tensor | None) -> Compared:
        if not self._stages.judges_crops:
            return self._compared(self.as_compared(real), self._first_stage(latents, labels))

        factor = real.shape[2] // FIRST_STAGE_SIDE
        with torch.no_grad():
            small = self._first_stage(latents, labels)
        side = self._stages.crop_side // factor
        # From the latents' generator, because an accumulated step draws its fakes twice.
        end, shape = FIRST_STAGE_SIDE - side + 1, (len(real), 2)
        corners = from_host(lambda: torch.randint(end, shape, generator=self._latent_rng), self.device)
        small = _crops(small, corners, side)
        fake = self.passes.forward(self.generator.module.get_submodule("upsampler"))(small, latents, labels)

        drift = F.avg_pool2d(fake, LAYOUT_BLOCK) - F.avg_pool2d(small, LAYOUT_BLOCK // factor)
        layout = LAYOUT_WEIGHT * amplify_chroma(drift).abs().mean()
        return Compared(_crops(real, factor * corners, factor * side), fake.clamp(-1, 1), layout)

    def _first_stage(self, latents: torch.Tensor, labels: torch.Tensor | None) -> torch.Tensor:
        forward = self.passes.forward(lambda module: module(latents, labels, upsamples=False))
        small: torch.Tensor = self.generator.run(forward)
        return small


def _crops(images: torch.Tensor, corners: torch.Tensor, side: int) -> torch.Tensor:
    """A square of each image, whose top and left are a row of `corners`."""
    positions = corners[:, :, None] + torch.arange(side, device=corners.device)  # (batch, 2, side)
    rows = images.gather(2, positions[:, None, 0, :, None].expand(-1, images.shape[1], -1, images.shape[3]))
    return rows.gather(3, positions[:, None, 1, None, :].expand(-1, images.shape[1], side, -1))
