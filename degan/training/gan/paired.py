"""Paired training: the user's model maps inputs to targets, and a discriminator judges its outputs.

The model's loss is the user's `loss(outputs, targets)` plus the generator's adversarial loss. To everything but the
training step the run is a custom task: evaluation, the verdict, export and prediction see the model alone.

Source: Isola et al., "Image-to-Image Translation with Conditional Adversarial Networks", CVPR 2017
(arXiv:1611.07004), equation 4. Departures: the discriminator's loss is not halved, and evaluation has no dropout.
"""

from typing import Any

import torch
from torch import nn

from degan import models, user_code
from degan.data.base import Batch
from degan.errors import UsageError
from degan.models import custom, input_forms
from degan.models.standardise import Standardise
from degan.settings.schema.experiment import Experiment
from degan.training.device.random_generators import seeded
from degan.training.gan.adversarial import AdversarialLearner, Samples
from degan.training.gan.gan_losses import Side
from degan.training.learner.flat import Flat
from degan.training.optim.names import CLASSIFIER, DISCRIMINATOR, MODEL
from degan.training.tasks import task
from degan.user_code import Custom
from degan.utils.seeds import spawn_seed


class PairedLearner(AdversarialLearner):
    """The user's model and discriminator in training; arguments as for `degan.training.build.build`.

    Raises:
        UsageError: the loss or a network cannot be used.
    """

    losses = (task.TRAIN_LOSS, "d_loss", "g_loss")
    _reconstruction_name = task.TRAIN_LOSS
    # Its batches have any structure.
    masks = False

    def __init__(
        self, settings: Experiment, sample_shape: tuple[int, ...], classes: int, worker: int, device: torch.device
    ):
        with seeded(spawn_seed(settings.seed, "weights"), device):
            model, discriminator = custom.build_model(MODEL), custom.build_model(DISCRIMINATOR)
            if settings.regularisation.spectral_norm:
                models.add_spectral_norm(discriminator)
        self.classes = classes
        self.custom = task.custom_functions(model)
        _check_supported(self.custom, model, discriminator)
        loss = self.custom.loss and task.as_outputs_fn(settings, "loss", self.custom.loss)
        if loss is None:
            raise UsageError(
                "a model with a discriminator needs a function loss(outputs, targets), such as 100 times their L1 "
                "distance; put terms that need the networks into generator_loss(gan)"
            )
        self._loss = loss
        second = input_forms.second_parameter(discriminator)
        self._sees_inputs = second is not None and second.default is second.empty
        self._has_tried_discriminator = False
        networks = {CLASSIFIER: model, DISCRIMINATOR: discriminator}
        super().__init__(settings, networks, None, sample_shape, worker, device)

    def _make_samples(self, batch: Batch) -> Samples:
        pair = task.on_device(batch, not self.sample_shape, self.device)
        if not isinstance(pair, tuple | list) or len(pair) != 2 or not isinstance(pair[1], torch.Tensor):
            raise UsageError(
                "a model with a discriminator needs batches of (inputs, targets), the targets one tensor; return such "
                "pairs from your dataset or collate_fn"
            )
        inputs, targets = pair
        outputs = user_code.call(MODEL, self.generator, inputs)
        if not isinstance(outputs, torch.Tensor) or outputs.shape != targets.shape:
            found = tuple(outputs.shape) if isinstance(outputs, torch.Tensor) else f"a {type(outputs).__name__}"
            raise UsageError(
                f"your model gives {found}, and the targets are {tuple(targets.shape)}; the discriminator needs both "
                "in the same shape"
            )
        assert self.custom.loss is not None, "the constructor has seen one"
        loss = task.as_scalar("loss", self.custom.loss, self._loss(outputs, targets))
        return Samples(Side(targets, inputs), Side(outputs, inputs), inputs, loss)

    def _score(self, discriminator: Flat, samples: torch.Tensor, condition: Any) -> Any:
        arguments = (condition, samples) if self._sees_inputs else (samples,)
        if not self._has_tried_discriminator:
            # Only a batch shows what the discriminator takes.
            with seeded(0, self.device):
                custom.try_discriminator(discriminator.module, arguments, self.settings.needs_logits)
            self._has_tried_discriminator = True
        return user_code.call(DISCRIMINATOR, discriminator, *arguments)


def _check_supported(functions: Custom, *networks: nn.Module) -> None:
    if functions.optimiser is not None:
        raise UsageError("a model with a discriminator takes its optimisers from the settings; leave out yours")
    if any(isinstance(layer, Standardise) for network in networks for layer in network.modules()):
        raise UsageError("a model with a discriminator cannot have degan.Standardise; scale the data in your dataset")
