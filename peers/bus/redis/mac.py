"""MACs that prevent anyone without the run key from forging a stop request. No I/O.

A stop request is not secret, so it is not encrypted (`peers.bus.redis.cipher`). A MAC is the first 16 bytes of an
HMAC-SHA256, under the run key, of the Redis key (which contains the run and the worker) and the content. It does not
prove freshness.
"""

import hmac
import struct

from peers.types import Buffer

MAC_BYTES = 16
KEY_BYTES = 32
# No MessagePack value begins with this byte, so it identifies values that have a MAC.
MAC_PREFIX = b"\xc1"

_SIZE = struct.Struct(">Q")


class Macs:
    """Computes the MACs under one Redis key. Thread-safe.

    Args:
        run_key: 32 bytes that only the run's workers know.
    """

    def __init__(self, run_key: bytes, name: str):
        if len(run_key) != KEY_BYTES:
            raise ValueError(f"a run key must have {KEY_BYTES} bytes, but has {len(run_key)}")
        self._base_hmac = hmac.new(run_key, _length_prefixed(name.encode()), "sha256")

    def with_mac(self, value: Buffer) -> bytes:
        return b"".join((MAC_PREFIX, self._compute_mac(value), value))

    def _compute_mac(self, value: Buffer) -> bytes:
        mac = self._base_hmac.copy()
        mac.update(_length_prefixed(b""))
        mac.update(value)
        return mac.digest()[:MAC_BYTES]


def describe_key_mismatch(has_key: bool, value: Buffer) -> str:
    """Describe the run key mismatch with a worker whose lease `value` failed authentication.

    Args:
        has_key: whether this worker has a run key.
    """
    if not has_key:
        return "it has a run key and this worker has none"
    return (
        "it has another run key than this worker"
        if value[:1] == MAC_PREFIX
        else "it has no run key and this worker has one"
    )


def _length_prefixed(text: bytes) -> bytes:
    return _SIZE.pack(len(text)) + text
