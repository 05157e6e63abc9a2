"""MACs that prevent anyone without the run key from forging a stop request. No I/O.

A stop request is not secret, so it is not encrypted (`peers.bus.redis.cipher`). A MAC is the first 16 bytes of an
HMAC-SHA256, under the run key, of the Redis key (which contains the run and the worker) and the content. It does not
prove freshness.
"""

from __future__ import annotations

import hmac
import struct

from peers.types import Buffer

MAC_BYTES = 16
KEY_BYTES = 32
# No MessagePack value begins with this byte, so it identifies values that have a MAC.
MARK = b"\xc1"

_SIZE = struct.Struct(">Q")


class Macs:
    """Computes and verifies the MACs under one Redis key. Thread-safe.

    Args:
        run_key: 32 bytes that only the run's workers know.
        name: the Redis key.
    """

    def __init__(self, run_key: bytes, name: str):
        if len(run_key) != KEY_BYTES:
            raise ValueError(f"a run key must have {KEY_BYTES} bytes, but has {len(run_key)}")
        self._begun = hmac.new(run_key, _sized(name.encode()), "sha256")

    def with_mac(self, value: Buffer) -> bytes:
        """Return the value prefixed with its MAC."""
        return b"".join((MARK, self._of(value), value))

    def opened(self, value: bytes) -> bytes | None:
        """Verify and strip the MAC; None if it is invalid."""
        mac = value[len(MARK) : len(MARK) + MAC_BYTES]
        inner = memoryview(value)[len(MARK) + MAC_BYTES :]
        if not value.startswith(MARK) or not hmac.compare_digest(self._of(inner), mac):
            return None
        return bytes(inner)

    def _of(self, value: Buffer) -> bytes:
        mac = self._begun.copy()
        mac.update(_sized(b""))
        mac.update(value)
        return mac.digest()[:MAC_BYTES]


def difference(has_key: bool, value: Buffer) -> str:
    """Describe the run key mismatch with a worker whose lease `value` failed authentication.

    Args:
        has_key: whether this worker has a run key.
    """
    if not has_key:
        return "it has a run key and this worker has none"
    return (
        "it has another run key than this worker" if value[:1] == MARK else "it has no run key and this worker has one"
    )


def _sized(text: bytes) -> bytes:
    return _SIZE.pack(len(text)) + text
