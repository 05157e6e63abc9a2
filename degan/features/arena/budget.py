"""The budget of a comparison: what each worker may use up in a run. A run ends with the last step that fits."""

import math
import re
from collections.abc import Callable
from typing import NamedTuple

from degan.errors import UsageError
from degan.reports import text

# The label and the formatter of each field of `Work`.
AXES: dict[str, tuple[str, Callable[[float], str]]] = {
    "batches": ("batches", text.format_step),
    "received_bytes": ("bytes", text.byte_size),
    "time_s": ("time", text.seconds),
}
UNITS = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
# Allows for rounding errors in sums of simulated seconds.
TOLERANCE = 1e-9


class Work(NamedTuple):
    """Work that is done, or that a budget allows.

    Attributes:
        batches: the batches processed per worker, on average. A second gradient on a batch counts again.
        received_bytes: the payload received per worker, on average.
        time_s: the simulated time.
    """

    batches: float = math.inf
    received_bytes: float = math.inf
    time_s: float = math.inf

    def exceeds(self, budget: Work, tolerance: float = TOLERANCE) -> bool:
        """Whether any kind of work is above the budget, by more than the relative tolerance."""
        return any(used > allowed * (1 + tolerance) for used, allowed in zip(self, budget, strict=True))

    def __str__(self) -> str:
        parts = []
        if math.isfinite(self.batches):
            parts.append(f"{self.batches:,.0f} batches")
        if math.isfinite(self.received_bytes):
            parts.append(text.byte_size(self.received_bytes) if self.received_bytes else "0 B")
        if math.isfinite(self.time_s):
            parts.append(text.seconds(self.time_s))
        return ", ".join(parts)


def parse_bytes(given: str) -> float:
    """Parse the value of `--bytes`, such as `500kB`, `1.5 MB` or `2e6`. Raises UsageError."""
    parts = re.fullmatch(r"(\d+\.?\d*(?:e\+?\d{1,2})?) *([kmgt]i?)?b?", given.strip().lower())
    if parts is None or not float(parts[1]):
        raise UsageError(f"--bytes {given}: expected a size above 0, as 500kB or 1.5MB")
    return float(parts[1]) * UNITS[parts[2] or ""]
