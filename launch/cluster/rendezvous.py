"""How the ranks of a launcher tell each other what their workers need: an all-gather through a key-value store.

A store may outlive a restart, and the ranks have no common count of restarts. So each shows a random nonce, and the
digest of all nonces that it sees. Once all show the same digest, all are of this start, and that digest prefixes the
further keys.

With a secret, every value is encrypted, and authenticated together with its key. So whoever else reaches the store
learns nothing, and cannot direct a worker to another server.
"""

import contextlib
import hashlib
import json
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from degan.errors import UsageError, os_errors
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.rank import Rank
from peers.bus.redis.secret import RunSecret

SECRET = "DEGAN_SECRET"
TIMEOUT_S, TELL_AFTER_S = 600.0, 15.0
# An unreadable value may be that of an earlier start, which its rank has yet to replace.
UNREADABLE_S = 30.0
# Each poll reads every rank's value, so the interval grows with their number.
POLL_S_PER_RANK = 0.03
NONCE_BYTES = 12


class Store(Protocol):
    """Methods raise UsageError.

    Attributes:
        name, advice: for the message that a rank is missing.
        own_address, address: of this node and of the store, on the route between them.
    """

    name: str
    advice: str
    own_address: str
    address: str

    def put(self, key: str, value: bytes) -> None: ...

    def get(self, key: str) -> bytes | None: ...


class FileStore:
    """A private folder that all nodes share."""

    advice = "check that it has started, and that all nodes share this folder"
    address = ""

    def __init__(self, folder: Path):
        self._folder, self.name, self.own_address = folder, str(folder), socket.gethostname()

    def put(self, key: str, value: bytes) -> None:
        with os_errors(f"cannot write to {self._folder}", "choose another --out"):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomically(self._folder / key, value, mode=PRIVATE)

    def get(self, key: str) -> bytes | None:
        with contextlib.suppress(OSError):
            return (self._folder / key).read_bytes()
        return None


class Rendezvous:
    """All ranks create it, and make the same calls. Raises UsageError: a rank has failed, or is missing.

    Attributes:
        start: names this start of the ranks.
    """

    def __init__(self, store: Store, rank: Rank, secret: str | None, log: Callable[[str], None]):
        self._store, self._rank, self._log = store, rank, log
        self._cipher = None if secret is None else AESGCM(RunSecret(secret).derive("rendezvous"))
        self._unreadable_since_s: dict[str, float] = {}
        self._gathers = 0
        self._nonce, self.start = os.urandom(16).hex(), ""
        self._await(self._greet)

    def encrypt(self, secret: RunSecret) -> None:
        """Use this secret for all further gathers."""
        self._cipher = AESGCM(secret.derive("rendezvous"))

    def _greet(self) -> list[int]:
        hellos = [self._get(f"hello.{number}") or ["", ""] for number in range(self._rank.size)]
        hellos[self._rank.number][0] = self._nonce
        digest = hashlib.sha256(repr([nonce for nonce, _ in hellos]).encode()).hexdigest()[:16]
        if digest != hellos[self._rank.number][1]:
            self._put(f"hello.{self._rank.number}", [self._nonce, digest])
        self.start = digest
        return [number for number, (_, shown) in enumerate(hellos) if shown != digest]

    def gather(self, compute: Callable[[], Any]) -> list[Any]:
        """Return each rank's result of `compute`, as JSON has it. If one raises UsageError, all do."""
        self._gathers += 1
        keys = [f"{self.start}.{self._gathers}.{number}" for number in range(self._rank.size)]
        try:
            self._put(keys[self._rank.number], {"value": compute()})
        except UsageError as error:
            self._put(keys[self._rank.number], {"error": str(error)})
            raise

        answers: list[Any] = [None] * len(keys)

        def poll() -> list[int]:
            for number, key in enumerate(keys):
                answers[number] = answers[number] or self._get(key)
                if "error" in (answers[number] or ()):
                    raise UsageError(f"rank {number}: {answers[number]['error']}")
            return [number for number, answer in enumerate(answers) if answer is None]

        self._await(poll)
        return [answer["value"] for answer in answers]

    def _await(self, poll: Callable[[], list[int]]) -> None:
        began_s, has_told = time.monotonic(), False
        while missing := poll():
            who = f"rank {', '.join(map(str, missing))} of {self._rank.size}"
            if (waited_s := time.monotonic() - began_s) > TIMEOUT_S:
                raise UsageError(
                    f"{who} has not answered in {self._store.name} for {TIMEOUT_S:.0f} s; {self._store.advice}"
                )
            if waited_s > TELL_AFTER_S and not has_told:
                has_told = True
                self._log(f"waiting for {who} in {self._store.name}")
            time.sleep(POLL_S_PER_RANK * self._rank.size)

    def _put(self, key: str, value: Any) -> None:
        data = json.dumps(value).encode()
        if self._cipher is not None:
            nonce = os.urandom(NONCE_BYTES)
            data = nonce + self._cipher.encrypt(nonce, data, key.encode())
        self._store.put(key, data)

    def _get(self, key: str) -> Any:
        if (data := self._store.get(key)) is None:
            return None
        with contextlib.suppress(InvalidTag, ValueError):
            if self._cipher is not None:
                data = self._cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], key.encode())
            return json.loads(data)
        if time.monotonic() - self._unreadable_since_s.setdefault(key, time.monotonic()) > UNREADABLE_S:
            raise UsageError(f"rank {key.rpartition('.')[2]} has another {SECRET}; give all nodes the same, or none")
        return None
