"""Applies the run key: encrypts what this worker writes, and decrypts what the others write.

Without a run key, values pass unchanged. The exception is an encrypted lease, which is rejected because its writer
would reject all of this worker's entries.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from peers.bus.redis.cipher import Cipher
from peers.bus.redis.keys import Keys
from peers.bus.redis.mac import MAC_PREFIX, Macs, describe_key_mismatch
from peers.bus.redis.refusals import RejectionCounter
from peers.errors import MessageError
from peers.types import Buffer, Lease, decode_record

_encode_lease = msgspec.msgpack.Encoder().encode


class Authenticator:
    """The ciphers and MACs of one worker's bus.

    Args:
        run_key: 32 bytes; None disables encryption and MACs.

    Attributes:
        refusals: counts the rejected leases, fields and entries.
        strangers: the workers whose lease was rejected at the last poll, with the reason.
    """

    def __init__(self, run_key: bytes | None, keys: Keys, log: Callable[[str], None]):
        self._run_key = run_key
        self._keys = keys
        self._cipher: dict[str, Cipher] = {}
        self.refusals = RejectionCounter(log)
        self.strangers: dict[int, str] = {}
        # The latest raw and decoded lease of each worker: most polls read the same value again.
        self._lease_cache: dict[int, tuple[Any, Lease]] = {}

    def cipher(self, key: str) -> Cipher | None:
        """The cipher for one Redis key; None without a run key."""
        if self._run_key is None:
            return None
        if key not in self._cipher:
            self._cipher[key] = Cipher(self._run_key, key)
        return self._cipher[key]

    def seal_lease(self, lease: Lease) -> bytes:
        """Serialise a lease. With a run key it is encrypted, because it contains the host name."""
        value = _encode_lease(msgspec.structs.replace(lease, side=lease.side or msgspec.UNSET))
        cipher = self.cipher(self._keys.lease(lease.worker))
        return value if cipher is None else MAC_PREFIX + cipher.field("", value)

    def open_lease(self, worker: int, value: Any) -> Lease | None:
        """Deserialise a lease; None if the value is invalid or fails authentication."""
        if worker in self._lease_cache and self._lease_cache[worker][0] == value:
            return self._lease_cache[worker][1]
        plaintext = None if value is None else self._decrypt_lease(worker, value)
        if value is not None and plaintext is None:
            self.strangers[worker] = describe_key_mismatch(self._run_key is not None, value)
            self.refusals.note(worker, "mac", "its lease", 0)
            return None
        self.strangers.pop(worker, None)
        lease = decode_record(plaintext, Lease)
        if lease is None or lease.worker != worker:
            return None
        self._lease_cache[worker] = value, lease
        return lease

    def _decrypt_lease(self, worker: int, value: bytes) -> bytes | None:
        """Decrypt a lease; None if its writer has a different run key, or only one side has a key."""
        cipher = self.cipher(self._keys.lease(worker))
        if cipher is None:
            return None if value.startswith(MAC_PREFIX) else value
        if not value.startswith(MAC_PREFIX):
            return None
        return cipher.open_field("", value[len(MAC_PREFIX) :])

    def mac_value(self, key: str, value: bytes) -> bytes:
        """Add a MAC to a value that is not secret."""
        return value if self._run_key is None else Macs(self._run_key, key).with_mac(value)

    def encrypt_field(self, key: str, name: str, value: Buffer) -> Buffer:
        """Encrypt a field of a state hash; without a run key it is unchanged."""
        cipher = self.cipher(key)
        if cipher is not None:
            return cipher.field(name, value)
        return bytes(value) if isinstance(value, bytearray) else value

    def open_value(self, key: str, value: bytes | None) -> bytes | None:
        """Decrypt a key's value. One written under another run key counts as missing (None), not as a rejection."""
        if value is None or (cipher := self.cipher(key)) is None:
            return value
        return cipher.open_field("", value)

    def open_fields(self, peer: int, key: str, fields: dict[str, Any]) -> dict[str, bytes]:
        """Decrypt fields of a peer's state hash.

        Raises:
            MessageError: a field fails authentication.
        """
        cipher = self.cipher(key)
        if cipher is None:
            return fields
        decrypted = {}
        for name, value in fields.items():
            plaintext = cipher.open_field(name, value)
            if plaintext is None:
                self.refusals.note(peer, "mac", f"the field {name} of its state")
                raise MessageError(
                    "mac",
                    f"the field {name} of worker {peer}'s state fails the MAC check; it was corrupted or written "
                    "without the run key",
                )
            decrypted[name] = plaintext
        return decrypted
