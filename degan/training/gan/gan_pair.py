"""The GAN pair: a generator of samples from latents, its EMA, and a discriminator."""

import copy
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import nn

from degan import models
from degan.data.base import Batch, batch_size_for
from degan.data.shard import Shard
from degan.errors import SettingsError
from degan.models.class_mixture import ClassMixture, prepare_for_sampling, trained_classes
from degan.models.class_statistics import SUMS, record_means
from degan.models.colour import amplify_chroma
from degan.models.conditional import RoundRobin, call_with_labels, cyclic_labels_per_batch, run_in_batches
from degan.models.evaluating import evaluating
from degan.models.logits import Logits
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnModel, Projected
from degan.training.device import device_memory
from degan.training.device.host_inputs import from_host, scalars
from degan.training.device.random_generators import seeded
from degan.training.device.transfers import to_device
from degan.training.gan.adversarial import AdversarialLearner, Samples
from degan.training.gan.augment import AdaptiveAugmentation, augment
from degan.training.gan.class_means import ClassMeans
from degan.training.gan.frechet_loss import FrechetLoss
from degan.training.gan.gan_losses import OWN, Side
from degan.training.learner.flat import Flat
from degan.training.learner.protocol import ConditionalSampler, Counters, Section, State
from degan.training.optim.names import AVERAGE, DISCRIMINATOR, GENERATOR, MIXTURE
from degan.training.optim.schedule import fade
from degan.utils.seeds import spawn_seed

if TYPE_CHECKING:
    from degan.training.gan.encoder import Encoder


class Compared(NamedTuple):
    """The samples that the discriminator compares, and a further term of the generator's loss."""

    real: torch.Tensor
    fake: torch.Tensor
    reconstruction: torch.Tensor | None


class GanPair(AdversarialLearner):
    """A generator and a discriminator in training.

    The initial weights are the same on every worker (they depend on the seed alone). Latents differ (they
    depend on the worker as well).

    Args:
        sample_shape: (channels, height, width) or (2,).
        worker: this worker's number; seeds the latents.
        classes: the number of classes in the data; used only by a conditional pair.
    """

    losses = ("d_loss", "g_loss")

    def __init__(
        self,
        settings: Experiment,
        sample_shape: tuple[int, ...],
        worker: int,
        device: torch.device,
        classes: int = 1,
    ):
        self.classes = classes
        if settings.regularisation.augment and len(sample_shape) != 3:
            raise SettingsError("regularisation.augment: needs images, but the data has none; remove it")
        if settings.regularisation.reconstruction and len(sample_shape) != 3:
            raise SettingsError("regularisation.reconstruction: needs images, but the data has none; set it to 0")
        with seeded(spawn_seed(settings.seed, "weights"), device):
            generator, discriminator = models.pair_of(settings, tuple(sample_shape), classes)
        networks = {GENERATOR: generator, DISCRIMINATOR: discriminator}
        # The EMA starts as a copy of the generator, made before the generator's tensors become views.
        super().__init__(settings, networks, copy.deepcopy(generator), sample_shape, worker, device)
        self.ema = self._flats[AVERAGE]
        self.latent = models.latent_of(generator, settings.gan.latent)
        self._heads = None
        if isinstance(settings.gan, Projected | OwnModel):
            from degan.models import projected

            self._heads = discriminator if isinstance(discriminator, projected.Discriminator) else None
        # Read the pretrained weights now, so that a worker without them fails before the rendezvous.
        self._frozen = {"model (sha256 of the features)": self._heads.projection.network.load()} if self._heads else {}
        self.augmentation: AdaptiveAugmentation | None = None
        if target := settings.regularisation.augment_target:
            self.augmentation = AdaptiveAugmentation(settings.regularisation.augment, target, device)
        self.frechet: FrechetLoss | None = None
        if settings.regularisation.frechet:
            self.frechet = FrechetLoss(settings, sample_shape, classes, device)
        self._components = [one for one in (self.augmentation, self.frechet) if one is not None]
        self._encoder: Encoder | None = None
        self._means: ClassMeans | None = None
        self._mixture: ClassMixture | None = None
        # The network that generates samples, and the tensors of the EMA from which it was made.
        self._sampling_cache: tuple[nn.Module, list[torch.Tensor]] | None = None

    def adapt_to(self, shard: Shard) -> None:
        super().adapt_to(shard)
        if self.settings.regularisation.reconstruction:
            from degan.training.gan.encoder import Encoder  # It loads SciPy.

            classes = self.classes if self.settings.conditional else 1
            self._encoder = Encoder(shard, self.sample_shape, self.latent, classes, self.device)
        if self.frechet is not None:
            self.frechet.adapt_to(shard, self.as_compared)
        if hasattr(self.generator.module, SUMS):
            self._means = ClassMeans.of(shard, self.generator.module.get_buffer(SUMS))

    def local_state(self) -> tuple[State, Counters]:
        moments, counters = super().local_state()
        if self._means is not None:
            moments |= self._means.saved()
        return moments | {name: one.cpu().clone() for name, one in self._component_tensors.items()}, counters

    @property
    def _component_tensors(self) -> dict[str, torch.Tensor]:
        return {name: one for component in self._components for name, one in component.tensors.items()}

    def load_local_state(self, moments: State, counters: Counters) -> None:
        super().load_local_state(moments, counters)
        if self._means is not None:
            self._means = self._means.after(moments)
        for component in self._components:
            component.load(moments)

    def stash_state(self) -> Callable[[], None]:
        restore_networks = super().stash_state()
        encoder = self._encoder
        mixture = self._mixture
        means = self._means
        targets = None if self.frechet is None else self.frechet.targets
        tensors = {name: one.clone() for name, one in self._component_tensors.items()}

        def bring_back() -> None:
            restore_networks()
            self._encoder = encoder
            self._mixture = mixture
            self._sampling_cache = None
            self._means = means
            if self.frechet is not None:
                self.frechet.targets = targets
            for component in self._components:
                component.load(tensors)

        return bring_back

    def step_tensors(self) -> list[torch.Tensor]:
        return [*super().step_tensors(), *self._component_tensors.values()]

    @property
    def facts(self) -> dict[str, Any]:
        return super().facts | self._frozen

    # --- one step -----------------------------------------------------------------------------

    def _make_samples(self, batch: Batch) -> Samples:
        """Generate fakes with a real batch's classes; with `regularisation.reconstruction`, from its encoded images."""
        real, labels = to_device(batch.samples, self.device), self.labels_of(batch)
        latents = self.draw(len(real))
        if self.settings.regularisation.reconstruction:
            assert self._encoder is not None, "`adapt_to` comes before the first step"
            latents = self._encoder(real, labels, latents)
        real, fake, reconstruction = self._generate(real, latents, labels)

        if self._means is not None and labels is not None:
            record_means(self.generator.module, *self._means, labels)
        # Without a graph, the fakes only train the discriminator.
        if self.frechet is not None and self._has_whole_images and self._is_adversarial and fake.requires_grad:
            fake = self.frechet.attach(fake, labels, self._mixing_rng)
        if self._is_adversarial:
            real, fake = self._project(real, fake)
        return Samples(Side(real, labels), Side(fake, labels), latents, reconstruction)

    @property
    def _has_whole_images(self) -> bool:
        """Whether this step's fakes are like the results of `as_compared`."""
        return True

    def as_compared(self, real: torch.Tensor) -> torch.Tensor:
        """Whole real images at the size of the fakes."""
        return real

    def _generate(self, real: torch.Tensor, latents: torch.Tensor, labels: torch.Tensor | None) -> Compared:
        return self._compared(real, call_with_labels(self.generator, latents, labels))

    def _compared(self, real: torch.Tensor, fake: torch.Tensor) -> Compared:
        regularisation = self.settings.regularisation
        if not regularisation.reconstruction:
            return Compared(real, fake, None)
        after = regularisation.reconstruction_fades_after
        (weight,) = scalars(lambda: [regularisation.reconstruction * fade(after, self._batches + 1)])
        return Compared(real, fake, weight * amplify_chroma(fake - real).abs().mean())

    def _score(self, discriminator: Flat, samples: torch.Tensor, condition: Any) -> Any:
        return call_with_labels(discriminator, self._augmented(samples), condition)

    def _project(self, real: torch.Tensor, fake: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Map reals and fakes to frozen features, so that one pass serves the updates of both networks.

        The images are returned unchanged if the discriminator has no such features, or if a penalty or a custom loss
        may need the pixels.
        """
        regularisation, heads = self.settings.regularisation, self._heads
        if heads is None or regularisation.r1_gamma or self.settings.loss in ("wasserstein_gp", OWN):
            return real, fake
        features = self.passes.forward(heads.features)
        augmented = self._augmented(real)
        # Only unchanged images recur, so only their features are worth a cache.
        return features(augmented, augmented is real), features(self._augmented(fake))

    def _augmented(self, samples: torch.Tensor) -> torch.Tensor:
        """Augment images; features pass through, because they come from augmented images."""
        if samples.dim() != 4:
            return samples
        if self.augmentation is not None:
            return self.augmentation(samples, self._mixing_rng)
        return augment(samples, self.settings.regularisation.augment, self._mixing_rng)

    def _observe_logits(self, real_logits: Logits, fake_logits: Logits) -> None:
        if self.augmentation is not None:
            self.augmentation.observe(real_logits, fake_logits)

    def apply(self, section: Section, gradient: np.ndarray | torch.Tensor) -> None:
        """As `model.class_gain` fades, the weights that it scales keep a share of their step.

        A lower gain in the forward pass would change the samples of stored weights.
        """
        weights = self._fading_weights() if GENERATOR in self._networks_in(section) else []
        if not weights:
            super().apply(section, gradient)
            return

        (lost_share,) = scalars(lambda: [1 - self._class_share()])
        before = torch.cat([one.data for one in weights], dim=1)
        super().apply(section, gradient)
        kept = torch.cat([one.data for one in weights], dim=1).lerp_(before, lost_share)
        torch.split_with_sizes_copy(kept, [one.shape[1] for one in weights], dim=1, out=[one.data for one in weights])

    def _class_share(self) -> float:
        model = self.settings.gan
        assert isinstance(model, Projected), "only this model has a class gain"
        return max(1 / model.class_gain, fade(model.class_gain_fades_after, self._optimisers[GENERATOR].steps + 1))

    def _fading_weights(self) -> list[nn.Parameter]:
        """The weights that a fading `model.class_gain` scales, (classes, values) each."""
        model = self.settings.gan
        if not isinstance(model, Projected) or model.class_gain <= 1 or not model.class_gain_fades_after:
            return []
        from degan.models.projected import Norm

        norms = [layer for layer in self.generator.module.modules() if isinstance(layer, Norm)]
        return [norm.of_classes for norm in norms if norm.of_classes is not None]

    def draw(self, count: int) -> torch.Tensor:
        """The next latents of this worker, float32 (count, latent)."""
        return from_host(lambda: torch.randn(count, self.latent, generator=self._latent_rng), self.device)

    def labels_of(self, batch: Batch) -> torch.Tensor | None:
        """The labels on the device, or None if the pair is unconditional."""
        return to_device(batch.labels, self.device) if self.settings.conditional else None

    # --- the output ---------------------------------------------------------------------------

    def by_class(self) -> ConditionalSampler | None:
        return (
            ConditionalSampler(self.sample, self.latent, list(self.drawn_classes))
            if self.settings.conditional
            else None
        )

    def show(self, count: int) -> torch.Tensor:
        """Samples of the EMA generator for latents that are fixed for the whole run."""
        latents = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "grid"))
        return self.sample(torch.randn(count, self.latent, generator=latents))

    def measure[Metrics](self, evaluate: Callable[[Callable[[Any], torch.Tensor]], Metrics]) -> Metrics:
        """The metrics of the EMA generator's samples, for the same latents at each call."""
        latents = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "evaluation"))
        drawn = self.drawn_classes if self.settings.conditional else []
        return evaluate(
            RoundRobin(lambda count: self.sample(torch.randn(count, self.latent, generator=latents)), drawn)
        )

    @property
    def drawn_classes(self) -> list[int]:
        """The classes that the generator has learnt."""
        return trained_classes(self._mixture or self.ema.module, self.classes)

    @device_memory.in_evaluation
    @torch.no_grad()
    def sample(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        """The EMA generator's samples, (n, *sample_shape) in [-1, 1] on the device, for latents (n, latent).

        Args:
            labels: the classes for a conditional generator, int64 (n,); None for round-robin classes.
        """
        if labels is None and self.settings.conditional:
            labels = cyclic_labels_per_batch(256, len(latents), self.drawn_classes)
        labels = None if labels is None else to_device(labels, self.device)
        network = self._sampling_network()
        with evaluating(self.modules[AVERAGE]):
            size = self.settings.run.evaluate_batch_size or batch_size_for(256, self.sample_shape)
            return run_in_batches(network, to_device(latents, self.device), labels, size)

    def _sampling_network(self) -> Callable[..., torch.Tensor]:
        """The network that generates samples: the EMA or the mixture, with class statistics if the run has them."""
        if self._mixture is None and not self.settings.tracks_classes:
            return self.ema
        # An evaluation samples several times, and a calibration takes a pass for each class.
        # The tensors are compared as one, because each comparison waits for the device.
        tensors = [torch.cat([one.flatten() for one in self.modules[AVERAGE].state_dict().values()])]
        if self._sampling_cache is None or not all(map(torch.equal, tensors, self._sampling_cache[1], strict=True)):
            self._sampling_cache = prepare_for_sampling(self._mixture or self.ema.module, self.latent), tensors
        return self._sampling_cache[0]

    @torch.no_grad()
    def mix(self, generators: Sequence[dict[str, np.ndarray]], weights: Sequence[float]) -> None:
        """Sample from a mixture of EMA generators from now on; each is given as its vectors by name."""
        own = self.state(generators[0])[0]
        members = []
        for vectors in generators:
            self.load(vectors, {})
            members.append(copy.deepcopy(self.modules[AVERAGE]))
        self.load(own, {})
        classes = self.classes if self.settings.conditional else 0
        self._mixture = ClassMixture(members, weights, self.latent, classes).to(self.device)
        self._sampling_cache = None

    @property
    def saved_modules(self) -> dict[str, nn.Module]:
        return self.modules | ({} if self._mixture is None else {MIXTURE: self._mixture})
