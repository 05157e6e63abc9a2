"""The class names of stored weights, in label order.

A checkpoint has them among its values, and a `.safetensors` file in its metadata, as a JSON list.
"""

import json
from collections.abc import Sequence
from pathlib import Path

from safetensors import safe_open

from degan.migrations.checkpoints import class_names_beside

CLASS_NAMES = "class_names"


def as_metadata(names: Sequence[str]) -> dict[str, str]:
    """The metadata entry for these class names; empty without names."""
    return {CLASS_NAMES: json.dumps(list(names))} if names else {}


def from_weights(file: Path) -> tuple[str, ...]:
    """The class names of a `.safetensors` file, in a checkpoint or by itself; empty if they are unknown.

    Raises:
        OSError, safetensors.SafetensorError: the file cannot be read.
    """
    with safe_open(file, "numpy") as weights:
        text = (weights.metadata() or {}).get(CLASS_NAMES)
    if text is None:
        return class_names_beside(file)
    try:
        names = json.loads(text)
    except ValueError:
        # Another program has written the file, in a different format.
        return ()
    return tuple(map(str, names)) if isinstance(names, list) else ()
