"""int8 with entropy coding: the same values in fewer bytes, for slow links.

Most values are small compared with the largest in their block, so each code carries about 6.5 bits of information.
zstd's fastest level recovers most of the difference.
"""

from compression import zstd

import numpy as np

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
    packed = zstd.compress(payload, ZSTD_LEVEL)
    return packed if len(packed) < len(payload) else payload


def decompress(packed: Buffer, size: int) -> bytes:
    """Decompress a payload whose original size is `size`.

    Raises:
        MessageError: the payload is invalid. The memory needed to find that out is bounded by `size`.
    """
    decompressor = zstd.ZstdDecompressor()
    try:
        if zstd.get_frame_info(packed).decompressed_size == size:
            # With room for another byte, it also reads the end of the frame.
            payload = decompressor.decompress(packed, size + 1)
            if len(payload) == size and decompressor.eof and not decompressor.unused_data:
                return payload
    except zstd.ZstdError as error:
        raise MessageError("malformed", f"zstd cannot decompress the payload: {error}") from None
    raise MessageError("malformed", f"the payload does not decompress to the expected {size} bytes")
