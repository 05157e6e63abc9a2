"""Refuses a generator whose last activation cannot produce the values of the training samples."""

import math
from collections.abc import Mapping

import numpy as np
from torch import nn

from degan.data.base import Source
from degan.data.history import has_trained
from degan.errors import DataError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnModel

# The outputs of each last activation whose bounds no argument changes.
BOUNDS = {
    **dict.fromkeys(("tanh", "softsign"), (-1.0, 1.0)),
    **dict.fromkeys(("sigmoid", "hardsigmoid", "softmax"), (0.0, 1.0)),
    **dict.fromkeys(("relu", "softplus"), (0.0, math.inf)),
    "relu6": (0.0, 6.0),
}
# Noise may push values this far beyond the bounds.
TOLERANCE = 0.5
SAMPLES = 64


def check(settings: Experiment, networks: Mapping[str, nn.Module], source: Source) -> None:
    """Raise DataError if the generator of a new run cannot reach the values of some evenly spaced samples."""
    ending = _ending(settings, networks, source)
    if ending not in BOUNDS or not len(source) or has_trained(settings.data):
        return
    samples = source.take(np.unique(np.linspace(0, len(source) - 1, SAMPLES).astype(np.int64)))
    lowest, highest = float(samples.min()), float(samples.max())
    low, high = BOUNDS[ending]
    if low - TOLERANCE <= lowest and highest <= high + TOLERANCE:
        return

    fixes = [] if low == -1 else ["end it with tanh"]
    if max(-lowest, highest) > 1 + TOLERANCE:
        fixes.append("set data.window: [LOW, HIGH] to the values that become -1 and 1")
    raise DataError(
        f"the generator ends with {ending}, which gives {low:g} to {high:g}, but the samples have values from "
        f"{lowest:.3g} to {highest:.3g}; {', and '.join(fixes)}"
    )


def _ending(settings: Experiment, networks: Mapping[str, nn.Module], source: Source) -> str:
    """The generator's last activation; "" if it has none, or certainly fits."""
    if isinstance(settings.model, OwnModel):
        from degan.models.custom import ENDING

        layers = networks["generator"].modules()
        return next((str(vars(layer)[ENDING]) for layer in layers if ENDING in vars(layer)), "")
    # Only a custom dataset has unscaled images.
    if settings.model is not None and settings.data.name == "own" and source.is_image:
        return "tanh"
    return ""
