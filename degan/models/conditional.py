"""Class-conditional wrappers for any pair: both the generator and the discriminator receive the class.

* The generator adds a learned vector of the class to the latents. In the first layer that is the same as one more input
  for each class.
* The discriminator adds the product of its last features with a learned vector of the class to its logits.

A custom network whose `forward` takes the labels itself gets them instead, and nothing is added to it.

Without labels, the samples of a batch get round-robin classes: 0, 1, 2, ... So a worker that gets only generated
samples knows their classes.

Sources: Mirza and Osindero, "Conditional Generative Adversarial Nets", 2014 (arXiv:1411.1784), for the generator;
Miyato and Koyama, "cGANs with Projection Discriminator", ICLR 2018 (arXiv:1802.05637), equation 3, for the
discriminator.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import nn

from degan.models.evaluating import device_of, evaluating
from degan.models.logits import Logits, shifted
from degan.models.weights import WEIGHTED
from degan.utils.device_backend import aligned

# How a custom network takes labels: int64 (batch,) or (batch, 1); one-hot (batch, classes); or one-hot maps
# (batch, classes, height, width) with the height and width of its other input.
ENCODINGS = "numbers", "one_hot", "maps", "column"


def encode_labels(encoding: str, labels: torch.Tensor, classes: int, inputs: torch.Tensor) -> torch.Tensor:
    """Encode labels, int64 (batch,), in one of `ENCODINGS`."""
    if encoding == "numbers":
        return labels
    if encoding == "column":
        return labels[:, None]
    one_hot = F.one_hot(labels, classes).to(inputs.dtype)
    if encoding == "one_hot":
        return one_hot
    return one_hot[:, :, None, None].expand(-1, -1, *(inputs.shape[2:] or (1, 1)))


def cyclic_labels(count: int, classes: int, device: torch.device) -> torch.Tensor:
    """Return round-robin labels for unlabelled samples: int64 (count,)."""
    return torch.arange(count, device=device) % classes


def cyclic_labels_per_batch(batch: int, count: int, classes: Sequence[int]) -> torch.Tensor:
    """Return round-robin labels from these classes, restarting with each batch: int64 (count,)."""
    return torch.tensor(classes)[torch.arange(count) % batch % len(classes)]


@dataclass(frozen=True)
class RoundRobin:
    """A function from a count to samples whose labels cycle through `classes`, which is empty if they have none."""

    draw: Callable[[int], torch.Tensor]
    classes: Sequence[int]

    def __call__(self, count: int) -> torch.Tensor:
        return self.draw(count)


def call_with_labels(
    network: Callable[..., torch.Tensor], inputs: torch.Tensor, labels: torch.Tensor | None
) -> torch.Tensor:
    return network(inputs) if labels is None else network(inputs, labels)


def run_in_batches(
    network: Callable[..., torch.Tensor], latents: torch.Tensor, labels: torch.Tensor | None, size: int
) -> torch.Tensor:
    """Run a generator on at most `size` latents per forward pass; a conditional generator needs the labels."""
    label_batches = itertools.repeat(None) if labels is None else map(aligned, labels.split(size))
    batches = zip(map(aligned, latents.split(size)), label_batches, strict=False)
    return torch.cat([call_with_labels(network, chunk, y) for chunk, y in batches])


class ClassLatents(nn.Module):
    """A learned linear map of the latents for each class, initialised to the identity.

    The latents of `degan.training.gan.encoder` are whitened class by class. This map can undo that, so that the rest of
    the generator is one decoder for all classes and sites.
    """

    # Under Adam, scaling the weights scales their learning rate. Few sites update the rows of each class.
    GAIN = 30.0

    def __init__(self, latent: int, classes: int, gain: float = GAIN) -> None:
        super().__init__()
        self.gain = gain
        self.weight = nn.Parameter(torch.zeros(classes, latent * latent))

    def forward(self, latents: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        latent = latents.shape[1]
        maps = F.embedding(labels, self.weight).unflatten(1, (latent, latent))
        mapped: torch.Tensor = latents + self.gain / math.sqrt(latent) * (maps @ latents[:, :, None])[:, :, 0]
        return mapped


class ConditionalGenerator(nn.Module):
    """Latents (batch, latent), and a class for each, int64 (batch,), to samples.

    Args:
        encoding: one of `ENCODINGS` for a network that takes the labels itself.
    """

    def __init__(self, network: nn.Module, latent: int, classes: int, encoding: str | None = None) -> None:
        super().__init__()
        self.latent, self.classes, self.network = latent, classes, network
        self.encoding = encoding
        if encoding is None:
            self.places = nn.Embedding(classes, latent)
        self.class_latents: ClassLatents | None = None

    def become_decoder(self) -> None:
        """Add the per-class latent map that `degan.training.gan.encoder` needs, initialised to the identity."""
        self.class_latents = ClassLatents(self.latent, self.classes)

    def forward(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        if labels is None:
            labels = cyclic_labels(len(latents), self.classes, latents.device)
        latents = latents.flatten(1)
        if self.class_latents is not None:
            latents = self.class_latents(latents, labels)
        if self.encoding is None:
            return call_with_labels(self.network, latents + self.places(labels), None)
        return call_with_labels(self.network, latents, encode_labels(self.encoding, labels, self.classes, latents))


class LabelledDiscriminator(nn.Module):
    """A custom discriminator that takes the labels itself, in one of `ENCODINGS`."""

    def __init__(self, network: nn.Module, classes: int, encoding: str) -> None:
        super().__init__()
        self.classes, self.network, self.encoding = classes, network, encoding

    def forward(self, samples: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        if labels is None:
            labels = cyclic_labels(len(samples), self.classes, samples.device)
        return call_with_labels(self.network, samples, encode_labels(self.encoding, labels, self.classes, samples))


class ConditionalDiscriminator(nn.Module):
    """Samples, and a class for each, int64 (batch,), to logits in the form of `network`."""

    def __init__(self, network: nn.Module, sample_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.classes, self.network = classes, network
        self._features: torch.Tensor | None = None
        last = [layer for layer in network.modules() if isinstance(layer, WEIGHTED)][-1]
        last.register_forward_pre_hook(self._keep)
        with evaluating(network), torch.no_grad():
            network(torch.zeros(1, *sample_shape, device=device_of(network)))
        assert self._features is not None, "the last layer is a part of the pass"
        self.directions: nn.Embedding = nn.Embedding(classes, self._features.numel())
        # The class has no effect at initialisation.
        nn.init.zeros_(self.directions.weight)
        self._features = None

    def _keep(self, layer: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        self._features = inputs[0]

    def forward(self, samples: torch.Tensor, labels: torch.Tensor | None = None) -> Logits:
        if labels is None:
            labels = cyclic_labels(len(samples), self.classes, samples.device)
        logits, features, self._features = self.network(samples), self._features, None
        assert features is not None, "the last layer is a part of the pass"
        return shifted(logits, (self.directions(labels) * features.flatten(1)).sum(dim=1))


def unwrapped(network: nn.Module) -> nn.Module:
    """The network inside a wrapper of this module; any other network itself."""
    is_wrapped = isinstance(network, ConditionalGenerator | ConditionalDiscriminator | LabelledDiscriminator)
    return network.get_submodule("network") if is_wrapped else network
