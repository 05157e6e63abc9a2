"""Trains and evaluates a GAN pair against other workers' networks, for `degan.core.runtime.gan`.

The opponents are plain vectors. They are loaded into a second pair of networks, the rivals, for training and for
computing all pairwise losses. Conditional pairs generate samples of all classes in turn.
"""

import functools
from collections.abc import Sequence

import numpy as np
import torch

from degan import models
from degan.data.base import Batch
from degan.errors import SettingsError
from degan.models.conditional import call_with_labels
from degan.models.evaluating import evaluating
from degan.training.device.random_generators import seeded
from degan.training.device.transfers import to_device
from degan.training.gan import losses
from degan.training.gan.adversarial import Samples
from degan.training.gan.gan_losses import OWN, Side
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.flat import Flat, to_numpy
from degan.training.learner.protocol import Vectors
from degan.training.optim.names import BUFFERS, DISCRIMINATOR, GENERATOR
from degan.utils.seeds import spawn_seed


class Rivals:
    def __init__(self, pair: GanPair):
        self._pair, self._settings, self._device = pair, pair.settings, pair.device
        self._own = {GENERATOR: pair.generator, DISCRIMINATOR: pair.discriminator}

    def renew(self, seed: int) -> None:
        """Give both networks of the pair new initial weights, drawn from a seed."""
        for name, fresh in self._build_networks(seed).items():
            self._pair.load(
                {name: to_numpy(fresh.dense_values.read()), f"{name}.{BUFFERS}": to_numpy(fresh.statistics())}, {}
            )

    def duel(self, network: str, real: Batch, rival: Vectors | None, loss: str | None) -> tuple[np.ndarray, float]:
        """Compute one network's gradient (for `apply`) and loss against an opponent.

        Args:
            network: `generator` or `discriminator`.
            real: samples with their classes; a built-in loss of the generator uses only their number.
            rival: the opponent, by the names of its vectors; None for the other network of this pair.
            loss: one of `degan.training.gan.losses`; None for the configured loss.
        """
        pair = self._pair
        latents = self._pair.draw(len(real.samples))
        reals = Side(to_device(real.samples, self._device), pair.labels_of(real))
        if network == GENERATOR:
            opponent = self._load_network(DISCRIMINATOR, rival)
            value = pair.backward_generator(Samples(reals, Side(pair.generator(latents)), latents), opponent, loss)
        else:
            with torch.no_grad():
                fake = self._load_network(GENERATOR, rival)(latents)
            value = pair.backward_discriminator(Samples(reals, Side(fake)), loss)
        return to_numpy(self._own[network].dense_gradient.read()), float(value)

    @torch.no_grad()
    def loss_of(
        self, network: str, real: Batch, latents: torch.Tensor, rival: Vectors | None, loss: str | None
    ) -> float:
        """The loss of one network of this pair as it is, without a gradient; other arguments as for `duel`."""
        is_generator = network == GENERATOR
        loss = self._compared_loss(loss)
        generator = self._load_network(GENERATOR, None if is_generator else rival)
        discriminator = self._load_network(DISCRIMINATOR, rival if is_generator else None)
        fake_logits = discriminator(generator(latents.to(self._device)))
        if is_generator:
            return float(losses.generator_loss(loss, fake_logits))
        return float(losses.discriminator_loss(loss, self._real_logits(discriminator, real), fake_logits))

    @torch.no_grad()
    def losses_of_all(
        self,
        generators: Sequence[Vectors],
        discriminators: Sequence[Vectors],
        real: Batch | None,
        latents: torch.Tensor,
        loss: str | None,
    ) -> tuple[np.ndarray, np.ndarray]:
        """The losses of every generator against every discriminator, on the same samples and latents.

        Args:
            real: samples with their classes; None to skip the discriminators' losses.
            loss: see `duel`.

        Returns:
            The generators' losses, float64 (generators, discriminators), and the discriminators', with swapped axes.
        """
        latents = latents.to(self._device)
        loss = self._compared_loss(loss)
        fakes = [self._load_network(GENERATOR, vectors)(latents) for vectors in generators]
        generator_losses = np.empty((len(generators), len(discriminators)))
        discriminator_losses = np.empty_like(generator_losses.T)
        for column, vectors in enumerate(discriminators):
            rival = self._load_network(DISCRIMINATOR, vectors)
            real_logits = None if real is None else self._real_logits(rival, real)
            for row, fake in enumerate(fakes):
                fake_logits = rival(fake)
                generator_losses[row, column] = float(losses.generator_loss(loss, fake_logits))
                if real_logits is not None:
                    discriminator_losses[column, row] = float(losses.discriminator_loss(loss, real_logits, fake_logits))
        return generator_losses, discriminator_losses

    def _compared_loss(self, loss: str | None) -> str:
        """The name of the loss by which networks are compared. Raises SettingsError: it is the user's."""
        if (name := loss or self._settings.loss) == OWN:
            raise SettingsError('loss: own only trains; to compare networks, name a built-in loss, as in loss="hinge"')
        return name

    def _real_logits(self, discriminator: Flat, real: Batch) -> torch.Tensor:
        return call_with_labels(discriminator, real.samples.to(self._device), self._pair.labels_of(real))

    @torch.no_grad()
    def samples_of(self, generator: Vectors, latents: torch.Tensor) -> torch.Tensor:
        """The samples of a generator of the population, float32 (n, *sample_shape), in evaluation mode."""
        rival = self._load_network(GENERATOR, generator)
        with evaluating(rival.module):
            return call_with_labels(rival.module, latents.to(self._device), None)

    def tensors_of(self, generator: Vectors) -> dict[str, torch.Tensor]:
        """The tensors of a generator of the population by their names in the network, on the CPU; copies."""
        tensors = self._load_network(GENERATOR, generator).module.state_dict()
        return {name: tensor.cpu().clone() for name, tensor in tensors.items()}

    def _load_network(self, network: str, vectors: Vectors | None) -> Flat:
        """Load `vectors` into the rival network of a role, and return it; with None, return the pair's own network."""
        if vectors is None:
            return self._own[network]
        flat = self._rivals[network]
        flat.copy_others(self._own[network])
        flat.dense_values.write(torch.from_numpy(vectors[network]))
        flat.load_statistics(torch.from_numpy(vectors[f"{network}.{BUFFERS}"]))
        return flat

    @functools.cached_property
    def _rivals(self) -> dict[str, Flat]:
        # A network may have random untrained values, such as an input permutation; all workers must have the same.
        return self._build_networks(spawn_seed(self._settings.seed, "weights"))

    def _build_networks(self, seed: int) -> dict[str, Flat]:
        """Build a new pair of networks with frozen weights."""
        with seeded(seed):
            networks = models.pair_of(self._settings, self._pair.sample_shape, self._pair.classes)
        flats = dict(zip((GENERATOR, DISCRIMINATOR), (Flat(one.to(self._device)) for one in networks), strict=True))
        for flat in flats.values():
            flat.freeze(True)
            flat.call_fn = self._pair.generator.call_fn
        return flats
