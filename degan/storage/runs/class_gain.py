"""The `model.class_gain` of stored weights. It scales some of them, so a warm start with another gain must know it.

A checkpoint's weights file has it in its metadata, and an export in its description.
"""

import contextlib
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors import safe_open

from degan.migrations.checkpoints import settings_beside

KEY = "class_gain"
# The metadata entry of an export that holds its description.
DESCRIPTION = "degan"


def as_metadata(agreed: Mapping[str, Any]) -> dict[str, str]:
    """The metadata entry for a run's agreed settings, which leave out the default. Empty for other networks."""
    return {KEY: str(agreed.get(f"model.{KEY}", 1.0))} if agreed.get("model.name") == "projected" else {}


def from_weights(file: Path) -> float | None:
    """The gain of a `.safetensors` file, in a checkpoint or by itself; None if unknown. Raises as `safe_open` does."""
    with safe_open(file, "numpy") as weights:
        metadata = weights.metadata() or {}

    # Another program may have written the file, in a different format.
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
        if DESCRIPTION in metadata:
            model = json.loads(metadata[DESCRIPTION])["settings"]["model"]
            metadata = as_metadata({f"model.{name}": value for name, value in model.items()})
        elif KEY not in metadata:
            metadata = as_metadata(settings_beside(file))
        if 0 < (gain := float(metadata[KEY])) < math.inf:
            return gain
    return None
