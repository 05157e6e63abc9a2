"""The learner of one network and its task: a classifier, a recommender, or the user's model with its loss.

There is one network, so a round is one local step. There is no EMA: the metrics are computed on the network itself.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from degan import user_code
from degan.data.base import Batch
from degan.data.shard import Shard
from degan.errors import SettingsError, UsageError
from degan.models import classifiers
from degan.models.lightning import SkippedBatchError
from degan.settings.schema.experiment import Experiment
from degan.training.device import device_memory
from degan.training.device.precision import add_float32_hook
from degan.training.device.random_generators import seeded
from degan.training.learner.accumulation import Batches, StepMetrics, mean_gradient
from degan.training.learner.flat import Flat
from degan.training.learner.frozen import Frozen
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.protocol import Counters, Section, Step
from degan.training.optim.names import CLASSIFIER
from degan.training.optim.optimisers import Descent
from degan.training.tasks import summed
from degan.training.tasks.custom_optimiser import CustomOptimiser, warn_overridden_settings
from degan.training.tasks.inner_backward import ACCUMULATE_HINT
from degan.training.tasks.task import custom_functions, on_device, task_of
from degan.utils.seeds import spawn_seed


class TaskLearner(GradientLearner):
    """A network in training. Its initial weights are the same on every worker: they depend on the seed alone.

    Args:
        sample_shape: (channels, height, width), (2,) for points, (users, films) for ratings, () for a raw dataset.

    Attributes:
        custom: the user's functions.

    Raises:
        UsageError: the network, the loss or the optimiser cannot be used.
    """

    frozen: Frozen

    def __init__(self, settings: Experiment, sample_shape: tuple[int, ...], classes: int, device: torch.device):
        with seeded(spawn_seed(settings.seed, "weights"), device):
            network = classifiers.build(settings.required_classifier, tuple(sample_shape), classes)
        self.settings, self.classes = settings, classes
        self.custom = custom_functions(network)
        self._task = task_of(settings, network, sample_shape)
        self.losses = self._task.figures
        self._batch: Batch | None = None
        self._has_checked_backward = False

        optimiser = settings.optimiser
        if self.custom.optimiser is not None:
            warn_overridden_settings(optimiser, self.custom.optimiser)
        rates = {CLASSIFIER: optimiser.lr}
        super().__init__({CLASSIFIER: network}, rates, None, optimiser, sample_shape, device, settings.keep_local)
        self.frozen = Frozen.of_task(settings, network)
        self._first.backs_up_frozen = False
        self.summed = summed.find_summed(settings, network, self._first.local_names, self._loss_of)
        self._standardisers = self.summed if isinstance(self.summed, summed.Standardisers) else None
        self._step = self.passes.forward(self._task.step)
        if self.passes.dtype is not None:
            add_float32_hook(network)
        self._check_optimiser()

    def _loss_of(self, batch: Batch) -> torch.Tensor:
        return self._step(self._first.module, on_device(batch, not self.sample_shape, self.device))[0]

    def _check_optimiser(self) -> None:
        """Refuse settings that an optimiser which makes or reads its own backward passes would bypass."""
        custom = self.custom_optimiser
        if custom is not None and self.passes.is_scaled and (custom.needs_backward or custom.needs_closure):
            raise SettingsError(
                "optimiser.mixed_precision: float16 scales the loss, and your optimiser uses the backward pass itself; "
                "use bfloat16, or leave it out"
            )
        if custom is not None and custom.needs_backward and self.settings.optimiser.accumulate > 1:
            raise SettingsError(
                "optimiser.accumulate: your optimiser reads what a single backward pass leaves; leave it out"
            )

    def _make_optimisers(self) -> dict[str, Descent]:
        if self.custom.optimiser is None:
            return super()._make_optimisers()
        before = getattr(self, "_optimisers", {}).get(CLASSIFIER)
        optimiser = CustomOptimiser(self.custom.optimiser, self._first, self._optimiser.lr, self._backward, before)
        optimiser.rate = self._lr_factor * self._rates[CLASSIFIER]
        return {CLASSIFIER: optimiser}

    @property
    def custom_optimiser(self) -> CustomOptimiser | None:
        """The user's optimiser; None if a built-in optimiser is used."""
        optimiser = self._optimisers[CLASSIFIER]
        return optimiser if isinstance(optimiser, CustomOptimiser) else None

    def adapt_to(self, shard: Shard) -> None:
        """Fit `summed` to this shard, and make one pass over the shard an epoch of the user's scheduler."""
        if self.summed is not None:
            self.summed.fit(shard)
        if self.custom_optimiser is not None:
            self.custom_optimiser.epoch_steps = max(1, shard.batches_per_epoch // self.settings.optimiser.accumulate)

    def untrained_metadata(self) -> dict[str, Any]:
        shared = [name for name in self.frozen.names if name not in self._first.local_names]
        digest = {"model (digest of the frozen parameters)": self.frozen.digest(shared)} if shared else {}
        return super().untrained_metadata() | digest

    def _untrained(self, flat: Flat) -> dict[str, torch.Tensor]:
        # Before the rendezvous, each worker has the statistics of its own shard.
        excluded = self._standardisers.tensor_names if self._standardisers else ()
        return {name: one for name, one in flat.untrained().items() if name not in excluded}

    @property
    def facts(self) -> dict[str, Any]:
        return super().facts | (self.summed.facts if self.summed else {})

    @property
    def fixed_sizes(self) -> dict[str, int]:
        size = self._standardisers.vector().size if self._standardisers else 0
        return {summed.STANDARDISERS: size} if size else {}

    def _read(self, name: str) -> np.ndarray:
        return self._standardisers.vector() if self._standardisers and name in self.fixed_sizes else super()._read(name)

    def load(self, vectors: Mapping[str, np.ndarray], counters: Counters) -> None:
        if self._standardisers and summed.STANDARDISERS in vectors:
            vectors = dict(vectors)
            self._standardisers.load(vectors.pop(summed.STANDARDISERS))
        super().load(vectors, counters)

    @device_memory.in_training
    def gradients(self, section: Section, batch: Batch | None) -> Step:
        """The gradient of the task's loss, and the step's metrics by name."""
        assert batch is not None, "a task has one section"
        self._batch = batch
        return self._gradient_and_losses(section, self._compute())

    def skip_step(self) -> None:
        if self.custom_optimiser is not None:
            self.custom_optimiser.taken += 1

    def _backward(self) -> list[torch.Tensor]:
        """Compute the gradient on the newest batch again; returns the metrics, the loss first."""
        return list(self._compute().values()) or [self._first.gradient.new_zeros(())]

    def _compute(self) -> StepMetrics:
        """Compute the gradient on the newest batch; returns the metrics, empty if the user's code skips it."""
        assert self._batch is not None, "`gradients` comes first"
        flat, optimiser = self._first, self.custom_optimiser
        if optimiser is not None:
            optimiser.before_pass()
        if isinstance(self._batch, Batches):
            metrics = mean_gradient(self._batch.pieces, [flat], self._pass)
        else:
            metrics = self._pass(self._batch)

        flat.has_gradient = bool(metrics)
        self.has_skipped = not metrics
        if metrics:
            self.clip(flat)
            if optimiser is not None:
                optimiser.after_pass()
        return metrics

    def _pass(self, batch: Batch) -> StepMetrics:
        """As in a plain loop: `zero_grad`, the loss, `backward`. So a backward pass within the loss counts too."""
        flat = self._first
        flat.clear_gradient()
        try:
            metrics = flat.run(self._step, on_device(batch, not self.sample_shape, self.device))
        except SkippedBatchError:
            flat.rebind_gradients()
            flat.clear_gradient()
            return {}

        if self.custom.loss is None:
            self.passes.backward(CLASSIFIER, metrics[0], flat.gradients)
        else:
            self._custom_backward(metrics[0])
        return {name: value.detach().float() for name, value in zip(self.losses, metrics, strict=True)}

    def _custom_backward(self, loss: torch.Tensor) -> None:
        """Backpropagate the user's loss. Raises UsageError: it has no gradient, or its own `backward` conflicts."""
        flat = self._first
        flat.rebind_gradients()
        # Only the first pass checks, because the check synchronises with the device.
        calls_backward = not self._has_checked_backward and any(one.any() for one in flat.gradients)
        self._has_checked_backward = True
        if calls_backward and self.passes.is_scaled:
            raise user_code.result_error(
                "loss", self.custom.loss, f"calls backward, which float16 cannot scale; {ACCUMULATE_HINT}"
            )
        try:
            self.passes.backward(CLASSIFIER, loss, flat.gradients, self._task.backward)
        except UsageError as error:
            if not calls_backward or device_memory.oom_cause(error):
                raise
            why = f"calls backward itself, and degan's call on its result then fails; {ACCUMULATE_HINT}"
            raise user_code.result_error("loss", self.custom.loss, why) from None
