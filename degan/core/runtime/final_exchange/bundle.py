"""A bundle: everything that a worker publishes about its teacher, once. On disk it is one safetensors file.

Invariants: a bundle that was read has finite weights of the right sizes, and names the classes that its teacher
knows.
"""

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from degan.errors import UsageError
from degan.utils.atomic import write_atomically
from peers.vectors.reduce import is_finite

FOLDER = "bundles"


class BundleError(ValueError):
    """A bundle that cannot be used; `reason` is a short key by which rejections are counted."""

    def __init__(self, reason: str, text: str):
        super().__init__(text)
        self.reason = reason


class Bundle(NamedTuple):
    """The teacher of one worker.

    Attributes:
        vectors: float32 by name: `classifier`, its `classifier.buffers`, and for a small GAN `ema` and `ema.buffers`.
        counts: how many samples of each class the teacher has seen; 1 for each known class if counts are private.
        accuracy: the teacher's test accuracy; NaN if it was not measured. It is only reported.
        mean, std: the per-channel statistics of the teacher's training images.
    """

    worker: int
    vectors: dict[str, np.ndarray]
    counts: tuple[float, ...]
    accuracy: float
    mean: tuple[float, ...]
    std: tuple[float, ...]

    @property
    def facts(self) -> dict[str, Any]:
        """Everything but the vectors, as plain values."""
        accuracy = self.accuracy if math.isfinite(self.accuracy) else None
        return {"counts": list(self.counts), "accuracy": accuracy, "mean": list(self.mean), "std": list(self.std)}

    @classmethod
    def checked(
        cls,
        worker: int,
        vectors: Mapping[str, np.ndarray],
        facts: Mapping[str, Any],
        sizes: Mapping[str, int],
        classes: int,
        channels: int,
    ) -> Bundle:
        """Validate what a worker has sent, and build a bundle from it.

        Args:
            sizes: the number of values of each vector that it must have.

        Raises:
            BundleError: it has different networks or classes, or has values that are not finite.
        """
        if {name: vector.size for name, vector in vectors.items()} != dict(sizes):
            raise BundleError("layout", "its networks differ from those of this experiment")
        if not all(map(is_finite, vectors.values())):
            raise BundleError("not_finite", "it has weights that are not finite")
        try:
            counts, mean, std = (tuple(float(value) for value in facts[name]) for name in ("counts", "mean", "std"))
            accuracy = math.nan if facts["accuracy"] is None else float(facts["accuracy"])
        except KeyError, TypeError, ValueError, OverflowError:
            raise BundleError("malformed", "its metadata is missing or malformed") from None
        if len(counts) != classes:
            raise BundleError("classes", f"its teacher knows {len(counts)} classes, and there are {classes}")
        if not any(counts):
            raise BundleError("withheld", "its site has withheld it, because its generator makes copies")
        is_valid = all(map(math.isfinite, (*counts, *mean, *std))) and min(counts) >= 0
        if not is_valid or len(mean) != channels or len(std) != channels or min(std, default=1.0) <= 0:
            raise BundleError("malformed", "its counts or statistics are invalid")
        return cls(worker, dict(vectors), counts, accuracy, mean, std)

    def write(self, folder: Path) -> None:
        """Write the bundle atomically. Raises OSError."""
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(_path(folder, self.worker), save(self.vectors, {"facts": json.dumps(self.facts)}))

    @classmethod
    def read(cls, folder: Path, worker: int, sizes: Mapping[str, int], classes: int, channels: int) -> Bundle:
        """Read the bundle of a worker.

        Raises:
            UsageError: there is none, or it cannot be used.
        """
        path = _path(folder, worker)
        try:
            with safe_open(path, "numpy") as file:
                metadata = json.loads(file.metadata()["facts"])
                vectors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (no mapping)
            return cls.checked(worker, vectors, metadata, sizes, classes, channels)
        except (OSError, SafetensorError, KeyError, TypeError, ValueError) as error:
            reason = error if isinstance(error, BundleError) else "it cannot be read"
            raise UsageError(f"{path}: {reason}; it must be a bundle of this experiment") from None


def _path(folder: Path, worker: int) -> Path:
    return folder / f"{worker}.safetensors"


def workers_in(folder: Path) -> list[int]:
    """The workers whose bundles are in a folder, ascending."""
    return sorted(int(path.stem) for path in folder.glob("[0-9]*.safetensors") if path.stem.isdigit())
