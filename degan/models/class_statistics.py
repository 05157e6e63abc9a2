"""Class statistics: each class is sampled with the BatchNorm statistics of the batches in which it is trained.

A site's batches hold only its own classes, so BatchNorm removes what these have in common. Running statistics that are
averaged over the sites do not put it back, and the samples of a class get the colours and sizes of the others.

    track        in training, one more running statistic: `class_mix[c, d]`, how often class d is in a batch with c
    calibrated   for sampling: one pass per class over such a batch gives that class its statistics in every layer

Between two exchanges each site also pulls the shared weights towards the hues and sizes of its own classes, and the
averaged weights match no site's. So a generator that sees real images keeps a second statistic, the mean colour of each
class (`track_means`), and `calibrated_copy` shifts the samples of a class to it. This statistic is a
weighted sum of the sites' fixed means (`degan.training.gan.class_means`), so observing it again reveals nothing more.

Both statistics are linear in the batches, so every mode that averages running statistics combines them correctly. The
calibration needs no data and is deterministic: a checkpoint generates all classes, and the same samples, at every site.
Its statistics belong to the exact weights used for sampling, even after a long round or for an EMA.

Source: Brock et al., BigGAN, ICLR 2019, for statistics that are computed after training ("standing statistics").
"""

import copy
import functools
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from degan.models.conditional import cyclic_labels, run_in_batches

MIX, SUMS, COUNTS = "class_mix", "class_image_sums", "class_image_counts"
# The buffers that `calibrated_copy` adds.
CALIBRATION_BUFFERS = "class_means", "class_scales", "class_image_shifts"
MEAN_SIDE = 16
MOMENTUM = 1e-3
# Below this count of a class, half precision on the wire underflows its mean image.
MIN_COUNT = 1e-5
# A stored mean that varies less over 4 x 4 blocks is a colour, up to the rounding on the wire. Any other is an image.
MAX_COLOUR_STD = 0.004
# Samples in the pass that calibrates one class. Changing this would change the samples of existing runs.
CALIBRATION_SAMPLES = 256


def track_class_mix(generator: nn.Module, classes: int) -> None:
    """Make a conditional generator record the mix of classes in its training batches."""
    generator.register_buffer(MIX, torch.zeros(classes, classes))
    generator.register_forward_pre_hook(_record, with_kwargs=True)


def track_means(generator: nn.Module, sample_shape: tuple[int, ...], classes: int) -> None:
    """Add the buffers of `record_means` to a generator that tracks its classes."""
    channels, height, width = sample_shape
    generator.register_buffer(SUMS, torch.zeros(classes, channels, min(height, MEAN_SIDE), min(width, MEAN_SIDE)))
    generator.register_buffer(COUNTS, torch.zeros(classes))


@torch.no_grad()
def record_means(generator: nn.Module, means: torch.Tensor, is_known: torch.Tensor, labels: torch.Tensor) -> None:
    """Add a site's means, weighted by their class frequencies in a batch. The batch's images must not be used.

    Args:
        means: (classes, channels, height, width), like the buffer.
        is_known: whether a class has a mean, bool (classes,).
    """
    sums, counts = generator.get_buffer(SUMS), generator.get_buffer(COUNTS)
    shares = F.one_hot(labels, len(sums)).sum(dim=0) * is_known * (len(sums) / len(labels))
    sums.lerp_(shares[:, None, None, None] * means, MOMENTUM)
    counts.lerp_(shares, MOMENTUM)


def _labels_in_call(generator: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> torch.Tensor:
    inputs = dict(zip(("latents", "labels"), args, strict=False)) | kwargs
    labels: torch.Tensor | None = inputs.get("labels")
    if labels is None:
        return cyclic_labels(len(inputs["latents"]), len(generator.get_buffer(MIX)), inputs["latents"].device)
    return labels


def _record(generator: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if generator.training:
        mix = generator.get_buffer(MIX)
        shares = F.one_hot(_labels_in_call(generator, args, kwargs), len(mix)).float().mean(dim=0)
        # The factor keeps the values near 1, for codecs with a narrow range.
        mix.lerp_(len(mix) * shares[:, None] * shares, MOMENTUM)


def class_shares(generator: nn.Module, classes: int) -> torch.Tensor:
    """Return each class's fraction of the training samples, (classes,); uniform if nothing was recorded."""
    mix: torch.Tensor | None = getattr(generator, MIX, None)
    totals = torch.zeros(classes) if mix is None else mix.clamp(min=0).sum(dim=1).cpu()
    return totals / totals.sum() if totals.any() else torch.full((classes,), 1 / classes)


@torch.no_grad()
def calibrated_copy(generator: nn.Module, latent: int) -> nn.Module:
    """Return a calibrated copy for sampling, in evaluation mode; the generator itself if it tracks no classes.

    Args:
        generator: with its layers in their training modes. A layer that its author keeps in evaluation mode uses no
            batch statistics in training either, and is not changed.
    """
    if not hasattr(generator, MIX):
        return generator
    network = copy.deepcopy(generator)
    norms = [layer for layer in network.modules() if isinstance(layer, _BatchNorm)]
    norms = [layer for layer in norms if layer.training and layer.track_running_stats]
    network.eval()
    if norms:
        _calibrate_norms(network, norms, latent)
    if hasattr(network, SUMS):
        _calibrate_means(network, latent)
    return network


def _calibrate_norms(network: nn.Module, norms: list[_BatchNorm], latent: int) -> None:
    mix = network.get_buffer(MIX).clamp(min=0).cpu()
    mix = torch.where(mix.any(dim=1, keepdim=True), mix, class_shares(network, len(mix)))
    batches = [_labels_for_mix(row) for row in mix]
    # The classes of one site often have the same batch.
    statistics = {batch: _batch_statistics(network, norms, latent, batch) for batch in dict.fromkeys(batches)}
    for number, norm in enumerate(norms):
        means, variances = torch.stack([statistics[batch][number] for batch in batches]).unbind(1)
        norm.register_buffer("class_means", means.contiguous())
        norm.register_buffer("class_scales", (variances + norm.eps).rsqrt())
        # The layer itself now only applies its gain and bias.
        norm.reset_running_stats()
        norm.get_buffer("running_var").sub_(norm.eps)
        norm.register_forward_pre_hook(_normalise)
    network.register_forward_pre_hook(_hand_labels, with_kwargs=True)
    network.register_forward_hook(_drop_labels, always_call=True)


def _calibrate_means(network: nn.Module, latent: int) -> None:
    sums, counts = network.get_buffer(SUMS), network.get_buffer(COUNTS)
    latents = _calibration_latents(latent).to(sums.device)
    shifts = torch.zeros_like(sums)
    for label in torch.where(counts > MIN_COUNT)[0].tolist():
        labels = torch.full((len(latents),), label, device=sums.device)
        samples = run_in_batches(_coarse(network), latents, labels, 64)
        sample_mean = F.adaptive_avg_pool2d(samples.mean(dim=0), (sums.shape[2], sums.shape[3]))
        mean = sums[label] / counts[label]
        if F.adaptive_avg_pool2d(mean, 4).std(dim=(1, 2)).max() < MAX_COLOUR_STD:
            sample_mean = sample_mean.mean(dim=(1, 2), keepdim=True)
        shifts[label] = mean - sample_mean
    network.register_buffer("class_image_shifts", shifts)
    # This copy is what an export holds, and it no longer needs the sites' sums.
    sums.zero_()
    counts.zero_()
    network.register_forward_hook(_shift, with_kwargs=True)


def _coarse(network: nn.Module) -> Callable[..., torch.Tensor]:
    """The generator without an upsampler, which takes most of the time, and keeps the layout."""
    from degan.models.projected import TwoStageGenerator

    return functools.partial(network, upsamples=False) if isinstance(network, TwoStageGenerator) else network


def _shift(network: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], samples: torch.Tensor) -> torch.Tensor:
    shifts = network.get_buffer("class_image_shifts")[_labels_in_call(network, args, kwargs)]
    shifted = samples + F.interpolate(shifts, samples.shape[2:], mode="bilinear")
    # A custom generator may have a range other than [-1, 1]; the shift moves no value further outside it.
    return shifted.clamp(samples.clamp(max=-1), samples.clamp(min=1))


def _calibration_latents(latent: int) -> torch.Tensor:
    """Return the calibration latents. Each is followed by its negative, which cancels most of the sampling error."""
    half = torch.randn(CALIBRATION_SAMPLES // 2, latent, generator=torch.Generator().manual_seed(0))
    return torch.stack([half, -half], dim=1).flatten(0, 1)


def _labels_for_mix(mix: torch.Tensor) -> tuple[int, ...]:
    """Return the labels of a batch with these proportions of the classes."""
    quantiles = (torch.arange(CALIBRATION_SAMPLES) + 0.5) / CALIBRATION_SAMPLES
    return tuple(torch.searchsorted(mix.cumsum(0) / mix.sum(), quantiles).clamp(max=len(mix) - 1).tolist())


def _batch_statistics(
    network: nn.Module, norms: list[_BatchNorm], latent: int, labels: tuple[int, ...]
) -> list[torch.Tensor]:
    """Return each layer's mean and variance, (2, channels), in a batch with these labels."""
    device = network.get_buffer(MIX).device
    for norm in norms:
        norm.reset_running_stats()
        norm.momentum, norm.training = None, True
    network(_calibration_latents(latent).to(device), torch.tensor(labels, device=device))
    for norm in norms:
        norm.training = False
    return [torch.stack([norm.get_buffer("running_mean"), norm.get_buffer("running_var")]) for norm in norms]


def _hand_labels(network: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    _set_labels(network, _labels_in_call(network, args, kwargs))


def _drop_labels(network: nn.Module, args: tuple[Any, ...], samples: Any) -> None:
    _set_labels(network, None)


def _set_labels(network: nn.Module, labels: torch.Tensor | None) -> None:
    for layer in network.modules():
        if isinstance(layer, _BatchNorm):
            vars(layer)["labels"] = labels


def _normalise(norm: nn.Module, args: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
    maps, labels = args[0], vars(norm)["labels"]
    # (samples, rows of a sample, channels, positions): a layer may see several rows for each sample.
    by_sample = maps.reshape(labels.shape[0], -1, maps.shape[1], maps.shape[2:].numel())
    means, scales = (norm.get_buffer(name)[labels][:, None, :, None] for name in ("class_means", "class_scales"))
    return (((by_sample - means) * scales).reshape(maps.shape), *args[1:])
