"""Separate access to the two networks of a GAN, for an algorithm whose networks learn from those of others.

    fakes = gan.make_fakes(2)                  at the generator: two batches, as one vector
    gan.train_discriminator(real, fake)        at a discriminator: one step on a batch of each
    feedback = gan.feedback(fake)              how the fakes should change to look real
    gan.train_generator({0: feedback})         at the generator: one step with the feedback to the first batch

    gan.duel("generator", real, rival)         one step against another worker's discriminator
    gan.losses(generators, discriminators, latents, real)      the losses of all pairs, for fitness
    gan.mix(generators, weights)               at the end: the run's generator is a mixture of these

    gan.state("generator"), gan.load_state(...)        a network with its optimiser state, as in a population
    gan.weights(...), gan.loss(...), gan.descend(...)  training without backpropagation

Samples are float32 vectors, one flattened batch each. Other workers' networks are vectors too, as `Algorithm.network`
returns them. Every step passes the non-finite guard: a step that is not finite changes nothing. Losses are logged like
those of `Algorithm.train`, unless the method returns them.
"""

from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch

from degan.core.runtime.rivals import Rivals
from degan.core.runtime.split_step import SplitStep
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.settings.schema.experiment import Experiment
from degan.training.learner.flat import to_numpy
from degan.training.learner.protocol import Counters, Vectors, stepped
from degan.training.optim import names
from degan.training.optim.names import DISCRIMINATOR, GENERATOR

OPPONENT = {GENERATOR: DISCRIMINATOR, DISCRIMINATOR: GENERATOR}


class Gan:
    """Separate access to a GAN's generator and discriminator; the object behind `Algorithm.gan`.

    A batch of fakes is one flattened float32 vector. Other workers' networks are vectors too, as `Algorithm.network`
    returns them. A step whose gradient is not finite changes nothing.

    Args:
        training: this worker's local training, with the learner and its guard.
        worker: this worker's number; also an attribute.

    Attributes:
        latent: the size of the generator's latent vector.
        classes, batch_size: the number of classes and the batch size.
        sizes: the number of values of each vector of `state`, by name.

    Raises:
        ValueError: the run trains no GAN.
    """

    def __init__(self, settings: Experiment, training: Training, worker: int):
        if settings.model is None:
            raise ValueError(
                "self.gan is for a GAN, and this run trains a classifier; give model instead of classifier"
            )
        self.worker = worker
        learner = stepped(training.learner)
        self._split = learner.extend(SplitStep)
        self._rivals = learner.extend(Rivals)
        self.latent = learner.latent
        self._training, self._learner, self._guard = training, learner, training.guard
        self.classes, self.batch_size = learner.classes, settings.data.batch_size
        self.sizes = learner.sizes
        self._shape = (settings.data.batch_size, *learner.sample_shape)
        self._sections = dict(zip((DISCRIMINATOR, GENERATOR), learner.sections("alternating"), strict=True))
        # The newest fakes, with their autograd graphs.
        self._fakes: list[torch.Tensor] = []
        self._step_losses: list[float] = []

    def make_fakes(self, batches: int, labels: np.ndarray | None = None) -> np.ndarray:
        """Generate `batches` batches of samples, concatenated.

        Args:
            batches: the number of batches, each of `batch_size` samples.
            labels: for a conditional GAN, the class of each sample. None cycles through the classes, starting from 0 in
                each batch.
        """
        self._fakes = self._split.make_fakes(batches, self._shape[0], labels)
        return np.concatenate([to_numpy(fake).reshape(-1) for fake in self._fakes])

    def train_discriminator(self, real: Batch, fake: np.ndarray, labels: np.ndarray | None = None) -> None:
        """Take one step of the discriminator.

        Args:
            real: a batch of `Algorithm.data`.
            fake: one batch of any worker's `make_fakes`.
            labels: the classes of the fakes, as in `make_fakes`.
        """
        fake = fake.reshape(self._shape)
        loss = self.descend(DISCRIMINATOR, lambda: self._split.discriminator_gradient(real, fake, labels))
        losses = self._training.losses
        if "d_loss" not in losses:
            self._step_losses = []
        self._step_losses.append(loss)
        losses["d_loss"] = sum(self._step_losses) / len(self._step_losses)

    def feedback(self, fake: np.ndarray, labels: np.ndarray | None = None) -> np.ndarray:
        """The gradient of the generator's loss at a batch of fakes, of the same size; no weight changes.

        The fakes update the discriminator's running statistics, as in any generator step. If the gradient is not
        finite, the feedback is zeros.

        Args:
            fake: one batch of any worker's `make_fakes`.
            labels: the classes of the fakes, as in `make_fakes`.
        """
        snapshot = self._learner.snapshot()
        gradient, self._training.losses["g_loss"] = self._split.feedback(fake.reshape(self._shape), labels)
        return (gradient if self._guard.passes(gradient, snapshot) else np.zeros_like(gradient)).reshape(-1)

    def train_generator(self, feedbacks: Mapping[int, np.ndarray]) -> None:
        """Take one step of the generator on the sum of the feedbacks.

        Args:
            feedbacks: results of `feedback`, by the index of their batch in this worker's latest `make_fakes`.
        """
        fakes = [self._fakes[number] for number in feedbacks]
        gradients = [feedback.reshape(self._shape) for feedback in feedbacks.values()]
        gradient = self._split.generator_gradient(fakes, gradients)
        if self._guard.allows_combined(gradient):
            self._apply(GENERATOR, gradient)

    def _apply(self, network: str, gradient: np.ndarray) -> None:
        section = self._sections[network]
        self._learner.apply(section, gradient)
        self._training.optimiser_steps[section] += 1

    # --- against the networks of others -------------------------------------------------------

    def losses(
        self,
        generators: Sequence[np.ndarray],
        discriminators: Sequence[np.ndarray],
        latents: np.ndarray,
        real: Batch | None = None,
        loss: str | None = None,
    ) -> tuple[np.ndarray, np.ndarray]:
        """The losses of each generator against each discriminator; no network of this worker changes.

        Args:
            generators, discriminators: networks as vectors.
            latents: float32 (samples, latent). Losses are comparable only for the same latents.
            real: as many real samples as latents; None if the discriminators' losses are not needed.
            loss: the name of a loss, as in the settings; None for the configured loss.

        Returns:
            The generators' losses, float64 (generators, discriminators), and the discriminators' losses, float64
            (discriminators, generators). Without `real`, the discriminators' losses are meaningless.
        """
        generator_states = [self._split_vector(GENERATOR, one) for one in generators]
        discriminator_states = [self._split_vector(DISCRIMINATOR, one) for one in discriminators]
        return self._rivals.losses_of_all(generator_states, discriminator_states, real, torch.from_numpy(latents), loss)

    def duel(self, network: str, real: Batch, rival: np.ndarray | None = None, loss: str | None = None) -> float:
        """One step of `generator` or `discriminator` against an opponent; returns the loss.

        Args:
            network: `generator` or `discriminator`.
            real: a batch of `Algorithm.data`; a generator step uses only its size.
            rival: the opponent as a vector; None for the other network of this worker.
            loss: the name of a loss, as in the settings; None for the configured loss.

        Raises:
            ValueError: there is no such network, or `rival` has the wrong size.
        """
        if network not in OPPONENT:
            raise ValueError(f"there is no network {network!r} for a duel; expected generator or discriminator")
        opponent = self._opponent(network, rival)
        return self.descend(network, lambda: self._rivals.duel(network, real, opponent, loss))

    def loss(
        self, network: str, real: Batch, latents: np.ndarray, rival: np.ndarray | None = None, loss: str | None = None
    ) -> float:
        """Return the loss of one of this worker's networks, without a step.

        Args:
            network, real, rival, loss: as for `duel`.
            latents: float32 (samples, latent).
        """
        return self._rivals.loss_of(network, real, torch.from_numpy(latents), self._opponent(network, rival), loss)

    def _opponent(self, network: str, rival: np.ndarray | None) -> Vectors | None:
        return None if rival is None else self._split_vector(OPPONENT[network], rival)

    def mix(self, generators: Sequence[np.ndarray], weights: Sequence[float]) -> None:
        """Make the run evaluate, sample and save a mixture of generators; for `OnEnd.finish`.

        Args:
            generators: vectors, as `Algorithm.network("ema")` returns them.
            weights: each generator's fraction of the samples. With class statistics, a class is drawn only from the
                generators that have it.
        """
        members = [self._split_vector(names.AVERAGE, one) for one in generators]
        self._learner.mix(members, weights)

    # --- one network --------------------------------------------------------------------------

    def descend(self, network: str, compute: Callable[[], tuple[np.ndarray, float]]) -> float:
        """Take one step of a network's optimiser with a custom gradient, and return the loss.

        Args:
            network: `generator` or `discriminator`.
            compute: returns the gradient, of the size of `weights`, and the loss.
        """
        snapshot = self._learner.snapshot()
        gradient, loss = compute()
        if self._guard.passes(gradient, snapshot):
            self._apply(network, gradient)
        return loss

    def weights(self, network: str) -> np.ndarray:
        """The parameters of a network, without its running statistics; a copy.

        Args:
            network: `generator` or `discriminator`.
        """
        return self._learner.parameters(self._sections[network]).copy()

    def load_weights(self, network: str, values: np.ndarray) -> None:
        """The inverse of `weights`.

        Args:
            network: `generator` or `discriminator`.
            values: a vector as `weights` returns it.
        """
        self._learner.load_parameters(self._sections[network], values)

    def state(self, network: str) -> tuple[Vectors, Counters]:
        """A copy of a network with its optimiser state: vectors and step counts, by name.

        Args:
            network: `generator` or `discriminator`.
        """
        return self._learner.state(names.network_vectors(self.sizes, network))

    def load_state(self, network: str, vectors: Vectors, counters: Counters) -> None:
        """The inverse of `state`. Optimiser state that is missing begins at zero.

        Args:
            network: `generator` or `discriminator`.
            vectors, counters: the two results of `state`.
        """
        missing = [name for name in names.network_vectors(self.sizes, network) if name not in vectors]
        zeros: Vectors = {name: np.zeros(self.sizes[name], np.float32) for name in missing}
        self._learner.load({**vectors, **zeros}, {network: 0, **counters})

    def reinitialise(self, seed: int) -> None:
        """Draw new initial weights for both networks.

        Args:
            seed: the seed of the draw.
        """
        self._rivals.renew(seed)

    def reset_average(self) -> None:
        """Set the EMA to the generator."""
        self._training.load(names.AVERAGE, self._training.network(GENERATOR))

    def set_rate(self, network: str, rate: float) -> None:
        """Set the learning rate of a network's next steps.

        Args:
            network: `generator` or `discriminator`.
            rate: replaces the configured learning rate.
        """
        self._learner.set_rate(network, rate)

    def _split_vector(self, network: str, values: np.ndarray) -> dict[str, np.ndarray]:
        """Split a vector into weights and running statistics. Raises ValueError: it has the wrong size."""
        sizes = self._learner.sizes
        return names.split(values, sizes, names.network_vectors(sizes, network, has_moments=False))
