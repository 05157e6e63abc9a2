"""Checkpoint serialisation of parts that are published but not yet applied.

Under a staleness bound, a part is applied some rounds after it was published. Applying it early for a checkpoint would
make training depend on when checkpoints are taken, so the checkpoint stores it instead.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from peers.types import PeerMessage, Slice


def to_state(name: str, parts: Iterable[PeerMessage]) -> tuple[dict[str, np.ndarray], list[dict[str, Any]]]:
    """Return the parts' arrays, keyed with the prefix `name`, and their other fields as plain values."""
    arrays = {}
    fields = []
    for number, part in enumerate(parts):
        arrays[f"{name}.{number}"] = part.values
        fields.append(
            {
                "sender": part.sender,
                "incarnation": part.incarnation,
                "round": part.round,
                "slice": list(part.slice),
                "extras": dict(part.extras),
                "is_whole": part.is_whole,
                "norm": part.norm if math.isfinite(part.norm) else str(part.norm),
            }
        )
    return arrays, fields


def from_state(name: str, arrays: Mapping[str, np.ndarray], fields: list[dict[str, Any]]) -> list[PeerMessage]:
    """The inverse of `to_state`."""
    return [
        PeerMessage(
            kind="part",
            sender=record["sender"],
            incarnation=record["incarnation"],
            round=record["round"],
            slice=Slice(*record["slice"]),
            values=arrays[f"{name}.{number}"].copy(),
            extras=record["extras"],
            is_whole=record["is_whole"],
            norm=float(record["norm"]),
        )
        for number, record in enumerate(fields)
    ]
