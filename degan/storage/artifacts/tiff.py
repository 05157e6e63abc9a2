"""Writes an image as an uncompressed TIFF 6.0 file. Pillow writes neither int16 nor colour of more than 8 bits."""

from __future__ import annotations

import struct
from pathlib import Path

import numpy as np

_HEADER_BYTES = 8
# By numpy's kind of a dtype.
_SAMPLE_FORMATS = {"u": 1, "i": 2, "f": 3}
# By the code of `struct`: SHORT and LONG.
_FIELD_TYPES = {"H": 3, "I": 4}


def save_tiff(path: Path, image: np.ndarray) -> None:
    """Write (height, width, 1 or 3) values of 16 or 32 bits. Raises OSError."""
    height, width, channels = image.shape
    pixels = image.astype(image.dtype.newbyteorder("<")).tobytes()
    fields = {
        256: ("I", [width]),
        257: ("I", [height]),
        258: ("H", [8 * image.itemsize] * channels),  # BitsPerSample
        259: ("H", [1]),  # Compression: none
        262: ("H", [2 if channels == 3 else 1]),  # PhotometricInterpretation: RGB, or BlackIsZero
        273: ("I", [_HEADER_BYTES]),  # StripOffsets
        277: ("H", [channels]),  # SamplesPerPixel
        278: ("I", [height]),  # RowsPerStrip
        279: ("I", [len(pixels)]),  # StripByteCounts
        339: ("H", [_SAMPLE_FORMATS[image.dtype.kind]] * channels),
    }

    # The header, the pixels, the values that do not fit their entry, and the directory.
    body = bytearray(pixels)
    directory = bytearray(struct.pack("<H", len(fields)))
    for tag, (code, values) in fields.items():
        value = struct.pack(f"<{len(values)}{code}", *values)
        if len(value) > 4:
            offset = _HEADER_BYTES + len(body)
            body += value
            value = struct.pack("<I", offset)
        directory += struct.pack("<HHI4s", tag, _FIELD_TYPES[code], len(values), value)
    path.write_bytes(struct.pack("<2sHI", b"II", 42, _HEADER_BYTES + len(body)) + body + directory + bytes(4))
