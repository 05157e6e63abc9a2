"""Runs a stored generator on rows of `degan.trained.synthetic.inputs`.

A kernel's rounding depends on the size of its batch. So a row without a batch id gets a forward pass of its own, and
its sample is bitwise the same among any other rows. The built-in generators derive their noise from the latents, and
normalise by stored statistics. A custom one may do neither:

* Its noise is drawn on the CPU from a constant seed, like StyleGAN's `noise_mode="const"`, so a video does not flicker.
* If it normalises by its batch, the row is joined by a constant batch. Source: virtual batch normalisation, in Salimans
  et al., "Improved Techniques for Training GANs", 2016 (arXiv:1606.03498).
"""

import functools
import itertools
from collections.abc import Iterator
from dataclasses import replace

import torch

from degan.data.base import batch_size_for
from degan.models.class_mixture import ClassMixture
from degan.models.conditional import cyclic_labels_per_batch
from degan.settings.schema.models import OwnModel
from degan.storage.artifacts.samples import Generated
from degan.trained.saved import Saved
from degan.trained.synthetic.inputs import Inputs, latents_of_seeds, rows_of
from degan.trained.synthetic.morphing import between_classes, can_morph
from degan.training.device.precision import without_tf32
from degan.training.device.random_generators import seeded
from degan.training.device.transfers import to_device
from degan.utils.device_draws import drawn_on_cpu
from degan.utils.seeds import libraries_seeded

_REFERENCE_BATCH_SIZE = 64


class Renderer:
    """The generator of `saved`, which is on `device`.

    Attributes:
        members: the generators of a mixture; else the one generator.
    """

    def __init__(self, saved: Saved, device: torch.device) -> None:
        self._saved = saved
        self._device = device
        self._is_custom = isinstance(saved.settings.model, OwnModel)
        self.latent = saved.latent
        self.members = [saved]
        if isinstance(saved.network, ClassMixture):
            self.members = [replace(saved, network=member) for member in saved.network.members]

    def with_members(self, inputs: Inputs) -> Inputs:
        """For a mixture, add the members that the latents select, unless the inputs name them."""
        network = self._saved.network
        if "members" in inputs or not isinstance(network, ClassMixture):
            return inputs
        labels = to_device(inputs["labels"], self._device) if network.classes else None
        return inputs | {"members": network.choose(to_device(inputs["latents"], self._device), labels).cpu()}

    def render(self, inputs: Inputs) -> Iterator[Generated]:
        """Yield the samples, in the batches that their ids define."""
        inputs = self.with_members(inputs)
        if "batch_ids" not in inputs:
            for row in range(len(inputs["latents"])):
                one = rows_of(inputs, slice(row, row + 1))
                yield Generated(self._blended(one), one)
            return

        _, sizes = inputs["batch_ids"].unique_consecutive(return_counts=True)
        for start, stop in itertools.pairwise([0, *sizes.cumsum(0).tolist()]):
            batch = rows_of(inputs, slice(start, stop))
            yield Generated(self._together(batch), batch)

    def _together(self, batch: Inputs) -> torch.Tensor:
        members = batch.get("members", torch.zeros_like(batch["labels"]))
        rows = {member: torch.where(members == member)[0] for member in members.unique().tolist()}
        parts = [
            self._run(member, batch["latents"][own], batch["labels"][own], int(batch["batch_ids"][0]))
            for member, own in rows.items()
        ]
        if len(parts) == 1:
            return parts[0]
        return torch.cat(parts)[torch.cat(list(rows.values())).argsort()]

    def _blended(self, row: Inputs) -> torch.Tensor:
        member = int(row.get("members", 0))
        if not (weight := float(row.get("blends", 0))):
            return self._alone(member, row["latents"], row["labels"])
        sample = self._between_classes(member, row, weight)
        if (next_member := int(row.get("next_members", member))) == member:
            return sample
        return torch.lerp(sample, self._between_classes(next_member, row, weight), weight)

    def _between_classes(self, member: int, row: Inputs, weight: float) -> torch.Tensor:
        start, end = row["labels"], row.get("next_labels", row["labels"])
        network = self.members[member].network
        if start == end:
            return self._alone(member, row["latents"], start)
        if not can_morph(network):
            first, second = (self._alone(member, row["latents"], label) for label in (start, end))
            return torch.lerp(first, second, weight)
        with between_classes(network, int(start), int(end), weight):
            return self._alone(member, row["latents"], start)

    def _alone(self, member: int, latent: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
        latents, labels = self._companions
        with without_tf32(self._device):
            samples = self._run(member, torch.cat([latent, latents]), torch.cat([label, labels]), noise_seed=0)
        return samples[:1].clone()

    @functools.cached_property
    def _companions(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The constant latents and labels that share the forward pass of a single row."""
        size = max(2, batch_size_for(_REFERENCE_BATCH_SIZE, self._saved.sample_shape))
        latents = latents_of_seeds(range(size + 1), self.latent)
        labels = cyclic_labels_per_batch(size + 1, size + 1, self._saved.drawn_classes)
        count = 0
        if self._is_custom:
            first, second = (self._run(0, latents[pair], labels[pair], noise_seed=0)[0] for pair in ([0, 1], [0, 2]))
            # At least one, because `squeeze()` and some layers fail on a batch of one.
            count = 1 if torch.allclose(first, second, atol=1e-5) else size - 1
        return latents[:count], labels[:count]

    def _run(self, member: int, latents: torch.Tensor, labels: torch.Tensor, noise_seed: int) -> torch.Tensor:
        generate = self.members[member].generate
        given_labels = labels if self._saved.settings.conditional else None
        if not self._is_custom:
            return generate(latents, given_labels)
        with seeded(noise_seed, self._device), libraries_seeded(noise_seed), drawn_on_cpu():
            return generate(latents, given_labels)
