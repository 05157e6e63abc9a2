"""Finds the per-class weights of a network, so that a warm start and other sites can match classes by name.

Nothing is inferred from a layer's name. A classifier's head is the layer whose rows, when permuted, permute the logits
in the same way. A conditional GAN's class axes are those that grow when the pair is built for one more class.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from degan import models, user_code
from degan.data.base import Batch, Source
from degan.data.names import few
from degan.errors import UsageError
from degan.models.evaluating import evaluating
from degan.settings.schema.data import NONE, Own
from degan.settings.schema.experiment import Experiment
from degan.training.device.random_generators import seeded
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.keep_local import LAST_LAYER, local_tensors
from degan.training.optim.names import CLASSIFIER, DISCRIMINATOR, GENERATOR
from degan.utils.index_checks import checked_indices
from degan.utils.seeds import libraries_seeded

# The axes that have one entry per class, by NETWORK.TENSOR.
Axes = dict[str, tuple[int, ...]]
# A change of the gradient counts if it is this many times that between two passes on the same batch.
_NOISE_FACTOR = 8


def earlier_labels(before: Sequence[str], names: Sequence[str]) -> list[int | None]:
    """Map each class to its earlier label, or None if it is new. Ignores letter case unless that is ambiguous."""
    folded = [name.casefold() for name in before]

    def label_of(name: str) -> int | None:
        if name in before:
            return before.index(name)
        is_unique = folded.count(name.casefold()) == 1 and before[folded.index(name.casefold())] not in names
        return folded.index(name.casefold()) if is_unique else None

    return [label_of(name) for name in names]


def shared_classes(learner: GradientLearner, settings: Experiment, source: Source) -> tuple[str, ...]:
    """The classes on which sites with their own data must agree.

    The class names that a raw dataset lists count too, unless each site keeps its own last layer, or the labels do not
    affect the gradient, as for an autoencoder.
    """
    names, networks = source.class_names, learner.trained_modules
    if not isinstance(settings.data.split, Own) or settings.max_workers == 1 or not names or names == source.classes:
        return source.classes
    local, last = (local_tensors(patterns, networks)[CLASSIFIER] for patterns in (settings.keep_local, [LAST_LAYER]))
    if last <= local or _ignores_labels(learner, settings, source):
        return source.classes
    user_code.warn(
        f"your dataset numbers the classes {few(names)} in this order, and a site whose classes differ is refused; to "
        f"match them by name, list those of all sites in the experiment: data.classes: [{few(names)}]"
    )
    return names


def _ignores_labels(learner: GradientLearner, settings: Experiment, source: Source) -> bool:
    from degan.data.custom import raw_labels

    if settings.data.label_column == NONE:
        return True
    with seeded(0):
        items = source.items(np.linspace(0, len(source) - 1, settings.data.batch_size).astype(int))
    key = raw_labels.find_label_key(items[0], settings.data.label_column)
    labels = [raw_labels.label_at(item, key) for item in items]
    if not all(isinstance(label, int) for label in labels):
        # A class name means the same at every site; the numbers in a mask do not.
        return key is not None

    count = max(len(source.class_names), 2)
    shifted = [
        raw_labels.with_label(one, key, (int(label or 0) + 1) % count) for one, label in zip(items, labels, strict=True)
    ]
    gradients = []
    for variant in (items, items, shifted):
        restore = learner.stash_state()
        try:
            with (
                seeded(0, learner.device),
                libraries_seeded(0),
                learner.passes.trial_mode(),
                checked_indices(learner.device),
            ):
                batch = Batch(source.collate(variant), torch.zeros(len(variant), dtype=torch.int64))
                gradients.append(torch.as_tensor(learner.gradients((0, learner.size), batch)[0]).clone())
        except UsageError:
            return False
        finally:
            restore()
    return not learner.has_skipped and bool(gradients[0].any()) and _is_within_noise(*gradients)


def _is_within_noise(gradient: torch.Tensor, repeated: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether `other` differs from a gradient about as little as a repetition does. A GPU sums in varying order."""
    # A repetition may sum in the same order by chance.
    rounding = torch.finfo(gradient.dtype).eps * float(gradient.abs().max())
    noise = max(float((repeated - gradient).abs().max()), rounding)
    return math.isfinite(noise) and torch.allclose(gradient, other, atol=_NOISE_FACTOR * noise)


def class_axes(learner: GradientLearner, settings: Experiment) -> Axes | None:
    """The class axes of the trained networks; None if custom code hides them."""
    networks = learner.trained_modules
    with seeded(0, learner.device):
        if settings.classifier is None:
            return _gan_class_axes(settings, networks, learner.sample_shape, learner.classes)
        from degan.models.custom import trial_samples
        from degan.training.tasks.task import has_classes

        if not has_classes(settings, learner.sample_shape):
            return None
        samples = trial_samples(networks[CLASSIFIER], 2, learner.sample_shape).to(learner.device)
        return _head_class_axes(networks[CLASSIFIER], samples, learner.classes)


def remap_classes(
    saved: torch.Tensor, fresh: torch.Tensor, axes: tuple[int, ...], labels: Sequence[int | None], classes_before: int
) -> torch.Tensor | None:
    """`fresh` with the entries of each known class from `saved`; None if they differ in more than their classes."""
    if saved.shape != tuple(classes_before if axis in axes else size for axis, size in enumerate(fresh.shape)):
        return None
    index = torch.tensor([label or 0 for label in labels])
    is_known, keep_saved = torch.tensor([label is not None for label in labels]), torch.tensor(True)
    for axis in axes:
        saved = saved.index_select(axis, index)
        keep_saved = keep_saved & is_known.reshape(-1, *[1] * (fresh.dim() - axis - 1))
    return torch.where(keep_saved, saved, fresh.cpu())


def _gan_class_axes(
    settings: Experiment, networks: dict[str, nn.Module], shape: tuple[int, ...], classes: int
) -> Axes | None:
    if any(vars(network).get("encoding") for network in networks.values()):
        return None  # A custom network takes the labels itself.
    axes = {}
    for network, larger in zip((GENERATOR, DISCRIMINATOR), models.pair_of(settings, shape, classes + 1), strict=True):
        grown = larger.state_dict()
        for name, tensor in networks[network].state_dict().items():
            if grown_axes := tuple(axis for axis, size in enumerate(tensor.shape) if size != grown[name].shape[axis]):
                axes[f"{network}.{name}"] = grown_axes
    return axes


@torch.no_grad()
def _head_class_axes(network: nn.Module, samples: torch.Tensor, classes: int) -> Axes | None:
    """Find the smallest set of final layers whose tensors have one row per class."""
    tensors = {
        name: tensor
        for name, tensor in network.state_dict().items()
        if tensor.is_floating_point() and tensor.shape[:1] == (classes,)
    }
    by_layer: dict[str, list[str]] = {}
    for name in tensors:
        by_layer.setdefault(name.rpartition(".")[0], []).append(name)
    layers = list(by_layer.values())[::-1]
    # A normalisation may follow the head, and the head need not be registered last.
    candidates = [sum(layers[:count], []) for count in range(1, len(layers) + 1)] + layers[1:]

    original = {name: tensor.clone() for name, tensor in tensors.items()}
    # Random values, because a head may start at zero. Vectors are positive, because they may be variances.
    random_values = {
        name: torch.rand_like(one) if one.dim() == 1 else torch.randn_like(one) / math.sqrt(one[0].numel())
        for name, one in tensors.items()
    }

    def logits_with(rolled: list[str]) -> torch.Tensor:
        network.load_state_dict(
            {name: one.roll(int(name in rolled), 0) for name, one in random_values.items()}, strict=False
        )
        logits: torch.Tensor = network(samples)
        return logits

    try:
        with evaluating(network):
            baseline = logits_with([])
            for names in candidates:
                permuted = logits_with(names)
                if (permuted - baseline.roll(1, 1)).abs().max() < 0.01 * (permuted - baseline).abs().max():
                    return {f"{CLASSIFIER}.{name}": (0,) for name in names}
    finally:
        network.load_state_dict(original, strict=False)
    return None
