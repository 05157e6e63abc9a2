"""A decoding plugin of pydicom for JPEG and JPEG-LS, through imagecodecs (libjpeg-turbo and CharLS).

Of pydicom's own plugins only pylibjpeg-libjpeg reads 12-bit JPEG, and that is under the GPL. pydicom requires the names
`is_available` and `DECODER_DEPENDENCIES`.
"""

import functools
import importlib.util
from typing import Any

import numpy as np

from degan.data.extras import import_extra

# Baseline, extended, lossless, and lossless with first-order prediction; lossless and near-lossless JPEG-LS.
_JPEG = tuple(f"1.2.840.10008.1.2.4.{number}" for number in (50, 51, 57, 70))
_JPEG_LS = tuple(f"1.2.840.10008.1.2.4.{number}" for number in (80, 81))
_START_OF_SCAN = b"\xff\xda"
_END_OF_IMAGE = b"\xff\xd9"

DECODER_DEPENDENCIES = dict.fromkeys((*_JPEG, *_JPEG_LS), ("imagecodecs",))


def is_available(uid: str) -> bool:
    """Whether files of this transfer syntax can be decoded."""
    return uid in DECODER_DEPENDENCIES and importlib.util.find_spec("imagecodecs") is not None


def codecs() -> Any:
    """Import imagecodecs. Raises DataError if it is not installed."""
    return import_extra("imagecodecs", "DICOM files in JPEG")


def decode_frame(source: bytes, runner: Any) -> bytearray:
    """Decode a frame's stored values; pydicom converts the colours. Raises ValueError if the frame is truncated."""
    has_end = _END_OF_IMAGE in source[source.rfind(_START_OF_SCAN) :]
    if runner.transfer_syntax in _JPEG_LS:
        # DICOM pads a frame to an even length.
        values = codecs().jpegls_decode(source if has_end else source.removesuffix(b"\0") + _END_OF_IMAGE)
    else:
        # With equal colour spaces nothing is converted, whatever the stream's markers say.
        space = "RGB" if runner.samples_per_pixel == 3 else None
        decode = functools.partial(codecs().jpeg8_decode, colorspace=space, outcolorspace=space)
        values = decode(source)
        # libjpeg-turbo fills missing rows with grey. A stream that lacks only its end marker ignores what follows it.
        if not has_end and not np.array_equal(values, decode(source + b"\xaa" * 64 + _END_OF_IMAGE)):
            raise ValueError("its JPEG data is truncated")

    is_planar = values.ndim == 3 and values.shape != (runner.rows, runner.columns, runner.samples_per_pixel)
    runner.set_option("planar_configuration", int(is_planar))
    runner.set_option("bits_allocated", 8 * values.itemsize)
    # A bytearray, because pydicom sign-extends JPEG-LS in place.
    return bytearray(np.asarray(values, values.dtype.newbyteorder("<")).tobytes())
