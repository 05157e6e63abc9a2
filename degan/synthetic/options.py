"""How samples are drawn, for `degan generate` and `Run.generate`. It needs no torch, so a mistake is reported fast."""

from numbers import Integral, Real
from typing import NamedTuple

from degan.errors import UsageError

# The default numbers of samples and of interpolations.
COUNT, PATH_COUNT = 64, 8
_MAX_INTEGER = 2**63 - 1
# Far beyond any use, and far below an overflow in the generator.
MAX_TRUNCATION = 100


class DrawOptions(NamedTuple):
    """See `degan.api.Run.generate`."""

    count_given: int | None = None
    seed: int = 0
    truncation: float = 1.0
    interpolate: int | None = None
    as_8_bits: bool = False

    @property
    def draws(self) -> int:
        """The number of samples, or of interpolations."""
        default = COUNT if self.interpolate is None else PATH_COUNT
        return default if self.count_given is None else self.count_given

    def check(self, spelling: str) -> None:
        """Raise UsageError for a value that is out of range; `spelling` formats an option's name and value."""
        integers = [("count", self.draws, 1), ("seed", self.seed, 0)]
        integers += [] if self.interpolate is None else [("interpolate", self.interpolate, 2)]
        for name, value, least in integers:
            if not (isinstance(value, Integral) and least <= value <= _MAX_INTEGER):
                raise UsageError(f"{spelling.format(name, value)}: expected {least} to {_MAX_INTEGER}")
        if not (isinstance(self.truncation, Real) and 0 <= self.truncation <= MAX_TRUNCATION):
            given = spelling.format("truncation", self.truncation)
            raise UsageError(f"{given}: expected a factor from 0 to {MAX_TRUNCATION}, such as 0.7; 1 changes nothing")
