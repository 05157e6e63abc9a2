"""The class names of stored weights, in label order.

A checkpoint has them among its values, and a `.safetensors` file in its metadata, as a JSON list. For checkpoints of
earlier releases they come from the records of the run folder.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from safetensors import safe_open

from degan.storage.runs.folder import DATA, SHARDS
from degan.storage.runs.lines import read_object

CLASS_NAMES = "class_names"


def as_metadata(names: Sequence[str]) -> dict[str, str]:
    """The metadata entry for these class names; empty without names."""
    return {CLASS_NAMES: json.dumps(list(names))} if names else {}


def from_records(run: Path, home: Path, classes: int) -> tuple[str, ...]:
    """The class names in the records of a run or its worker; empty unless there are exactly `classes`."""
    for path in (home / DATA, run / SHARDS):
        names = read_object(path).get("classes")
        if isinstance(names, list) and len(names) == classes:
            return tuple(map(str, names))
    return ()


def from_checkpoint(values: Mapping[str, Any], home: Path | None) -> tuple[str, ...]:
    """The class names of a checkpoint, from its values or the worker's folder `home`; empty if they are unknown."""
    if CLASS_NAMES in values:
        return tuple(values[CLASS_NAMES])
    # The records of a raw dataset name the groups of its split, which need not be the outputs of the model.
    if home is None or not values.get("sample_shape"):
        return ()
    return from_records(home.parent, home, values.get("classes", 0))


def from_weights(file: Path) -> tuple[str, ...]:
    """The class names of a `.safetensors` file, in a checkpoint or by itself; empty if they are unknown.

    Raises:
        OSError, safetensors.SafetensorError: the file cannot be read.
    """
    with safe_open(file, "numpy") as weights:
        text = (weights.metadata() or {}).get(CLASS_NAMES)
    if text is None:
        return from_checkpoint(read_object(file.parent / "manifest.json").get("values", {}), file.parent.parent.parent)
    try:
        names = json.loads(text)
    except ValueError:
        # Another program has written the file, in a different format.
        return ()
    return tuple(map(str, names)) if isinstance(names, list) else ()
