"""The outputs of a discriminator that degan's own losses can read.

| the discriminator returns | a loss is |
| --- | --- |
| a tensor (batch, ...): one logit for each sample, or for each patch | the mean over all values |
| a list or tuple of tensors (batch,) or (batch, 1, ...), one for each scale | the mean of the scales' means |

A tensor with several channels in a list is refused, because many discriminators list their features with their logits.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from degan.errors import UsageError

Logits = torch.Tensor | Sequence[torch.Tensor]
OWN_LOSSES_HINT = "other outputs need your own generator_loss and discriminator_loss"


def scales_of(logits: Logits) -> Sequence[torch.Tensor]:
    return [logits] if isinstance(logits, torch.Tensor) else logits


def over_scales(function: Callable[[torch.Tensor], torch.Tensor], logits: Logits) -> torch.Tensor:
    """A function of one scale's logits, averaged over the scales."""
    if isinstance(logits, torch.Tensor):
        return function(logits)
    return torch.stack([function(scale) for scale in logits]).mean(dim=0)


def per_sample(logits: Logits) -> torch.Tensor:
    """Each sample's mean logit, (batch,)."""
    return over_scales(lambda scale: scale if scale.dim() == 1 else scale.flatten(1).mean(dim=1), logits)


def shifted(logits: Logits, shifts: torch.Tensor) -> Logits:
    """Add each sample's shift, (batch,), to all of its logits."""
    if isinstance(logits, torch.Tensor):
        return logits + (shifts if logits.dim() == 1 else shifts.view(-1, *[1] * (logits.dim() - 1)))
    return [scale + shifts.view(-1, *[1] * (scale.dim() - 1)) for scale in logits]


def check(outputs: Any, samples: torch.Tensor) -> None:
    """Refuse a custom discriminator's outputs for these samples, unless they are logits. Raises UsageError."""
    is_list = isinstance(outputs, list | tuple) and bool(outputs)
    for index, scale in enumerate(outputs if is_list else [outputs]):
        where = f" as output {index}" if is_list else ""
        if not isinstance(scale, torch.Tensor):
            raise UsageError(
                f"your discriminator gives a {type(scale).__name__}{where}; expected a tensor of logits, or a list "
                f"with one for each scale; {OWN_LOSSES_HINT}"
            )
        found = f"your discriminator gives {_shape_text(scale)}{where} for {_shape_text(samples)}"
        if scale.shape[:1] != samples.shape[:1] or not scale.numel():
            raise UsageError(
                f"{found}; expected {len(samples)} or {len(samples)} x ... (logits for each sample or patch)"
            )
        if is_list and scale.shape[1:2] not in ((), (1,)):
            raise UsageError(f"{found}; expected one channel of logits for each scale; {OWN_LOSSES_HINT}")


def _shape_text(tensor: torch.Tensor) -> str:
    return " x ".join(map(str, tensor.shape)) or "one number"
