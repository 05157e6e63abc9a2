"""int8 with entropy coding: the same values in fewer bytes, for slow links.

Most values are small compared with the largest in their block, so each code carries about 6.5 bits of information.
zstd's fastest level recovers most of the difference.
"""

from __future__ import annotations

import numpy as np
import zstandard

from peers.codecs.quantised import Int8
from peers.errors import MessageError
from peers.types import Buffer

ZSTD_LEVEL = 1


class PackedInt8(Int8):
    """An int8 payload, compressed if that makes it smaller.

    The length shows whether it is compressed, because the uncompressed size is known in advance.
    """

    name = "int8_zstd"

    def fits(self, size: int, count: int) -> bool:
        return size <= self.encoded_bytes(count)

    def encode(self, values: np.ndarray) -> Buffer:
        return compress(super().encode(values))

    def encode_with_feedback(self, values: np.ndarray, kept: np.ndarray, scratch: np.ndarray | None = None) -> Buffer:
        return compress(super().encode_with_feedback(values, kept, scratch))

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        size = self.encoded_bytes(out.size)
        super().decode(payload if len(payload) == size else decompress(payload, size), out)


def compress(payload: Buffer) -> Buffer:
    """Return the compressed payload, or the original if compression does not shrink it."""
    packed = zstandard.ZstdCompressor(ZSTD_LEVEL).compress(payload)
    return packed if len(packed) < len(payload) else payload


def decompress(packed: Buffer, size: int) -> bytes:
    """Decompress a payload whose original size is `size`.

    Raises:
        MessageError: the payload is invalid. At most `size` bytes are allocated to find that out.
    """
    try:
        if zstandard.frame_content_size(packed) == size:
            return zstandard.ZstdDecompressor().decompress(packed, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise MessageError("malformed", f"zstd cannot decompress the payload: {error}") from None
    raise MessageError("malformed", f"the payload does not decompress to the expected {size} bytes")
