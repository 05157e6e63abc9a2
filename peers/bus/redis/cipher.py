"""Authenticated encryption of everything that the run's workers write to Redis. No I/O.

The header and payload of an entry, each field of a state, and leases are encrypted with AES-256-GCM. Each Redis key has
its own AES key, derived from the run key. The Redis key contains the run, worker, incarnation and stream, and the entry
number or field name is authenticated as associated data. A ciphertext is therefore valid at one position only: not
under another number, worker, incarnation, stream or run. The server sees key names, sizes and numbers.

Nonces never repeat. An entry's nonce is a counter of its writer, which is the only writer of its incarnation's keys.
Fields and leases are written rarely, and use random nonces.

Encryption proves neither freshness (an older value of the same field also decrypts) nor completeness. Missing entries
show as gaps in the numbers.
"""

import hmac
import itertools
import os
import struct
from collections import OrderedDict

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from peers.types import Buffer

NONCE_BYTES, TAG_BYTES = 12, 16
# How many recent entries a `ReplayDetector` remembers.
REPLAY_WINDOW = 4096

_NUMBER = struct.Struct(">Q")
_NONCE = struct.Struct(">QI")
_HEADER, _PAYLOAD = 0, 1


class Cipher:
    """Encrypts and decrypts the values under one Redis key. Thread-safe.

    Args:
        run_key: the secret shared by the run's workers.
        name: the Redis key.
    """

    def __init__(self, run_key: bytes, name: str):
        self._cipher = AESGCM(hmac.digest(run_key, b"encrypt " + name.encode(), "sha256"))
        self._nonce_counter = itertools.count()

    def entry(self, number: int, header: Buffer, payload: Buffer) -> tuple[bytes, bytes, bytes]:
        """Return the encrypted header and payload of a stream entry, and the nonce counter.

        Args:
            number: the entry's number in its stream, below 2**64.
        """
        count = next(self._nonce_counter)
        associated_data = _NUMBER.pack(number)
        return (
            self._cipher.encrypt(_NONCE.pack(count, _HEADER), header, associated_data),
            self._cipher.encrypt(_NONCE.pack(count, _PAYLOAD), payload, associated_data),
            _NUMBER.pack(count),
        )

    def open_entry(self, number: int, header: Buffer, payload: Buffer, count: Buffer) -> tuple[bytes, bytes] | None:
        """Decrypt an entry's header and payload; None if they were not encrypted for this stream and number."""
        associated_data = _NUMBER.pack(number)
        try:
            (counter,) = _NUMBER.unpack(count)
            return (
                self._cipher.decrypt(_NONCE.pack(counter, _HEADER), header, associated_data),
                self._cipher.decrypt(_NONCE.pack(counter, _PAYLOAD), payload, associated_data),
            )
        except InvalidTag, struct.error, ValueError, TypeError:
            return None

    def field(self, name: str, value: Buffer) -> bytes:
        """Encrypt the value of a field, and prefix it with its nonce."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, value, name.encode())

    def open_field(self, name: str, value: bytes) -> bytes | None:
        """Decrypt the value of a field; None if it was not encrypted for this key and name."""
        try:
            return self._cipher.decrypt(value[:NONCE_BYTES], value[NONCE_BYTES:], name.encode())
        except InvalidTag, ValueError:
            return None


class ReplayDetector:
    """Decrypts the entries of one reader, and detects replays of entries that it has seen."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, tuple[Cipher, int]] = OrderedDict()

    def open(
        self, cipher: Cipher, number: int, header: Buffer, payload: Buffer, count: Buffer
    ) -> tuple[bytes, bytes] | str:
        """Return the decrypted header and payload, or the reason for rejection: `replayed` or `mac`."""
        tag = bytes(payload[-TAG_BYTES:])
        opened = cipher.open_entry(number, header, payload, count)
        if opened is not None:
            self._seen[tag] = cipher, number
            if len(self._seen) > REPLAY_WINDOW:
                self._seen.popitem(last=False)
            return opened
        origin = self._seen.get(tag)
        return "replayed" if origin and origin[0].open_entry(origin[1], header, payload, count) else "mac"
