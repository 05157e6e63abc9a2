"""The teachers of a run as frozen networks, and their ensemble."""

from collections.abc import Callable, Sequence

import torch
import torch.nn.functional as F
from torch import nn

from degan import models
from degan.core.runtime.final_exchange.bundle import Bundle
from degan.features.one_shot.losses import BatchNormDistance
from degan.models import classifiers
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Dcgan, Mlp
from degan.settings.schema.modes.one_shot import OneShot
from degan.training.device.precision import autocast, dtype_of
from degan.training.device.random_generators import seeded
from degan.training.learner.flat import Flat
from degan.training.optim.names import AVERAGE, BUFFERS
from degan.utils.device_backend import in_image_format, without_capture_check
from degan.utils.seeds import spawn_seed

NETWORK = "classifier"


def logits_of(network: nn.Module, images: torch.Tensor, dtype: torch.dtype | None) -> torch.Tensor:
    """A network's logits, float32 (batch, classes), under autocast to `dtype` unless that is None."""
    if dtype is not None and images.is_cuda:
        images = in_image_format(images)
    with autocast(images.device, dtype):
        logits: torch.Tensor = network(images)
    return logits.float()


class Teacher:
    """One teacher.

    Attributes:
        counts: float32 (classes,), the samples of each class that it has seen.
        classes: int64, the classes that it knows, ascending.
        statistics: measures a batch's distance from the running statistics of its BatchNorm layers.
        generator: its worker's small GAN; None if there is none.
        dtype: the autocast dtype during the inversion; None without mixed precision.
    """

    def __init__(self, settings: Experiment, bundle: Bundle, sample_shape: tuple[int, ...], device: torch.device):
        self.worker = bundle.worker
        self.counts = torch.tensor(bundle.counts, dtype=torch.float32, device=device)
        self.classes = self.counts.nonzero().flatten()
        self.dtype = dtype_of(settings.optimiser, device)
        # Build with the teacher's seed: the bundle overwrites the weights, but lacks the values that are not trained.
        with seeded(spawn_seed(settings.seed, "weights")):
            network = classifiers.build(settings.required_classifier, sample_shape, len(bundle.counts))
            generator = (
                models.build(generator_settings(settings), sample_shape)[0] if AVERAGE in bundle.vectors else None
            )
        self.network = _load_frozen(network.to(device), bundle, NETWORK)
        self.statistics = BatchNormDistance(self.network)
        self.generator = None if generator is None else _load_frozen(generator.to(device), bundle, AVERAGE)
        latent = generator_settings(settings).latent
        self._latent = latent if generator is None else models.latent_of(generator, latent)

    def latents(self, count: int, random: torch.Generator) -> torch.Tensor:
        """Inputs of its small GAN, float32 (count, latent)."""
        return torch.randn(count, self._latent, generator=random).to(self.counts.device)

    def draw(self, latents: torch.Tensor) -> torch.Tensor:
        """The images of its small GAN."""
        assert self.generator is not None, "the settings have given each worker a GAN"
        images: torch.Tensor = self.generator(latents)
        return images


def generator_settings(settings: Experiment) -> Dcgan | Mlp:
    """The settings of the small GANs, for images of the classifier's size."""
    kind: Callable[..., Dcgan | Mlp] = Dcgan if settings.mode_as(OneShot).generator == "dcgan" else Mlp
    return kind(image_size=settings.image_size)


def _load_frozen(network: nn.Module, bundle: Bundle, name: str) -> nn.Module:
    """Load a bundle's weights into a network, freeze it, and set it to evaluation mode."""
    flat = Flat(network)
    flat.dense_values.write(torch.from_numpy(bundle.vectors[name]))
    flat.load_statistics(torch.from_numpy(bundle.vectors[f"{name}.{BUFFERS}"]))
    flat.freeze(True)
    return network.eval()


class TeacherEnsemble:
    """All teachers together: the weighted sum of their logits.

    Args:
        kind: `counts` weighs a teacher's vote on a class by its share of all samples of that class; `uniform` weighs
            all teachers alike. `learned` begins with the counts, and `learn` changes the weights.
    """

    def __init__(self, teachers: Sequence[Teacher], kind: str):
        self.teachers = list(teachers)
        counts = torch.stack([teacher.counts for teacher in self.teachers])
        self.known = counts.sum(dim=0) > 0
        shares = torch.ones_like(counts) if kind == "uniform" else counts
        self.weights = shares / shares.sum(dim=0).clamp(min=1e-12)

    @torch.no_grad()
    def logits(self, images: torch.Tensor) -> torch.Tensor:
        """float32 (batch, classes); a class that nobody knows gets the lowest logit."""
        log_probs = torch.stack([F.log_softmax(teacher.network(images), dim=1) for teacher in self.teachers])
        total = (self.weights[:, None] * log_probs).sum(dim=0)
        return total.masked_fill(~self.known, float(total.min()) - 10)

    def learn(self, images: torch.Tensor, labels: torch.Tensor, steps: int = 100) -> None:
        """Fit one weight for each teacher to labelled images, by Adam on the cross entropy of the ensemble.

        Source: Dai et al., "Enhancing One-Shot Federated Learning Through Data and Ensemble Co-Boosting", ICLR 2024.
        """
        with torch.no_grad():
            log_probs = torch.stack([F.log_softmax(teacher.network(images), dim=1) for teacher in self.teachers])
        log_scales = torch.zeros(len(self.teachers), device=images.device, requires_grad=True)
        optimiser = without_capture_check(torch.optim.Adam([log_scales], lr=0.1))
        initial = self.weights
        for _ in range(steps):
            optimiser.zero_grad()
            weights = initial * log_scales.exp()[:, None]
            weights = weights / weights.sum(dim=0).clamp(min=1e-12)
            F.cross_entropy((weights[:, None] * log_probs).sum(dim=0), labels).backward()
            optimiser.step()
        weights = initial * log_scales.detach().exp()[:, None]
        self.weights = weights / weights.sum(dim=0).clamp(min=1e-12)
