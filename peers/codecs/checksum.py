"""The checksum of every message: XXH3, which takes a third of the time of the fastest CRC-32.

Source: Yann Collet's XXH3 with 64 bits (https://xxhash.com), of which the lower 32 are kept.
"""

from xxhash import xxh3_64_intdigest

from peers.types import Buffer


def checksum(payload: Buffer, before: int = 0) -> int:
    """Return the 32-bit checksum of contiguous bytes. Releases the GIL for large inputs.

    Args:
        payload: anything with a contiguous buffer, a view of a numpy array included.
        before: the checksum of the preceding bytes, used as the seed. The result depends on where the data is split.
    """
    return xxh3_64_intdigest(payload, before) & 0xFFFFFFFF
