"""The options of `degan project` and `Run.project`. They need no torch, so a mistake is reported fast."""

from numbers import Integral
from typing import NamedTuple

from degan.errors import UsageError

ITERATIONS = 60
_MAX_INTEGER = 2**63 - 1


class ProjectOptions(NamedTuple):
    """See `degan.api.Run.project`."""

    label: str | None = None
    class_folders: bool = False
    iterations: int = ITERATIONS
    pixels_only: bool = False
    seed: int = 0
    step: int | None = None

    def check(self, spelling: str) -> None:
        """Raise UsageError for an invalid value; `spelling` formats an option's name and value."""
        for name, value, most in (("iterations", self.iterations, 10**6), ("seed", self.seed, _MAX_INTEGER)):
            if not (isinstance(value, Integral) and 0 <= value <= most):
                raise UsageError(f"{spelling.format(name, value)}: expected 0 to {most}")
        if self.label is not None and self.class_folders:
            raise UsageError("one class is given, and the class folders give others; leave one of the two options out")
