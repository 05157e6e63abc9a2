"""The parts of a network that are computed from sums over the data, before the first step.

| part | the sums |
| --- | --- |
| the head of a pretrained classifier | `degan.models.discriminant` |
| `degan.Standardise` layers | the count, the sum and the sum of squares of each input |

A learner fits them to its own shard, which suffices for a worker that trains alone. With peers,
`degan.core.runtime.sums` adds up all workers' sums, and the total replaces the worker's own sums.
A part that has values already, as with `init_from`, keeps them; a part that `keep_local` names is not summed across
workers.
"""

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from degan.data.base import Batch, batch_size_for
from degan.data.shard import Shard
from degan.errors import SettingsError, UsageError
from degan.models import discriminant
from degan.models.backbone import FEATURES, PretrainedNetwork
from degan.models.evaluating import preserve_state
from degan.models.lightning import SkippedBatchError
from degan.models.standardise import Standardise
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Pretrained
from degan.training.device.random_generators import seeded
from degan.training.learner.total import Summed, Total, digest_of
from degan.utils.seeds import libraries_seeded, spawn_seed

log = logging.getLogger(__name__)

# The name of the standardisers' statistics in a final model.
STANDARDISERS = "standardisers"
BATCH_SIZE = 128
# The time between two progress messages.
LOG_INTERVAL_S = 30.0


class DiscriminantHead(Summed):
    """The head of a pretrained classifier."""

    what = "the class sums of the features"

    def __init__(self, settings: Pretrained, network: PretrainedNetwork, is_local: bool = False):
        self._shrinkage = settings.shrinkage
        self._network = network
        self._is_local = is_local
        self.facts = {"model (sha256 of the features)": network.digest}

    def fit(self, shard: Shard) -> None:
        if not self._network.head.bias.any() and not self._network.head.weight.any():
            sums = self.sums_of(shard)
            self.take(sums)
            self.term = None if self._is_local else sums

    def take(self, total: np.ndarray) -> None:
        weight, bias = self.head_of(total)
        self._network.head.load_state_dict({"weight": weight, "bias": bias})

    def sums_of(self, shard: Shard) -> np.ndarray:
        return discriminant.sums_of(self._features(shard), self._network.head.out_features, FEATURES)

    def head_of(self, sums: np.ndarray) -> tuple[torch.Tensor, torch.Tensor]:
        weight, bias = discriminant.solve_head(sums, self._network.head.out_features, FEATURES, self._shrinkage)
        return torch.from_numpy(weight).float(), torch.from_numpy(bias).float()

    def _features(self, shard: Shard) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        device = self._network.head.weight.device
        done = 0
        next_log_s = time.monotonic() + LOG_INTERVAL_S
        for samples, labels in _batches(shard, batch_size_for(BATCH_SIZE, shard.source.sample_shape)):
            if time.monotonic() > next_log_s:
                log.info(
                    "starting: computing the features, %d of %d images", done, len(shard), extra={"topic": "features"}
                )
                next_log_s += LOG_INTERVAL_S
            done += len(labels)
            yield self._network.pretrained_features(samples.to(device)).cpu().numpy(), labels.numpy()


class Standardisers(Summed):
    """The `degan.Standardise` layers of a network. Their inputs are recorded while the task's loss runs.

    Args:
        local: the names of the tensors that stay at this worker.
        run: computes the loss of a batch.

    Attributes:
        shared: the layers that are the same at all workers, by name.
    """

    what = "the statistics of the inputs"

    def __init__(
        self, settings: Experiment, network: nn.Module, local: Collection[str], run: Callable[[Batch], object]
    ):
        self._settings, self._network, self._run = settings, network, run
        self._layers = {path: one for path, one in network.named_modules() if isinstance(one, Standardise)}
        self.shared = {path: one for path, one in self._layers.items() if f"{path}.mean" not in local}
        self._summed: list[Standardise] = []
        self.facts = {}
        for path, layer in self._layers.items():
            if any(one.requires_grad for one in layer.parameters()):
                raise UsageError(f"the statistics of {path} (degan.Standardise) must stay frozen; do not unfreeze them")

    @property
    def tensor_names(self) -> set[str]:
        return {f"{path}.{name}" for path, one in self._layers.items() for name, _ in one.named_parameters()}

    def fit(self, shard: Shard) -> None:
        sums = {one: np.zeros((3, one.features)) for one in self._layers.values() if not one.has_statistics}
        if not sums:
            return

        self._collect(shard, sums)
        for path, layer in self._layers.items():
            if layer in sums and not sums[layer].any():
                raise UsageError(f"your loss gives {path} (degan.Standardise) no values; call the layer, or remove it")
        for layer, layer_sums in sums.items():
            layer.take(layer_sums)
        self._summed = [one for one in self.shared.values() if one in sums]
        self.term = np.concatenate([sums[one] for one in self._summed], axis=1).ravel() if self._summed else None

    def take(self, total: np.ndarray) -> None:
        ends = np.cumsum([one.features for one in self._summed])
        for layer, sums in zip(self._summed, np.split(total.reshape(3, -1), ends[:-1], axis=1), strict=True):
            layer.take(sums)

    def _collect(self, shard: Shard, sums: dict[Standardise, np.ndarray]) -> None:
        """Add each layer's inputs of one pass over the shard to its sums. Raises UsageError."""

        def note(layer: Any, arguments: tuple[Any, ...], kwargs: dict[str, Any], outputs: torch.Tensor) -> torch.Tensor:
            (inputs,) = *arguments, *kwargs.values()
            if inputs.requires_grad:
                raise UsageError(
                    "degan.Standardise gets values that change with training; put it before all other layers, or use "
                    "BatchNorm here"
                )
            sums[layer] += layer.sums_of(inputs)
            # Unscaled values may overflow in the loss. `requires_grad` exposes a second such layer after this one.
            return torch.where(outputs.isnan(), outputs, 0.0).requires_grad_()

        seed = spawn_seed(self._settings.seed, "sums")
        device = next(self._network.parameters()).device
        with contextlib.ExitStack() as stack:
            for context in (
                seeded(seed, device),
                libraries_seeded(seed),
                preserve_state(self._network),
                torch.enable_grad(),
            ):
                stack.enter_context(context)
            for layer in sums:
                stack.enter_context(layer.register_forward_hook(note, with_kwargs=True))
            self._network.eval()
            for batch in _batches(shard, self._settings.data.batch_size):
                with contextlib.suppress(SkippedBatchError):
                    self._run(batch)

    def vector(self) -> np.ndarray:
        """The statistics of the shared layers, float32 (values,); a copy."""
        return torch.cat([torch.zeros(0), *(one.detach().float().cpu() for one in self._shared_tensors)]).numpy()

    @torch.no_grad()
    def load(self, vector: np.ndarray) -> None:
        """The inverse of `vector`. Raises ValueError: it has the wrong size."""
        sizes = [one.numel() for one in self._shared_tensors]
        if vector.size != sum(sizes):
            raise ValueError(f"expected {STANDARDISERS} of {sum(sizes)} values, got {vector.size}")
        for tensor, values in zip(self._shared_tensors, torch.tensor(vector).split(sizes), strict=True):
            tensor.copy_(values)

    @property
    def _shared_tensors(self) -> list[nn.Parameter]:
        return [tensor for layer in self.shared.values() for tensor in layer.parameters()]


def _batches(shard: Shard, size: int) -> Iterator[Batch]:
    """Yield each sample once, in nearly equal batches of at most `size` samples."""
    return map(shard.take, np.array_split(np.arange(len(shard)), -(-len(shard) // size)))


def find_summed(
    settings: Experiment, network: nn.Module, local: Collection[str], run: Callable[[Batch], object]
) -> Summed | None:
    """The summed part of a task's network, if it has one. Arguments as in `Standardisers`.

    Raises:
        UsageError: it cannot be summed in this mode.
    """
    if isinstance(network, PretrainedNetwork) and isinstance(settings.classifier, Pretrained):
        network.uses_cache = True
        return DiscriminantHead(settings.classifier, network, is_local="head.weight" in local)
    if not any(isinstance(one, Standardise) for one in network.modules()):
        return None

    standardisers = Standardisers(settings, network, local, run)
    if standardisers.shared and (why := settings.why_no_sums):
        raise SettingsError(
            f"{why}, which degan.Standardise needs; choose another mode, or name {next(iter(standardisers.shared))} in "
            "keep_local for each site's own statistics"
        )
    return standardisers


def build_discriminants(
    settings: Experiment,
    joint: nn.Module,
    shard: Shard,
    home: Path,
    weights: Iterable[float],
    without: Shard | None = None,
) -> dict[float, nn.Module]:
    """Build a frozen pretrained classifier for each weight, from the site's sums plus weight times the other sites'.

    Weight 0 gives the lone model. The networks share the backbone of `joint`. All of them, and `joint`, take their
    features from the cache from now on, so they cannot be traced.

    Args:
        shard, home: the worker's shard and folder.
        without: samples of the shard to leave out of all sums.

    Returns:
        The networks by weight. If `home` has no total that includes this shard's sums, only the network for weight 0.
    """
    assert isinstance(joint, PretrainedNetwork) and isinstance(settings.classifier, Pretrained) and joint.is_frozen
    joint.uses_cache = True
    head = DiscriminantHead(settings.classifier, joint)
    total = Total.read(home)
    own_sums = head.sums_of(shard)
    if total is None or digest_of(own_sums) not in total.terms.values():
        weights, total = [weight for weight in weights if not weight], Total(own_sums, {})
    left_out = 0.0 if without is None else head.sums_of(without)
    return {
        weight: joint.with_head(*head.head_of((1 - weight) * own_sums + weight * total.values - left_out))
        for weight in weights
    }
