"""The adversarial step of a generator and a discriminator, with any losses of `degan.training.gan.gan_losses`.

The vector is the generator's parameters followed by the discriminator's. The mode decides what happens between
`gradients` and `apply`: nothing, or an exchange with peers. A subclass builds the networks and makes the fakes.
"""

import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from degan import user_code
from degan.data.base import Batch
from degan.models.logits import Logits
from degan.settings.schema.experiment import Experiment
from degan.training.device import device_memory
from degan.training.device.host_inputs import after_step, on_host
from degan.training.gan import losses
from degan.training.gan.component import Component
from degan.training.gan.gan_losses import OWN, GanBatch, GanLosses, Side, losses_of
from degan.training.learner import keep_local
from degan.training.learner.accumulation import Batches, StepMetrics, mean_gradient
from degan.training.learner.flat import Flat, Group
from degan.training.learner.gradient_learner import NetworkSection
from degan.training.learner.masked import MaskedLearner
from degan.training.learner.protocol import ALTERNATING_BY_TRIAL, DISCRIMINATOR_ONLY, Counters, Section, State, Step
from degan.training.optim.names import BATCHES, DISCRIMINATOR, GENERATOR, LOCAL
from degan.utils.seeds import spawn_seed


class Samples(NamedTuple):
    """What the losses of one batch see.

    Attributes:
        real: None for a generator's loss at a worker that has drawn no batch yet.
        inputs: the generator's inputs; None if the fakes are another generator's.
        reconstruction: a further term of the generator's loss.
    """

    real: Side | None
    fake: Side
    inputs: Any = None
    reconstruction: torch.Tensor | None = None


class _LoneSection(NetworkSection):
    """A discriminator's section whose fakes no step of the generator uses."""


class _TrialSection(tuple[int, int]):
    """The whole vector, with the generator's gradient taken after a trial step of the discriminator."""


class AdversarialLearner(MaskedLearner):
    """Two networks that train against each other.

    Args:
        networks: the generator, under its name in a checkpoint, and then the discriminator.
        average, sample_shape, device: as in `GradientLearner`.
        worker: this worker's number; seeds its random generators.
    """

    # The name of `Samples.reconstruction` among the losses of a step.
    _reconstruction_name = "r_loss"
    _components: Sequence[Component] = ()

    def __init__(
        self,
        settings: Experiment,
        networks: Mapping[str, nn.Module],
        average: nn.Module | None,
        sample_shape: tuple[int, ...],
        worker: int,
        device: torch.device,
    ):
        self.settings = settings
        keep_local.check(settings, networks)
        optimiser = settings.optimiser
        self._generator_name = next(iter(networks))
        rates = {self._generator_name: optimiser.generator_lr, DISCRIMINATOR: optimiser.discriminator_lr}
        super().__init__(networks, rates, average, optimiser, sample_shape, device, settings.keep_local)
        self.generator, self.discriminator = self._trained.values()
        self.seed_worker(worker)
        self._batches = 0
        self._losses_by_name: dict[str, GanLosses] = {}
        # Kept from the discriminator's section for the generator's.
        self._samples: Samples | None = None
        # The same for an accumulated step: its batches, and the latents' RNG state before them.
        self._pending: Sequence[Batch] | None = None
        self._pending_latents = self._latent_rng.get_state()

    def _make_samples(self, batch: Batch) -> Samples:
        raise NotImplementedError

    def _score(self, discriminator: Flat, samples: torch.Tensor, condition: Any) -> Any:
        raise NotImplementedError

    def _observe_logits(self, real_logits: Logits, fake_logits: Logits) -> None:
        """Called for each batch on which the discriminator trains with a built-in loss."""

    def load(self, vectors: Mapping[str, np.ndarray], counters: Counters) -> None:
        """A joiner takes its helper's `BATCHES`, so that both end the warm start together."""
        super().load(vectors, {name: count for name, count in counters.items() if name != BATCHES})
        self._batches = int(counters.get(BATCHES, self._batches))

    def local_state(self) -> tuple[State, Counters]:
        moments, counters = super().local_state()
        regularisation = self.settings.regularisation
        follows_batches = regularisation.warm_start or regularisation.reconstruction_fades_after
        if follows_batches or regularisation.frechet or self.settings.loss == OWN:
            counters = counters | {BATCHES: self._batches}
        return moments, counters

    def load_local_state(self, moments: State, counters: Counters) -> None:
        super().load_local_state(moments, counters)
        self._batches = int(counters.get(BATCHES, 0))

    def stash_state(self) -> Callable[[], None]:
        restore_networks, batches = super().stash_state(), self._batches

        def restore() -> None:
            restore_networks()
            self._batches = batches

        return restore

    @property
    def _phase(self) -> Hashable:
        return self._is_adversarial

    def _why_not_captured(self) -> str:
        if self.settings.loss == OWN:
            return "custom losses may read gan.step and gan.random"
        if self.settings.regularisation.r1_gamma and self.settings.regularisation.r1_every > 1:
            return "regularisation.r1_every chooses its steps at random"
        return super()._why_not_captured()

    def step_counts(self) -> dict[str, int]:
        return super().step_counts() | {BATCHES: self._batches}

    def load_step_counts(self, counts: dict[str, int]) -> None:
        super().load_step_counts(counts)
        self._batches = counts[BATCHES]
        # A failed capture may have ended between two sections.
        self._samples = self._pending = None

    def sections(self, updates: str) -> list[Section]:
        """The sections that one step updates, in order: `simultaneous` all at once, `alternating` D and then G."""
        size, boundary = self.size, self.generator.size
        if updates == "simultaneous":
            return [(0, size)]
        if updates == ALTERNATING_BY_TRIAL:
            return [_TrialSection((0, size))]
        if updates == DISCRIMINATOR_ONLY:
            return [_LoneSection(DISCRIMINATOR, boundary, size)]
        return [NetworkSection(DISCRIMINATOR, boundary, size), NetworkSection(self._generator_name, 0, boundary)]

    # --- one step -----------------------------------------------------------------------------

    @device_memory.in_training
    def gradients(self, section: Section, batch: Batch | None) -> Step:
        """See `SteppedLearner.gradients`.

        Simultaneous updates take both networks' gradients at the same parameters and the same fakes. In
        alternating updates the generator's gradient is against the discriminator that has just been updated,
        on the same fakes as that discriminator's update.
        """
        if isinstance(section, _TrialSection):
            return self._alternate_by_trial(section, batch)

        networks = self._networks_in(section)
        is_lone = isinstance(section, _LoneSection)
        assert batch is not None or DISCRIMINATOR not in networks, "the discriminator learns from data"
        if DISCRIMINATOR not in networks and self._pending is not None:
            metrics = self._repeat_for_generator(self._pending)
        elif isinstance(batch, Batches):
            metrics = self._accumulate(networks, batch.pieces, is_lone)
        else:
            real = batch if DISCRIMINATOR in networks else None
            metrics = self._pass(networks, real, keeps_graph=not is_lone)

        for name in networks:
            self.clip(self._trained[name])
        if self._generator_name in networks:
            on_host(self._count_batch)
            for component in self._components:
                after_step(lambda: self._batches, component.after_step)
        return self._gradient_and_losses(section, metrics)

    def _count_batch(self) -> None:
        self._batches += 1

    def _alternate_by_trial(self, whole: Section, batch: Batch | None) -> Step:
        """Both gradients of alternating updates, with no lasting step: the workers' mean is applied later."""
        first, second = self.sections("alternating")
        _, metrics = self.gradients(first, batch)

        groups: dict[str, Group] = {DISCRIMINATOR: self.discriminator}
        if self.discriminator.local.size:
            groups[f"{DISCRIMINATOR}.{LOCAL}"] = self.discriminator.local
        with self._after_trial_step(groups):
            self._clip_weights()
            metrics |= self.gradients(second, batch)[1]
        return self._gathered_gradient(whole), metrics

    @property
    def _is_adversarial(self) -> bool:
        return self._batches >= self.settings.warm_start_batches

    def _pass(self, networks: Sequence[str], batch: Batch | None, keeps_graph: bool = True) -> StepMetrics:
        """Compute these networks' unclipped gradients; without a batch, reuse the previous pass's fakes."""
        metrics = {}
        if batch is not None:
            with torch.set_grad_enabled(keeps_graph):
                self._samples = self._make_samples(batch)
            if DISCRIMINATOR in networks and self._is_adversarial:
                metrics["d_loss"] = self._discriminator_backward(self._samples, None)
            elif DISCRIMINATOR in networks:
                self.discriminator.gradient.zero_()

        if self._generator_name in networks:
            samples, self._samples = self._samples, None
            assert samples is not None, "the discriminator's section comes first"
            if self._is_adversarial:
                metrics["g_loss"] = self._generator_backward(samples, None, None)
            elif samples.reconstruction is not None:
                self.generator.clear_gradient()
                self.passes.backward(GENERATOR, samples.reconstruction, self.generator.gradients)
            if samples.reconstruction is not None:
                metrics[self._reconstruction_name] = samples.reconstruction.detach()
        return metrics

    def _accumulate(self, networks: Sequence[str], pieces: Sequence[Batch], is_lone: bool = False) -> StepMetrics:
        """Compute the mean gradients over several batches. No autograd graph is kept, to bound the memory use."""
        flats = [self._trained[name] for name in networks]
        has_generator = self._generator_name in networks
        compute = functools.partial(self._pass, networks, keeps_graph=has_generator)
        if has_generator or is_lone:
            return mean_gradient(pieces, flats, compute)

        self._pending = pieces
        on_host(self._note_latents)
        # The generator's own section makes the same fakes again, and updates its running statistics then.
        before = [(group, group.statistics()) for group in (self.generator, self.generator.local)]
        metrics = mean_gradient(pieces, flats, compute)
        for group, statistics in before:
            group.load_statistics(statistics)
        return metrics

    def _note_latents(self) -> None:
        self._pending_latents = self._latent_rng.get_state()

    def _repeat_for_generator(self, pieces: Sequence[Batch]) -> StepMetrics:
        self._pending = None
        on_host(lambda: self._latent_rng.set_state(self._pending_latents))
        return self._accumulate([self._generator_name], pieces)

    def apply(self, section: Section, gradient: np.ndarray | torch.Tensor) -> None:
        super().apply(section, gradient)
        if DISCRIMINATOR in self._networks_in(section):
            self._clip_weights()

    def _clip_weights(self) -> None:
        if limit := self.settings.regularisation.weight_clip:
            self.discriminator.values.data.clamp_(-limit, limit)
            self.discriminator.local.values.data.clamp_(-limit, limit)

    # --- the parts of a step, also for modes that combine them differently -------------------

    @device_memory.in_training
    def backward_discriminator(self, samples: Samples, name: str | None = None) -> torch.Tensor:
        """Put D's gradient into `discriminator.gradient`; returns the loss, a scalar.

        Args:
            name: the name of the loss; None for the configured loss.
        """
        loss = self._discriminator_backward(samples, name)
        self.clip(self.discriminator)
        return loss

    def _discriminator_backward(self, samples: Samples, name: str | None) -> torch.Tensor:
        gan = self._gan_batch(samples._replace(fake=samples.fake.detached()), self.discriminator)
        self.discriminator.clear_gradient()
        loss = self._losses(name).discriminator(gan)
        if weight := self._r1_weight():
            loss = loss + 0.5 * weight * losses.r1_penalty(gan.score_real, gan.real)
        self._backward(DISCRIMINATOR, loss, self.discriminator)
        return loss.detach()

    def _r1_weight(self) -> float:
        """The weight of the R1 penalty in this step; a lazy penalty is applied rarely, with a larger weight.

        Source: Karras et al. 2020 (arXiv:1912.04958), section 3.1; departure: the steps are chosen at random, so no
            counter is needed, and they differ between workers.
        """
        gamma, every = self.settings.regularisation.r1_gamma, self.settings.regularisation.r1_every
        if not gamma or every < 2:
            return gamma
        is_due = float(torch.rand((), generator=self._mixing_rng)) * every < 1
        return gamma * every if is_due else 0.0

    @device_memory.in_training
    def backward_generator(
        self, samples: Samples, opponent: Flat | None = None, name: str | None = None
    ) -> torch.Tensor:
        """As `backward_discriminator`, for G against an opponent, by default the pair's own discriminator."""
        loss = self._generator_backward(samples, opponent, name)
        self.clip(self.generator)
        self._batches += 1
        return loss

    def _generator_backward(self, samples: Samples, opponent: Flat | None, name: str | None) -> torch.Tensor:
        """The returned loss leaves out the reconstruction."""
        self.generator.clear_gradient()
        with self.discriminator.frozen():
            loss = self._losses(name).generator(self._gan_batch(samples, opponent or self.discriminator))
            total = loss if samples.reconstruction is None else loss + samples.reconstruction
            self._backward(GENERATOR, total, self.generator)
        return loss.detach()

    def backward_fakes(self, samples: Samples, scale_name: str) -> tuple[torch.Tensor, torch.Tensor]:
        """The gradient of G's loss at fakes that have no graph, and the loss; no network gets a gradient."""
        fake = samples.fake.samples.requires_grad_(True)
        with self.discriminator.frozen():
            loss = self._losses(None).generator(self._gan_batch(samples, self.discriminator))
            # Adding to a negative zero changes no bit.
            gradient = fake.grad = torch.full_like(fake, -0.0)
            self.passes.backward(scale_name, loss, [gradient], functools.partial(torch.Tensor.backward, inputs=[fake]))
        self._batches += 1
        return gradient, loss.detach()

    def _losses(self, name: str | None) -> GanLosses:
        name = name or self.settings.loss
        if name not in self._losses_by_name:
            self._losses_by_name[name] = losses_of(self.settings, name, self._observe_logits)
        return self._losses_by_name[name]

    def _gan_batch(self, samples: Samples, discriminator: Flat) -> GanBatch:
        # An alias, so that one loss's `requires_grad_` does not reach the other.
        real = real_condition = None
        if samples.real is not None:
            alias = samples.real.detached()
            real, real_condition = alias.samples, alias.condition
        # The trial before the training runs this worker's own generator, and must refuse what the mode will.
        has_generator = samples.inputs is not None and not self.settings.mode.traits.keeps_discriminators
        return GanBatch(
            fake=samples.fake.samples,
            labels=samples.fake.condition if self.settings.conditional else None,
            step=self._batches,
            random=self._mixing_rng,
            _real=real,
            _inputs=samples.inputs,
            _generator=self.generator if has_generator else None,
            _discriminator=discriminator,
            _score=functools.partial(self._score, discriminator),
            _real_condition=real_condition,
            _fake_condition=samples.fake.condition,
        )

    def _backward(self, role: str, loss: torch.Tensor, network: Flat) -> None:
        if self.settings.loss != OWN and not self.settings.is_paired:
            self.passes.backward(role, loss, network.gradients)
            return
        # User code may have called `zero_grad`.
        network.rebind_gradients()
        self.passes.backward(
            role, loss, network.gradients, lambda one: user_code.call(f"{role}'s backward pass", one.backward)
        )

    # --- random generators --------------------------------------------------------------------

    def seed_worker(self, worker: int) -> None:
        self._latent_rng = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "latents", worker))
        # On the CPU for every device, so that a checkpoint resumes on any device.
        self._mixing_rng = torch.Generator().manual_seed(spawn_seed(self.settings.seed, "mixing", worker))
        self._forget_recordings()

    def random_state(self) -> State:
        """As in `Learner`, plus the pair's own generators."""
        own = {"latents": self._latent_rng.get_state(), "mixing": self._mixing_rng.get_state()}
        return own | super().random_state()

    def load_random_state(self, state: State) -> None:
        """The inverse of `random_state`."""
        super().load_random_state(state)
        self._latent_rng.set_state(state["latents"])
        self._mixing_rng.set_state(state["mixing"])
