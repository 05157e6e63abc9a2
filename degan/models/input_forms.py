"""Finds the input format of a custom generator or discriminator by trial, if the plain call fails.

| input | forms |
| --- | --- |
| latents | (batch, latent) or (batch, latent, 1, 1), of the size that the first layers suggest |
| labels | one of `degan.models.conditional.ENCODINGS`, if `forward` has a second parameter |
"""

import inspect
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from degan.models.conditional import ENCODINGS, encode_labels
from degan.models.evaluating import device_of, evaluating
from degan.utils.signatures import signature_of

TRIAL_BATCH_SIZE = 2
LATENT = "_degan_latent"
# The layer that takes the latents is searched among this many layers with weights.
MAX_SEARCHED_LAYERS = 8


class InputForm(NamedTuple):
    """The shape of one input, and a key of `ENCODINGS`; None for a network without labels."""

    shape: tuple[int, ...]
    encoding: str | None


def second_parameter(network: nn.Module) -> inspect.Parameter | None:
    """Return the second positional parameter of `forward`, if it has one."""
    try:
        parameters = signature_of(network.forward).parameters.values()
    except TypeError, ValueError:
        return None  # TorchScript has no signature.
    positional = [one for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    return positional[1] if len(positional) > 1 else None


def find(network: nn.Module, shapes: Sequence[tuple[int, ...]], classes: int) -> InputForm | None:
    """Return the first format with which a network runs and keeps the batch size; `classes` is 0 without labels."""
    encodings = [None, *(ENCODINGS if classes and second_parameter(network) else ())]
    forms = itertools.starmap(InputForm, itertools.product(shapes, encodings))
    return next((form for form in forms if _runs(network, form, classes)), None)


def _runs(network: nn.Module, form: InputForm, classes: int) -> bool:
    inputs = [torch.zeros(TRIAL_BATCH_SIZE, *form.shape, device=device_of(network))]
    if form.encoding is not None:
        inputs.append(
            encode_labels(form.encoding, inputs[0].new_zeros(TRIAL_BATCH_SIZE, dtype=torch.int64), classes, inputs[0])
        )
    try:
        with evaluating(network), torch.no_grad():
            return len(tree_leaves(network(*inputs))[0]) == TRIAL_BATCH_SIZE
    except Exception:
        return False


def latent_shapes(generator: nn.Module, latent: int, classes: int) -> list[tuple[int, ...]]:
    """Return the candidate shapes of one latent vector, with size `latent` first."""
    embedded = [layer.embedding_dim for layer in generator.modules() if isinstance(layer, nn.Embedding)]
    widths = list(itertools.islice(_input_widths(generator), MAX_SEARCHED_LAYERS))
    # A layer may take the latents together with the labels.
    sizes = [latent, *(width - extra for width in widths for extra in (0, classes, *embedded, *widths))]
    return [shape for size in dict.fromkeys(sizes) if size > 0 for shape in ((size,), (size, 1, 1))]


def _input_widths(network: nn.Module) -> Iterator[int]:
    for layer in network.modules():
        width = getattr(layer, "in_features", None) or getattr(layer, "in_channels", None)
        if isinstance(width, int):
            yield width


def adapt_latent_shape(generator: nn.Module, shape: tuple[int, ...]) -> None:
    """Make a generator for latents of this shape also accept them as (batch, latent). Its tensors keep their names."""
    vars(generator)[LATENT] = shape[0]
    if len(shape) > 1:
        generator.register_forward_pre_hook(_with_image_axes)


def _with_image_axes(generator: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    if inputs and inputs[0].dim() == 2:
        return inputs[0][:, :, None, None], *inputs[1:]
    return inputs


def latent_of(generator: nn.Module, setting: int) -> int:
    """Return the size of a generator's latents: `setting`, unless a custom generator in it has a different size."""
    return next((vars(layer)[LATENT] for layer in generator.modules() if LATENT in vars(layer)), setting)
