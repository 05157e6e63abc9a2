"""Exact scaling of a vector into float16's range by a power of two, and back.

float16 holds values between 2^-24 and 2^16. Gradients at generated samples can have any size: they are divided by
the number of samples, and small where the discriminator is confident. The scale puts the largest value just below 2^15;
then every value down to 2^-39 of the largest is kept.

Invariant: a power of two leaves the mantissa of a float32 unchanged, unless it overflows or underflows. So the only
loss is the precision that float16 does not have; unscaling is exact.
"""

from __future__ import annotations

import numpy as np

TOP_EXPONENT = 15
# Bounds the exponent of any finite float32: the largest is below 2^128, the smallest is 2^-149.
MAX_EXPONENT = 163


def scale_for_float16(values: np.ndarray) -> tuple[np.ndarray, int]:
    """The values times 2^exponent, float32, and the exponent: 0 if all are zero or any is not finite."""
    largest = float(np.abs(values).max(initial=0.0))
    if not largest or not np.isfinite(largest):
        return values, 0
    exponent = TOP_EXPONENT - int(np.frexp(largest)[1])
    return np.ldexp(values, exponent), exponent


def unscale(values: np.ndarray, exponent: float) -> np.ndarray:
    """The inverse of `scale_for_float16`.

    Raises:
        ValueError: no float32 has such an exponent.
    """
    if not abs(exponent) <= MAX_EXPONENT:
        raise ValueError(f"an exponent of {exponent} is out of range for float32")
    return np.ldexp(values, -int(exponent)) if exponent else values
