"""Generators and discriminators, one file for each pair, named like the tag of their settings.

Every pair keeps the same contract. Generator: latents (batch, latent) -> samples (batch,
*sample_shape), images in [-1, 1]; its `latent` is the expected size. Discriminator: samples ->
logits in a form of `degan.models.logits`.
Layers are named and initialised in a fixed order, so the same seed gives the same weights.
"""

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, get_args, get_type_hints

import msgspec
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm
from torch.nn.utils.parametrize import is_parametrized

from degan.errors import SettingsError
from degan.models import class_statistics, size
from degan.models.conditional import ConditionalDiscriminator, ConditionalGenerator, LabelledDiscriminator
from degan.models.evaluating import device_of
from degan.models.input_forms import latent_of
from degan.models.weights import WEIGHTED
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import AnyModel, OwnModel, PrivateGenerator
from degan.utils.device_draws import drawn_on_cpu

if TYPE_CHECKING:
    from degan.models import projected

__all__ = ["add_spectral_norm", "build", "latent_of", "pair_of"]


def build(
    settings: AnyModel, sample_shape: tuple[int, ...], classes: int = 0, needs_logits: bool = True
) -> tuple[nn.Module, nn.Module]:
    """Create a generator and discriminator, float32, in training mode, on the CPU.

    Weights come from torch's global generator: seed it with `torch.manual_seed` before the call.

    Args:
        settings: the model block of an experiment; its tag picks the pair.
        sample_shape: (channels, height, width) with 1 or 3 channels, or (2,) for points, which only `mlp` supports. It
            overrides `settings.image_size`, because a custom dataset has its own size.
        classes: the number of classes in a conditional run, for a custom network that takes the labels itself.
        needs_logits: False if only the user's losses read a custom discriminator's outputs.

    Raises:
        SettingsError: the model cannot make samples of this shape.
        UsageError: a custom network fails, or returns the wrong shape.
    """
    if isinstance(settings, OwnModel):
        from degan.models import custom

        return custom.build(settings, tuple(sample_shape), classes, needs_logits)
    name = str(settings.__struct_config__.tag)
    builder: Callable[..., tuple[nn.Module, nn.Module]] = importlib.import_module(f"{__name__}.{name}").build
    shape = tuple(sample_shape)
    if len(shape) == 1:
        if name != "mlp" or shape != (2,):
            fix = "use mlp" if shape == (2,) else "write your own generator and discriminator, and give them by --code"
            makes = "images, or points of 2 values" if name == "mlp" else "images"
            raise SettingsError(
                f"model.name: {name} makes {makes}, but the samples are vectors of {shape[0]} values; {fix}"
            )
    elif len(shape) != 3 or shape[0] not in (1, 3):
        raise SettingsError(f"model.name: {name} makes images of 1 or 3 channels, not samples of shape {shape}")
    else:
        settings = _with_image_size(settings, *shape[1:])
        size.check(lambda: builder(settings, shape), shape, f"model.name: {name}")
    return builder(settings, shape)


def _with_image_size(settings: AnyModel, height: int, width: int) -> AnyModel:
    """Return the settings for images of this size. Raises SettingsError if the model does not support it."""
    sizes = get_args(get_type_hints(type(settings))["image_size"])
    if sizes and (height != width or height not in sizes):
        name = settings.__struct_config__.tag
        supported = " or ".join(f"{side} x {side}" for side in sizes)
        raise SettingsError(
            f"model.name: {name} makes images of {supported}, and the samples are {height} x {width}; "
            "resize the samples, or use mlp or your own networks, which take any size"
        )
    return msgspec.structs.replace(settings, image_size=height)


def pair_of(settings: Experiment, sample_shape: tuple[int, ...], classes: int) -> tuple[nn.Module, nn.Module]:
    """Like `build`, but adds spectral normalisation and class conditioning if the experiment asks for them.

    Source: Miyato et al. 2018 (arXiv:1802.05957) for the spectral norm: each weight of the discriminator is divided by
    its largest singular value, which is tracked by one power iteration in each pass.

    Args:
        classes: the number of classes in the data; ignored by an unconditional pair.

    Raises:
        SettingsError, UsageError: as in `build`.
    """
    if isinstance(settings.gan, PrivateGenerator):
        from degan.models import private_generator

        return private_generator.build(sample_shape, classes)
    generator, discriminator = build(settings.gan, sample_shape, classes * settings.conditional, settings.needs_logits)
    if not (settings.regularisation.spectral_norm or settings.conditional):
        return generator, discriminator

    from degan.models import projected

    # A custom network may be on a device; the layers added here are moved there too.
    devices = device_of(generator), device_of(discriminator)
    # The heads of a projected discriminator always have spectral normalisation.
    if settings.regularisation.spectral_norm and not isinstance(discriminator, projected.Discriminator):
        add_spectral_norm(discriminator)
    if settings.conditional:
        if isinstance(generator, projected.Generator):
            generator.make_conditional(classes)
        elif not (isinstance(generator, ConditionalGenerator) and generator.encoding):
            generator = ConditionalGenerator(generator, latent_of(generator, settings.gan.latent), classes)
        if isinstance(discriminator, projected.Discriminator):
            discriminator.make_conditional(classes)
        elif not isinstance(discriminator, LabelledDiscriminator):
            discriminator = ConditionalDiscriminator(discriminator, tuple(sample_shape), classes)
        _add_class_parts(settings, generator, sample_shape, classes)
    return generator.to(devices[0]), discriminator.to(devices[1])


def add_spectral_norm(discriminator: nn.Module) -> None:
    """Apply `regularisation.spectral_norm`. Raises SettingsError: a layer has a normalisation already."""
    for name, layer in list(discriminator.named_modules()):
        if isinstance(layer, WEIGHTED):
            if "weight" not in layer._parameters and not is_parametrized(layer, "weight"):
                why = f"layer {name} of your discriminator already has a weight normalisation"
                raise SettingsError(f"regularisation.spectral_norm: {why}; leave one of the two out")
            with drawn_on_cpu():
                spectral_norm(layer)


def _add_class_parts(
    settings: Experiment,
    generator: projected.Generator | ConditionalGenerator,
    sample_shape: tuple[int, ...],
    classes: int,
) -> None:
    if settings.regularisation.reconstruction:
        generator.become_decoder()
    if settings.tracks_classes:
        class_statistics.track_class_mix(generator, classes)
    if settings.tracks_means and len(sample_shape) == 3:
        class_statistics.track_means(generator, sample_shape, classes)
