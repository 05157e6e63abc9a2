"""The contract of a GAN's two losses: each is a function from a `GanBatch` to a scalar.

    def discriminator_loss(gan):
        return F.softplus(-gan.score_real()).mean() + F.softplus(gan.score_fake()).mean()

    def generator_loss(gan):
        return F.softplus(-gan.score_fake()).mean()

The losses of the setting `loss` are such functions too. A loss trains only its own network: in the discriminator's
the fakes are detached, and in the generator's the discriminator is frozen.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn

from degan import user_code
from degan.errors import UsageError
from degan.models.conditional import call_with_labels, unwrapped
from degan.models.logits import Logits
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Projected
from degan.training.gan import losses
from degan.training.learner.flat import Flat

OWN = "own"


class Side(NamedTuple):
    """The reals or the fakes of a batch.

    Attributes:
        samples: (batch, *sample_shape).
        condition: what the discriminator gets with them: their classes, a paired run's inputs, or None.
    """

    samples: torch.Tensor
    condition: Any = None

    def detached(self) -> Side:
        return Side(self.samples.detach(), self.condition)


@dataclass(frozen=True)
class GanBatch:
    """The argument `gan` of a loss.

    Attributes:
        fake: the generated samples.
        labels: their classes, int64 (batch,); None unless the GAN is conditional.
        step: how many gradients of the generator this worker has computed before.
        random: this worker's checkpointed random generator, on the CPU.
    """

    fake: torch.Tensor
    labels: torch.Tensor | None
    step: int
    random: torch.Generator
    _real: torch.Tensor | None
    _inputs: Any
    _generator: Flat | None
    _discriminator: Flat
    _score: Callable[[torch.Tensor, Any], Any]
    _real_condition: Any
    _fake_condition: Any

    @property
    def real(self) -> torch.Tensor:
        """The real samples; in a paired run, the targets."""
        if self._real is None:
            raise UsageError("your loss reads gan.real, but this worker has none yet; train its discriminator first")
        return self._real

    def score_real(self, samples: torch.Tensor | None = None) -> Any:
        """The discriminator's outputs for `real`, or for samples in its place; with its condition and augmentation."""
        return self._score(self.real if samples is None else samples, self._real_condition)

    def score_fake(self, samples: torch.Tensor | None = None) -> Any:
        """Like `score_real`, for `fake`."""
        return self._score(self.fake if samples is None else samples, self._fake_condition)

    @property
    def discriminator(self) -> nn.Module:
        """The network as the user has built it."""
        return unwrapped(self._discriminator.module)

    @property
    def generator(self) -> nn.Module:
        """The network as the user has built it."""
        return unwrapped(self._local_generator("generator").module)

    @property
    def inputs(self) -> Any:
        """What the generator has made `fake` from: latents (batch, latent), or a paired run's inputs."""
        self._local_generator("inputs")
        return self._inputs

    def generate(self, inputs: Any) -> torch.Tensor:
        """The generator's samples for other inputs, of the classes `labels`."""
        return call_with_labels(self._local_generator("generate"), inputs, self.labels)

    def _local_generator(self, attribute: str) -> Flat:
        if self._generator is None:
            raise UsageError(
                f"your loss uses gan.{attribute}, but in this mode the fakes come from another worker's generator; "
                "leave that term out, or choose a mode that averages, such as partial_exchange"
            )
        return self._generator


class GanLosses(NamedTuple):
    generator: Callable[[GanBatch], torch.Tensor]
    discriminator: Callable[[GanBatch], torch.Tensor]


def losses_of(settings: Experiment, name: str, observe: Callable[[Logits, Logits], None]) -> GanLosses:
    """The losses of a name: `own`, or one of `degan.training.gan.losses.NAMES`.

    Args:
        observe: gets the logits of the reals and of the fakes from a built-in loss of the discriminator.

    Raises:
        UsageError: the user's code lacks a loss.
    """
    if name == OWN:
        return GanLosses(
            generator=_own_loss("generator_loss"),
            discriminator=_own_loss("discriminator_loss"),
        )
    penalty = settings.regularisation.gradient_penalty if name == "wasserstein_gp" else 0.0

    def discriminator(gan: GanBatch) -> torch.Tensor:
        # Projected heads have no BatchNorm, so one pass serves reals and fakes, with one spectral norm.
        if isinstance(settings.model, Projected) and gan._fake_condition is gan._real_condition:
            labels = None if gan.labels is None else gan.labels.repeat(2)
            both = gan._score(torch.cat([gan.real, gan.fake]), labels)
            real_logits, fake_logits = both.split([len(gan.real), len(gan.fake)])
        else:
            real_logits, fake_logits = gan.score_real(), gan.score_fake()
        observe(real_logits, fake_logits)

        loss = losses.discriminator_loss(name, real_logits, fake_logits)
        if penalty:
            loss = loss + penalty * losses.gradient_penalty(gan.score_real, gan.real, gan.fake, gan.random)
        return loss

    return GanLosses(lambda gan: losses.generator_loss(name, gan.score_fake()), discriminator)


def _own_loss(name: str) -> Callable[[GanBatch], torch.Tensor]:
    return functools.partial(_call_own, name, user_code.part(name, "loss"))


def _call_own(name: str, function: Callable[..., Any], gan: GanBatch) -> torch.Tensor:
    from degan.training.tasks.task import as_scalar

    loss = as_scalar(name, function, user_code.call(name, function, gan))
    if not loss.requires_grad:
        fix = "compute it from gan.score_fake(), without detach, numpy or no_grad"
        raise user_code.result_error(name, function, f"has no gradient; {fix}")
    return loss
