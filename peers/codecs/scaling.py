"""Exact scaling of a vector into float16's range by a power of two, and back.

float16 holds values between 2^-24 and 2^16, and gradients and differences of weights can have any size. The scale puts
the largest value just below 2^15; then every value down to 2^-39 of the largest is kept.

Invariant: a power of two leaves the mantissa of a float32 unchanged, unless it overflows or underflows. So the only
loss is the precision that float16 does not have; unscaling is exact.
"""

from collections.abc import Iterable

import numpy as np

TOP_EXPONENT = 15
# Bounds the exponent of any finite float32: the largest is below 2^128, the smallest is 2^-149.
MAX_EXPONENT = 163


def exponent_for_float16(vectors: Iterable[np.ndarray]) -> int:
    """The power of two by which to scale these float32 vectors: 0 if all values are zero or any is not finite."""
    largest = float(np.max([np.maximum(one.max(initial=0), -one.min(initial=0)) for one in vectors], initial=0))
    return TOP_EXPONENT - int(np.frexp(largest)[1]) if largest and np.isfinite(largest) else 0


def unscale(values: np.ndarray, exponent: float) -> np.ndarray:
    """Divide the values by 2^exponent in place, and return them.

    Raises:
        ValueError: no float32 has such an exponent.
    """
    if not abs(exponent) <= MAX_EXPONENT:
        raise ValueError(f"an exponent of {exponent} is out of range for float32")
    return np.ldexp(values, -int(exponent), out=values) if exponent else values
