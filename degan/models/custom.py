"""Builds the user's networks, and tries them on two samples before training starts."""

import contextlib
import re
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from degan import user_code
from degan.errors import UsageError
from degan.models import endings, input_forms, layer_modes, lightning, logits, projected
from degan.models.conditional import ConditionalGenerator, LabelledDiscriminator
from degan.models.evaluating import device_of, evaluating
from degan.models.input_forms import TRIAL_BATCH_SIZE, InputForm
from degan.settings.schema.models import OwnModel
from degan.utils.device_draws import drawn_on_cpu
from degan.utils.index_checks import checked_indices

LABEL_PARAMETER = re.compile(r"y|c|cls|.*(label|class|cond|target).*")
# The attribute of a generator that has the name of its last activation.
ENDING = "_degan_ending"


def build(
    settings: OwnModel, sample_shape: tuple[int, ...], classes: int = 0, needs_logits: bool = True
) -> tuple[nn.Module, nn.Module]:
    """Build the user's generator and discriminator with their own initialisation; conditional unless `classes` is 0.

    A network that takes labels is returned in its wrapper from `degan.models.conditional`; `pair_of` wraps the others.

    Args:
        needs_logits: whether a loss of degan's reads the discriminator's outputs.

    Raises:
        UsageError: a network fails, or returns the wrong shape.
    """
    generator, discriminator = (_build_network(name, "model.name") for name in ("generator", "discriminator"))
    lightning.check("generator", generator)
    lightning.check("discriminator", discriminator)
    generator = _adapt_generator(generator, settings.latent, sample_shape, classes)
    discriminator = _adapt_discriminator(discriminator, sample_shape, classes, needs_logits)
    if not hasattr(generator, "latent"):
        vars(generator)["latent"] = input_forms.latent_of(generator, settings.latent)
    return generator, discriminator


def _adapt_generator(network: nn.Module, latent: int, sample_shape: tuple[int, ...], classes: int) -> nn.Module:
    def tried(generator: nn.Module, size: int) -> nn.Module:
        hint = "the shape of the data; model.image_size resizes images"
        _trial_forward(
            "generator", generator, torch.randn(TRIAL_BATCH_SIZE, size), (TRIAL_BATCH_SIZE, *sample_shape), hint
        )
        return generator

    try:
        return _warn_if_labels_unused("generator", tried(network, latent), classes)
    except UsageError as error:
        shapes = input_forms.latent_shapes(network, latent, classes)
        shape, encoding = _find_input_form("generator", network, shapes, classes, error)

    size = shape[0]
    if size != latent and latent != OwnModel().latent:
        raise UsageError(f"your generator takes {size} latents, and model.latent is {latent}; set it to {size}")
    if size != latent:
        user_code.warn(f"your generator takes {size} latents, so it gets {size} instead of model.latent: {latent}")
    input_forms.adapt_latent_shape(network, shape)
    if encoding is None:
        return _warn_if_labels_unused("generator", tried(network, size), classes)
    return _check_last_class("generator", tried(ConditionalGenerator(network, size, classes, encoding), size), (size,))


def _adapt_discriminator(
    network: nn.Module, sample_shape: tuple[int, ...], classes: int, needs_logits: bool
) -> nn.Module:
    def tried(discriminator: nn.Module) -> nn.Module:
        samples = torch.zeros(TRIAL_BATCH_SIZE, *sample_shape, device=device_of(discriminator))
        # degan adds its class embedding to logits.
        adds_classes = bool(classes) and not isinstance(discriminator, LabelledDiscriminator)
        try_discriminator(discriminator, [samples], needs_logits or adds_classes)
        return discriminator

    if isinstance(network, projected.Discriminator):
        return tried(network)
    try:
        return _warn_if_labels_unused("discriminator", tried(network), classes)
    except UsageError as error:
        _, encoding = _find_input_form("discriminator", network, [sample_shape], classes, error)
    assert encoding is not None, "the samples have one shape, with which the plain call has failed"
    return _check_last_class("discriminator", tried(LabelledDiscriminator(network, classes, encoding)), sample_shape)


def _find_input_form(
    name: str, network: nn.Module, shapes: list[tuple[int, ...]], classes: int, error: UsageError
) -> InputForm:
    """Find a network's input format after the plain call has failed. Raises `error` if no format works."""
    second = input_forms.second_parameter(network)
    needs_labels = second is not None and second.default is second.empty
    if second is not None and needs_labels and not classes:
        fix = "set conditional: true to give it the labels, or for paired images name your generator model"
        raise UsageError(f"the forward of your {name} also takes `{second.name}`; {fix}") from None
    form = input_forms.find(network, shapes, classes)
    if form is None and needs_labels:
        # Fall back to integer labels, so that the trial raises the user's own error.
        return InputForm(shapes[0], "numbers")
    if form is None or form == InputForm(shapes[0], None) or (len(form.shape) > 1 and _is_script(name, network)):
        raise error
    return form


def _is_script(name: str, network: nn.Module) -> bool:
    """Whether a generator is TorchScript, which does not support hooks."""
    return name == "generator" and isinstance(network, torch.jit.ScriptModule)


def _warn_if_labels_unused(name: str, network: nn.Module, classes: int) -> nn.Module:
    """Warn about a network that runs without labels in a conditional run, although it has a parameter for them."""
    second = input_forms.second_parameter(network)
    if classes and second is not None and LABEL_PARAMETER.fullmatch(second.name):
        user_code.warn(
            f"your {name} gets no `{second.name}`, because that parameter has a default, and degan adds its own class "
            "embedding instead; remove the default to get the labels"
        )
    return network


def _check_last_class(name: str, network: nn.Module, shape: tuple[int, ...]) -> nn.Module:
    """Try a conditional network on the highest label. Raises UsageError if it was built for fewer classes."""
    classes = int(vars(network)["classes"])
    device = device_of(network)
    with evaluating(network), torch.no_grad(), checked_indices(device):
        inputs = (
            torch.zeros(TRIAL_BATCH_SIZE, *shape, device=device),
            torch.full((TRIAL_BATCH_SIZE,), classes - 1, device=device),
        )
        user_code.call(f"{name} for the last of the data's {classes} classes", network, *inputs)
    return network


def build_classifier(sample_shape: tuple[int, ...], classes: int) -> nn.Module:
    """Build the user's classifier for samples of any shape. Raises like `build`."""
    network = _build_network("classifier", "classifier.name")
    hint = "one logit for each class" + (
        "; for other outputs, call it model" if user_code.optional_part("loss") is not None else ""
    )
    samples = torch.zeros(TRIAL_BATCH_SIZE, *sample_shape, device=device_of(network))
    if _takes_only_integers(network, samples):
        network.register_forward_pre_hook(_as_integers)
    _trial_forward("classifier", network, samples, (TRIAL_BATCH_SIZE, classes), hint)
    return network


def _takes_only_integers(network: nn.Module, samples: torch.Tensor) -> bool:
    """Whether a network with an embedding fails on these samples, and runs on them as integers."""

    def runs(inputs: torch.Tensor) -> bool:
        with contextlib.suppress(UsageError):
            user_code.call("classifier", network, inputs)
            return True
        return False

    if not any(isinstance(layer, nn.Embedding | nn.EmbeddingBag) for layer in network.modules()):
        return False
    with torch.random.fork_rng(devices=[]), evaluating(network), torch.no_grad():
        return not runs(samples) and runs(samples.long())


def _as_integers(network: nn.Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
    """Cast a classifier's float32 samples, which hold token IDs exactly, to int64. Raises UsageError."""
    samples, *others = inputs
    if samples.is_floating_point() and (samples != samples.round()).any():
        raise UsageError("your classifier takes integers, but the samples have fractional values; give them as int64")
    return (samples.long(), *others)


def trial_samples(
    network: nn.Module, count: int, sample_shape: tuple[int, ...], random: torch.Generator | None = None
) -> torch.Tensor:
    """Return random inputs for any classifier; the tokens 0 and 1 if it takes integers."""
    samples = torch.randn(count, *sample_shape, generator=random)
    return (samples > 0).long() if _as_integers in network._forward_pre_hooks.values() else samples


def build_model(name: str) -> nn.Module:
    """Build a custom task's network, unmodified; only its loss knows how to call it. Raises UsageError."""
    network = _build_network(name, "classifier.name")
    _check_trainable(name, network)
    if lazy := [path for path, parameter in network.named_parameters() if is_lazy(parameter)]:
        fix = "call the network on one batch before you return it, or give the layer its number of inputs"
        raise UsageError(f"your {name}'s {lazy[0]} has no shape yet; {fix}")
    lightning.check(name, network)
    return network


def _build_network(name: str, key: str) -> nn.Module:
    network = user_code.made(name, key)
    if not isinstance(network, nn.Module):
        raise UsageError(f"your {name} gives a {type(network).__name__}; expected a torch.nn.Module")
    _check_devices(name, network)
    layer_modes.restore(network)
    layer_modes.remember(network)
    if layer_modes.is_all_in_eval(network):
        user_code.warn(
            f"your {name} is in eval() mode, so it trains with fixed BatchNorm and no dropout; call train() on it"
        )
    return network


def _check_devices(name: str, network: nn.Module) -> None:
    """Refuse a network that a worker cannot move to a single device as a whole. Raises UsageError."""
    if torch.get_default_device().type != "cpu":
        raise UsageError("your code calls torch.set_default_device; remove that, and set device in the experiment")
    parameters = list(network.parameters())
    devices = sorted({str(one.device) for one in parameters} - {"cpu"})
    is_sharded = any(hasattr(one, "device_mesh") or hasattr(one, "_is_flat_param") for one in parameters)
    if is_sharded or len(devices) > 1 or "meta" in devices:
        where = "is sharded" if is_sharded else f"has parameters on {' and '.join(devices)}"
        raise UsageError(
            f"your {name} {where}, and a worker trains on one device; put it on one, or for several GPUs keep your own "
            "training loop (degan local --script)"
        )


def _traced_call(name: str, network: nn.Module, inputs: Sequence[Any]) -> tuple[Any, endings.Ending]:
    """Call a network once in evaluation mode, which also gives a lazy layer its shape and weights."""
    lazy = drawn_on_cpu() if any(map(is_lazy, network.parameters())) else contextlib.nullcontext()
    with evaluating(network) as evaluated, torch.no_grad(), lazy:
        if evaluated is None:
            raise UsageError(f"your {name} has a method `train` that returns None; end it with `return self`")
        output, ending = user_code.call(
            f"{name} for {_shape_text(inputs[-1])}", endings.trace_activation, network, *inputs
        )
    return output, ending


def _check_trainable(name: str, network: nn.Module) -> None:
    if not any(parameter.requires_grad for parameter in network.parameters()):
        raise UsageError(f"your {name} has no parameter to train")


def try_discriminator(network: nn.Module, inputs: Sequence[Any], needs_logits: bool) -> None:
    """Call a discriminator once, the samples last, and make it return logits if it must. Raises UsageError."""
    outputs, ending = _traced_call("discriminator", network, inputs)
    if needs_logits:
        logits.check(outputs, inputs[-1])
    _check_trainable("discriminator", network)
    if not needs_logits:
        return
    if not isinstance(outputs, torch.Tensor):
        if activation := ending.name or ending.bounded_by:
            raise UsageError(
                f"an output of your discriminator ends with {activation}, and the loss expects logits; remove it"
            )
        return
    if outputs.dim() > 1 and outputs.numel() == len(outputs):
        network.register_forward_hook(_flattened)
    if warning := endings.ensure_logits("discriminator", network, inputs, outputs, ending):
        user_code.warn(warning)


def _trial_forward(name: str, network: nn.Module, samples: torch.Tensor, expected: tuple[int, ...], hint: str) -> None:
    """Call a generator or a classifier once on its device, and check the shape of its output."""
    samples = samples.to(device_of(network))
    output, ending = _traced_call(name, network, [samples])
    if not isinstance(output, torch.Tensor):
        raise UsageError(f"your {name} gives a {type(output).__name__}; expected a tensor {_text(expected)}")
    if tuple(output.shape) != expected:
        raise UsageError(
            f"your {name} gives {_shape_text(output)} for {_shape_text(samples)}; expected {_text(expected)} ({hint})"
        )
    _check_trainable(name, network)
    if name == "generator":
        vars(network)[ENDING] = ending.name
        return
    lightning.check(name, network, (samples, samples.new_zeros(TRIAL_BATCH_SIZE, dtype=torch.int64)))
    if user_code.optional_part("loss") is not None or lightning.functions(network)[0] is not None:
        return  # The user's loss expects the outputs as they are.
    if warning := endings.ensure_logits(name, network, [samples], output, ending):
        user_code.warn(warning)


def _flattened(network: nn.Module, inputs: tuple[torch.Tensor, ...], outputs: torch.Tensor) -> torch.Tensor:
    return outputs.flatten()


def _shape_text(tensor: torch.Tensor) -> str:
    return _text(tuple(tensor.shape))


def _text(shape: tuple[int, ...]) -> str:
    return " x ".join(map(str, shape))
