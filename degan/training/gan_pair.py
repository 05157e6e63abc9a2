"""The GAN pair: a generator and a discriminator, their optimisers, and the generator's EMA.

The vector is the generator's parameters followed by the discriminator's. The mode decides what happens between
`gradients` and `apply`: nothing, or an exchange with peers.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

from degan import models
from degan.data.base import Batch, batch_size_for
from degan.data.shard import Shard
from degan.errors import SettingsError
from degan.models import projected
from degan.models.class_mixture import ClassMixture, prepare_for_sampling, trained_classes
from degan.models.class_statistics import SUMS, record_means
from degan.models.colour import amplify_chroma
from degan.models.conditional import call_with_labels, cyclic_labels_per_batch, run_in_batches
from degan.models.evaluating import evaluating
from degan.settings.schema.experiment import Experiment
from degan.training import device_memory, keep_local, losses
from degan.training.accumulation import Batches, StepMetrics, mean_gradient
from degan.training.augment import augment
from degan.training.class_means import ClassMeans
from degan.training.flat import Flat
from degan.training.learner import GradientLearner, NetworkSection
from degan.training.names import AVERAGE, DISCRIMINATOR, GENERATOR, MIXTURE
from degan.training.protocol import ConditionalSampler, Counters, Metrics, Section, State, Step
from degan.training.random_generators import seeded
from degan.training.transfers import to_device
from degan.utils.seeds import spawn_seed

if TYPE_CHECKING:
    from degan.training.encoder import Encoder

# The checkpoint key of the number of batches that this worker has trained on, for `regularisation.warm_start`.
BATCHES = "batches"


class GanPair(GradientLearner):
    """A generator and a discriminator in training.

    The initial weights are the same on every worker (they depend on the seed alone). Latents differ (they
    depend on the worker as well).

    Args:
        settings: the experiment.
        sample_shape: (channels, height, width) or (2,).
        worker: this worker's number; seeds the latents.
        device: the device of the computations.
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
        self.settings, self.classes = settings, classes
        if settings.regularisation.augment and len(sample_shape) != 3:
            raise SettingsError("regularisation.augment: needs images, but the data has none; remove it")
        if settings.regularisation.reconstruction and len(sample_shape) != 3:
            raise SettingsError("regularisation.reconstruction: needs images, but the data has none; set it to 0")
        with seeded(spawn_seed(settings.seed, "weights"), device):
            generator, discriminator = models.pair_of(settings, tuple(sample_shape), classes)
        networks = {"generator": generator, "discriminator": discriminator}
        keep_local.check(settings, networks)
        optimiser = settings.optimiser
        rates = {"generator": optimiser.generator_lr, "discriminator": optimiser.discriminator_lr}
        # The EMA starts as a copy of the generator, made before the generator's tensors become views.
        super().__init__(
            networks, rates, copy.deepcopy(generator), optimiser, sample_shape, device, settings.keep_local
        )
        self.generator, self.discriminator, self.ema = self._flats.values()
        self.latent = models.latent_of(generator, settings.gan.latent)
        self._heads = discriminator if isinstance(discriminator, projected.Discriminator) else None
        # Read the pretrained weights now, so that a worker without them fails before the rendezvous.
        self._frozen = {"model (sha256 of the features)": self._heads.projection.digest} if self._heads else {}
        self.seed_worker(worker)
        self._fake: torch.Tensor | None = None
        # The classes of these fakes; None without a conditional pair.
        self._labels: torch.Tensor | None = None
        # The weighted distance of these fakes from the reals that they reconstruct.
        self._reconstruction: torch.Tensor | None = None
        self._encoder: Encoder | None = None
        self._means: ClassMeans | None = None
        self._batches = 0
        # Kept between the sections of an accumulated step: its batches, and the latents' RNG state before them.
        self._pending: tuple[Sequence[Batch], torch.Tensor] | None = None
        self._mixture: ClassMixture | None = None
        # The network that generates samples, and the tensors of the EMA from which it was made.
        self._sampling_cache: tuple[nn.Module, list[torch.Tensor]] | None = None

    def adapt_to(self, shard: Shard) -> None:
        if self.settings.regularisation.reconstruction:
            from degan.training.encoder import Encoder  # It loads SciPy.

            classes = self.classes if self.settings.conditional else 1
            self._encoder = Encoder(shard, self.sample_shape, self.latent, classes, self.device)
        if hasattr(self.generator.module, SUMS):
            self._means = ClassMeans.of(shard, self.generator.module.get_buffer(SUMS))

    def local_state(self) -> tuple[State, Counters]:
        moments, counters = super().local_state()
        moments |= {} if self._means is None else self._means.saved()
        return moments, counters | ({BATCHES: self._batches} if self.settings.regularisation.warm_start else {})

    def load_local_state(self, moments: State, counters: Counters) -> None:
        super().load_local_state(moments, counters)
        self._batches = int(counters.get(BATCHES, 0))
        if self._means is not None:
            self._means = self._means.after(moments)

    def stash_state(self) -> Callable[[], None]:
        restore_networks = super().stash_state()
        encoder = self._encoder
        mixture = self._mixture
        batches, means = self._batches, self._means

        def bring_back() -> None:
            restore_networks()
            self._encoder = encoder
            self._mixture = mixture
            self._sampling_cache = None
            self._batches, self._means = batches, means

        return bring_back

    @property
    def facts(self) -> dict[str, Any]:
        return super().facts | self._frozen

    def sections(self, updates: str) -> list[Section]:
        """The sections that one step updates, in order: `simultaneous` all at once, `alternating` D and then G."""
        size, boundary = self.size, self.generator.size
        if updates == "simultaneous":
            return [(0, size)]
        return [NetworkSection(DISCRIMINATOR, boundary, size), NetworkSection(GENERATOR, 0, boundary)]

    # --- one step -----------------------------------------------------------------------------

    @device_memory.in_training
    def gradients(self, section: Section, batch: Batch | None) -> Step:
        """See `SteppedLearner.gradients`; a conditional pair makes fakes of the classes of the batch.

        Simultaneous updates take both networks' gradients at the same parameters and the same fakes. In
        alternating updates the generator's gradient is against the discriminator that has just been updated,
        on the same fakes as that discriminator's update.
        """
        networks = self._networks_in(section)
        assert batch is not None or DISCRIMINATOR not in networks, "the discriminator learns from data"
        if DISCRIMINATOR not in networks and self._pending is not None:
            metrics = self._replay_for_generator(*self._pending)
        elif isinstance(batch, Batches):
            metrics = self._accumulate(networks, batch.pieces)
        else:
            metrics = self._pass(networks, batch if DISCRIMINATOR in networks else None)

        for name in networks:
            self.clip(self._trained[name])
        self._batches += GENERATOR in networks
        return self._gradient_and_losses(section, metrics)

    @property
    def _is_adversarial(self) -> bool:
        return self._batches >= self.settings.regularisation.warm_start

    def _pass(self, networks: Sequence[str], batch: Batch | None, keeps_graph: bool = True) -> StepMetrics:
        """Compute these networks' unclipped gradients; without a batch, reuse the previous pass's fakes."""
        metrics = {}
        if batch is not None:
            real = to_device(batch.samples, self.device)
            self._labels = self.labels_of(batch)
            with torch.set_grad_enabled(keeps_graph):
                self._fake = self._generate_like(real)
                if self._is_adversarial:
                    real, self._fake = self._project(real, self._fake)
            if DISCRIMINATOR in networks and self._is_adversarial:
                metrics["d_loss"] = self._discriminator_backward(
                    real, self._fake.detach(), None, (self._labels, self._labels)
                )
            elif DISCRIMINATOR in networks:
                self.discriminator.gradient.zero_()

        if GENERATOR in networks:
            assert self._fake is not None, "the discriminator's section comes first"
            if self._is_adversarial:
                metrics["g_loss"] = self._generator_backward(self._fake, None, None, self._labels, self._reconstruction)
            elif self._reconstruction is not None:
                self.generator.clear_gradient()
                self.passes.backward(GENERATOR, self._reconstruction, self.generator.gradients)
            if self._reconstruction is not None:
                metrics["r_loss"] = self._reconstruction.detach()
            self._fake = self._reconstruction = None
        return metrics

    def _accumulate(self, networks: Sequence[str], pieces: Sequence[Batch]) -> StepMetrics:
        """Compute the mean gradients over several batches. No autograd graph is kept, to bound the memory use."""
        flats = [self._trained[name] for name in networks]
        has_generator = GENERATOR in networks
        if has_generator:
            return mean_gradient(pieces, flats, functools.partial(self._pass, networks))

        self._pending = pieces, self._latent_rng.get_state()
        # The generator's own section makes the same fakes again, and updates its running statistics then.
        before = [(group, group.statistics()) for group in (self.generator, self.generator.local)]
        metrics = mean_gradient(pieces, flats, functools.partial(self._pass, networks, keeps_graph=False))
        for group, statistics in before:
            group.load_statistics(statistics)
        return metrics

    def _replay_for_generator(self, pieces: Sequence[Batch], latents: torch.Tensor) -> StepMetrics:
        self._pending = None
        self._latent_rng.set_state(latents)
        return self._accumulate([GENERATOR], pieces)

    def _generate_like(self, real: torch.Tensor) -> torch.Tensor:
        """Generate fakes with a real batch's classes; with `regularisation.reconstruction`, from its encoded images."""
        latents = self.draw(len(real))
        weight = self.settings.regularisation.reconstruction
        if not weight:
            return call_with_labels(self.generator, latents, self._labels)
        assert self._encoder is not None, "`adapt_to` comes before the first step"
        fake = call_with_labels(self.generator, self._encoder(real, self._labels, latents), self._labels)
        if self._means is not None and self._labels is not None:
            record_means(self.generator.module, *self._means, self._labels)
        self._reconstruction = weight * amplify_chroma(fake - real).abs().mean()
        return fake

    def _project(self, real: torch.Tensor, fake: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Map reals and fakes to frozen features, so that one pass serves the updates of both networks.

        The images are returned unchanged if the discriminator has no such features, or if a penalty needs the gradient
        at the pixels.
        """
        regularisation, heads = self.settings.regularisation, self._heads
        if heads is None or regularisation.r1_gamma or self.settings.loss == "wasserstein_gp":
            return real, fake
        features = self.passes.forward(heads.features)
        if regularisation.augment:
            return features(self._augmented(real)), features(self._augmented(fake))
        return features(real, True), features(fake)

    def _augmented(self, samples: torch.Tensor) -> torch.Tensor:
        """Augment images; features pass through, because they come from augmented images."""
        return (
            augment(samples, self.settings.regularisation.augment, self._mixing_rng) if samples.dim() == 4 else samples
        )

    def apply(self, section: Section, gradient: np.ndarray | torch.Tensor) -> None:
        super().apply(section, gradient)
        if (limit := self.settings.regularisation.weight_clip) and DISCRIMINATOR in self._networks_in(section):
            self.discriminator.values.data.clamp_(-limit, limit)
            self.discriminator.local.values.data.clamp_(-limit, limit)

    # --- the parts of a step, also for modes that combine them differently -------------------

    def draw(self, count: int) -> torch.Tensor:
        """The next latents of this worker, float32 (count, latent)."""
        return to_device(torch.randn(count, self.latent, generator=self._latent_rng), self.device)

    def labels_of(self, batch: Batch) -> torch.Tensor | None:
        """The labels on the device, or None if the pair is unconditional."""
        return to_device(batch.labels, self.device) if self.settings.conditional else None

    @device_memory.in_training
    def backward_discriminator(
        self,
        real: torch.Tensor,
        fake: torch.Tensor,
        name: str | None = None,
        labels: tuple[torch.Tensor | None, torch.Tensor | None] = (None, None),
    ) -> torch.Tensor:
        """Put D's gradient into `discriminator.gradient`; returns the loss, a scalar.

        Args:
            name: the name of the loss; None for the configured loss.
            labels: the classes of the reals and of the fakes; None for round-robin classes, or for an unconditional
                pair.
        """
        loss = self._discriminator_backward(real, fake, name, labels)
        self.clip(self.discriminator)
        return loss

    def _discriminator_backward(
        self, real: torch.Tensor, fake: torch.Tensor, name: str | None, labels: Sequence[torch.Tensor | None]
    ) -> torch.Tensor:
        settings, name = self.settings, name or self.settings.loss
        network, on_fakes = (functools.partial(self.logits, self.discriminator, labels=some) for some in labels)
        self.discriminator.clear_gradient()
        if (
            self._heads is not None
            and self._heads.pixel is not None
            and labels[0] is not None
            and labels[0] is labels[1]
        ):
            # The heads have no BatchNorm, so one pass serves both, and the spectral norm is computed once.
            both = self.logits(self.discriminator, torch.cat([real, fake]), labels[0].repeat(2))
            loss = losses.discriminator_loss(name, *both.chunk(2))
        else:
            loss = losses.discriminator_loss(name, network(real), on_fakes(fake))
        if name == "wasserstein_gp" and settings.regularisation.gradient_penalty:
            penalty = losses.gradient_penalty(network, real, fake, self._mixing_rng)
            loss = loss + settings.regularisation.gradient_penalty * penalty
        if weight := self._r1_weight():
            loss = loss + 0.5 * weight * losses.r1_penalty(network, real)
        self.passes.backward(DISCRIMINATOR, loss, self.discriminator.gradients)
        return loss.detach()

    def _r1_weight(self) -> float:
        """The weight of the R1 penalty in this step; a lazy penalty is applied rarely, with a larger weight.

        Source: Karras et al. 2020 (arXiv:1912.04958), section 3.1; departure: the steps are chosen at random, so no
            counter is needed, and they differ between workers.
        """
        gamma, every = self.settings.regularisation.r1_gamma, self.settings.regularisation.r1_every
        if not gamma or every < 2:
            return gamma
        return gamma * every if float(torch.rand((), generator=self._mixing_rng)) * every < 1 else 0.0

    def logits(self, discriminator: Flat, samples: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        """A discriminator's logits for samples of these classes, after augmentation."""
        return call_with_labels(discriminator, self._augmented(samples), labels)

    @device_memory.in_training
    def backward_generator(
        self,
        fake: torch.Tensor,
        opponent: Flat | None = None,
        name: str | None = None,
        labels: torch.Tensor | None = None,
        plus: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """As `backward_discriminator`, for G against an opponent, by default the pair's own discriminator.

        Args:
            plus: a further term to minimise, which the returned loss leaves out.
        """
        loss = self._generator_backward(fake, opponent, name, labels, plus)
        self.clip(self.generator)
        return loss

    def _generator_backward(
        self,
        fake: torch.Tensor,
        opponent: Flat | None,
        name: str | None,
        labels: torch.Tensor | None,
        extra_loss: torch.Tensor | None,
    ) -> torch.Tensor:
        self.generator.clear_gradient()
        self.discriminator.freeze(True)
        try:
            fake_logits = self.logits(opponent or self.discriminator, fake, labels)
            loss = losses.generator_loss(name or self.settings.loss, fake_logits)
            self.passes.backward(GENERATOR, loss if extra_loss is None else loss + extra_loss, self.generator.gradients)
        finally:
            self.discriminator.freeze(False)
        return loss.detach()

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

    def measure(self, evaluate: Callable[[Callable[[Any], torch.Tensor]], Metrics]) -> Metrics:
        """The metrics of the EMA generator's samples, for the same latents at each call."""
        latents = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "evaluation"))
        return evaluate(lambda count: self.sample(torch.randn(count, self.latent, generator=latents)))

    @property
    def drawn_classes(self) -> list[int]:
        """The classes that the generator has learnt."""
        return trained_classes(self._mixture or self.ema.module, self.classes)

    @device_memory.in_evaluation
    @torch.no_grad()
    def sample(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        """The EMA generator's samples, (n, *sample_shape) in [-1, 1], for latents (n, latent).

        Args:
            labels: the classes for a conditional generator, int64 (n,); None for round-robin classes.
        """
        if labels is None and self.settings.conditional:
            labels = cyclic_labels_per_batch(256, len(latents), self.drawn_classes)
        labels = None if labels is None else labels.to(self.device)
        network = self._sampling_network()
        with evaluating(self.modules[AVERAGE]):
            size = self.settings.run.evaluate_batch_size or batch_size_for(256, self.sample_shape)
            return run_in_batches(network, latents.to(self.device), labels, size).cpu()

    def _sampling_network(self) -> Callable[..., torch.Tensor]:
        """The network that generates samples: the EMA or the mixture, with class statistics if the run has them."""
        if self._mixture is None and not self.settings.tracks_classes:
            return self.ema
        # An evaluation samples several times, and a calibration takes a pass for each class.
        tensors = list(self.modules[AVERAGE].state_dict().values())
        if self._sampling_cache is None or not all(map(torch.equal, tensors, self._sampling_cache[1])):
            self._sampling_cache = (
                prepare_for_sampling(self._mixture or self.ema.module, self.latent),
                [one.clone() for one in tensors],
            )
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

    # --- random generators --------------------------------------------------------------------

    def seed_worker(self, worker: int) -> None:
        self._latent_rng = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "latents", worker))
        # On the CPU for every device, so that a checkpoint resumes on any device.
        self._mixing_rng = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "mixing", worker))

    def random_state(self) -> State:
        """As in `Learner`, plus the pair's own generators."""
        own = {"latents": self._latent_rng.get_state(), "mixing": self._mixing_rng.get_state()}
        return own | super().random_state()

    def load_random_state(self, state: State) -> None:
        """The inverse of `random_state`."""
        super().load_random_state(state)
        self._latent_rng.set_state(state["latents"])
        mixing = state["mixing"]
        if mixing.numel() == self._mixing_rng.get_state().numel():
            self._mixing_rng.set_state(mixing)
        else:
            # Earlier versions saved the state of a GPU generator, which is a seed and an offset.
            self._mixing_rng.manual_seed(spawn_seed(self.settings.seed, "mixing", *mixing.tolist()))
