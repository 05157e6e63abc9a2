"""The agreed settings that degan 0.4.0 and earlier did not compare: a GAN's `lr_scale`, and those of one_shot's GANs.

They enter no digest of the settings, so stored results stay valid, and the sites of a study can upgrade one by one.
Hellos and provenances carry them in a separate field, which is compared only if both sides have it.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.settings import loading


def undigested(agreed: Mapping[str, Any]) -> dict[str, Any]:
    """The agreed values that digests omit; empty at their defaults."""
    if "model.name" in agreed:
        keys = ["optimiser.lr_scale"]
    elif agreed.get("classifier.adversarial"):
        keys = []
    else:
        keys = ["optimiser.generator_lr", "optimiser.discriminator_lr", "optimiser.ema_decay"]
    return {key: agreed[key] for key in keys if key in agreed}


def digested(agreed: Mapping[str, Any]) -> dict[str, Any]:
    """All other agreed values."""
    omitted = undigested(agreed)
    return {key: value for key, value in agreed.items() if key not in omitted}


def stored_in(run: Path, fallback: Mapping[str, Any]) -> dict[str, Any]:
    """`undigested` of a run folder's settings, or of `fallback` if they cannot be read."""
    try:
        return undigested(loading.agreed(loading.load(run / loading.FILE, is_start=False)))
    except UsageError:
        return undigested(fallback)
