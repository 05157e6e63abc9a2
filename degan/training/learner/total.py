"""The interface of a network's summed part, and the total of its sums. `degan.training.tasks.summed` has the parts."""

import hashlib
import json
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import safetensors
import safetensors.numpy

from degan.data.shard import Shard
from degan.utils.atomic import write_atomically

FILE = "sums.safetensors"


class Summed(ABC):
    """A part of a network that is computed from sums.

    Attributes:
        what: names the sums for the user.
        term: this worker's contribution to the sum over all sites, float64 (values,); None if no sum is needed.
        facts: values on which all workers must agree.
    """

    what: str
    term: np.ndarray | None = None
    facts: dict[str, Any]

    @abstractmethod
    def fit(self, shard: Shard) -> None:
        """Compute the part from this shard alone, unless it has values. Raises UsageError."""

    @abstractmethod
    def take(self, total: np.ndarray) -> None:
        """Compute the part from the sum of all workers' contributions."""


class Total(NamedTuple):
    """A sum over all sites.

    Attributes:
        values: float64 (values,).
        terms: the digest of each site's contribution, by seat name.
    """

    values: np.ndarray
    terms: dict[str, str]

    def write(self, home: Path) -> None:
        """Save the total in a worker's folder. Raises OSError."""
        write_atomically(home / FILE, safetensors.numpy.save({"total": self.values}, {"terms": json.dumps(self.terms)}))

    @classmethod
    def read(cls, home: Path) -> Total | None:
        """Read the total from a worker's folder; None if it is missing or damaged."""
        try:
            with safetensors.safe_open(home / FILE, "np") as file:
                return cls(file.get_tensor("total"), json.loads(file.metadata()["terms"]))
        except OSError, KeyError, TypeError, ValueError, safetensors.SafetensorError:
            return None


def digest_of(term: np.ndarray) -> str:
    """The digest of a contribution without its low bits, so that rounding on another CPU rarely changes it."""
    return hashlib.sha256((term.astype("<f8").view("<u8") >> 32).tobytes()).hexdigest()[:16]
