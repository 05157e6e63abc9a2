"""The lossless codec: raw float32."""

import numpy as np

from peers.codecs.base import Codec, as_bytes
from peers.types import Buffer

# Each entry wakes Redis, the reader, and Redis again, so fewer entries are faster. Larger ones gained nothing.
RAW_CHUNK_BYTES = 1024 * 1024


class Raw(Codec):
    """float32, little-endian: four bytes per value, exact."""

    name = "raw"
    is_exact = True
    chunk_values = RAW_CHUNK_BYTES // 4

    def encoded_bytes(self, count: int) -> int:
        return 4 * count

    def encode(self, values: np.ndarray) -> Buffer:
        return as_bytes(np.ascontiguousarray(values, dtype="<f4"))

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        out[:] = np.frombuffer(payload, dtype="<f4")
