"""The organiser's copy of a study's queue, from which the relay's copy is restored. See also `catch_up`.

| in the study's folder | content |
| --- | --- |
| organiser.key | the private signing key |
| queue/index | the signed `QueueIndex`; an experiment exists once the index counts it |
| queue/NUMBER | a signed `Submission`; missing while a restored folder has not got it back |
| queue/DIGEST.finished | marks that an experiment has been shown as finished |
| queue/files/SHA256 | attached code and weights |
| queue/published | the serial of the last index that the relay has accepted |
| queue/states.json | the sites' last known states |
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from degan.errors import UsageError, os_errors
from degan.features.study.submission import QueueIndex, Submission, decode_unverified, sha256, sign
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.locks import NoLocksError, acquire

SIGNING_KEY = "organiser.key"
LOCK_TIMEOUT_S = 600.0


class QueueFolder:
    """The queue's files in a study's folder.

    Methods raise OSError, ValueError and msgspec.DecodeError; see
    `degan.features.study.organiser.study_folder.folder_errors`.
    """

    def __init__(self, study: Path):
        self._study = study
        self._home = study / "queue"
        self.states_file = self._home / "states.json"
        self.published_file = self._home / "published"

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Serialise the commands that change the study. Raises UsageError."""
        with contextlib.ExitStack() as stack:
            with os_errors(f"cannot write to {self._study}", "make it writable"), contextlib.suppress(NoLocksError):
                if (lock := acquire(self._study / "lock", LOCK_TIMEOUT_S)) is None:
                    raise UsageError(f"another command has locked {self._study} for {LOCK_TIMEOUT_S:g} s; end it")
                stack.enter_context(lock)
            yield

    def signing_key(self) -> Ed25519PrivateKey:
        """The organiser's key, which is created at its first use."""
        path = self._study / SIGNING_KEY
        if not path.exists() and self.signed_index() is None:
            write_atomically(path, Ed25519PrivateKey.generate().private_bytes_raw().hex(), mode=PRIVATE)
        return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(path.read_text()))

    def public_key(self) -> str:
        return self.signing_key().public_key().public_bytes_raw().hex()

    def signed_index(self) -> bytes | None:
        path = self._home / "index"
        return path.read_bytes() if path.exists() else None

    def index(self, study: str = "") -> QueueIndex:
        """The stored index, or else an empty one of this study."""
        signed = self.signed_index()
        return QueueIndex(study) if signed is None else decode_unverified(signed, QueueIndex)

    def commit(self, index: QueueIndex, is_current: bool = True) -> None:
        """Store the index with a later serial. That of a current one follows the clock, so it grows after a restore."""
        serial = max(index.serial + 1, int(1000 * time.time()) if is_current else 0)
        self._home.mkdir(exist_ok=True)
        signed = sign(msgspec.structs.replace(index, serial=serial), self.signing_key())
        write_atomically(self._home / "index", signed)

    def signed(self, number: int) -> bytes:
        return (self._home / str(number)).read_bytes()

    def submissions(self) -> list[Submission]:
        numbers = [number for number in range(1, self.index().last + 1) if (self._home / str(number)).exists()]
        return [decode_unverified(self.signed(number), Submission) for number in numbers]

    def add(self, submission: Submission) -> None:
        self._home.mkdir(exist_ok=True)
        write_atomically(self._home / str(submission.number), sign(submission, self.signing_key()))

    def finished_mark(self, submission: Submission) -> Path:
        return self._home / f"{submission.digest}.finished"

    def file(self, digest: str) -> Path:
        return self._home / "files" / digest

    def attach(self, content: bytes) -> str:
        """Store a file, and return its SHA-256."""
        path = self.file(sha256(content))
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, content)
        return path.name
