"""The record of the exact sums and counts that the sites on this machine have contributed to.

It belongs to the data, so it outlives runs and studies, in the folder `sums` of the ledger's folder:

    DIGEST.json           a `degan.features.secure_sum.differences.Contribution`, with digests in place of its samples
    samples/DIGEST.json   a set of samples, as content digests by class; it has no file names

Invariants: a contribution is on the disk before it leaves the site, and it is compared and written under one lock.
"""

import contextlib
import time
from collections.abc import Collection, Iterator
from pathlib import Path

import msgspec

from degan.errors import UsageError, os_errors
from degan.features.secure_sum.differences import (
    Contribution,
    Difference,
    Samples,
    digest_of,
    digest_of_samples,
    find_difference,
    sorted_samples,
)
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.locks import NoLocksError, acquire
from degan.utils.paths import LEDGER_VARIABLE, ledger_folder

LOCK_TIMEOUT_S = 120.0


class HeldError(UsageError):
    """A contribution needs the operator's approval, and has not left the site."""

    def __init__(self, difference: Difference):
        options = " ".join(f"--approve {approval}" for approval in difference.approvals)
        ask = f"ask {', '.join(difference.exposed)}, and " if difference.exposed else ""
        super().__init__(f"{'; '.join(difference.reasons)}; nothing was summed: {ask}to allow it, add {options}")
        self.difference = difference


class _Entry(msgspec.Struct, frozen=True):
    contribution: Contribution
    samples: str
    data: str
    time: float


class SumRecord:
    """The record of this machine. Any number of processes may share it.

    Raises:
        UsageError: in all methods, if the folder cannot be read or written, or a file is damaged.
    """

    def __init__(self) -> None:
        self.folder = ledger_folder() / "sums"

    def of_seat(self, study: str, seat: str) -> list[Contribution]:
        """The released sums of a seat in a study, oldest first, without their samples."""
        contributions = (entry.contribution for entry in self._entries())
        return [
            one for one in contributions if (one.study, one.seat) == (study, seat) and one.is_released and one.cohort
        ]

    def compare(self, new: Contribution, approved: Collection[str]) -> Difference:
        """What a contribution needs besides these approvals."""
        return find_difference(new, self.contributions()).without(approved)

    def contributions(self) -> list[Contribution]:
        """All contributions with their samples, oldest first."""
        entries = self._entries()
        digests = {digest for entry in entries for digest in (entry.samples, entry.data) if digest}
        sets = {digest: self._read(self._samples_file(digest), dict[str, frozenset[str]]) for digest in digests}
        return [
            msgspec.structs.replace(entry.contribution, samples=sets.get(entry.samples), data=sets.get(entry.data))
            for entry in entries
        ]

    def check(self, new: Contribution, approved: Collection[str]) -> None:
        """Raise HeldError if a contribution needs approval; later ones are then compared with it, too."""
        with self._locked():
            self._check(new, approved)

    def release(self, new: Contribution, approved: Collection[str]) -> None:
        """Record that a contribution leaves the site now. Raises HeldError as `check`."""
        with self._locked():
            self._check(new, approved)
            self._write(new)

    def add(self, released: Contribution) -> None:
        """Record a contribution that has left the site already."""
        with self._locked():
            self._write(released)

    def _check(self, new: Contribution, approved: Collection[str]) -> None:
        if difference := self.compare(new, approved):
            self._write(msgspec.structs.replace(new, is_released=False))
            raise HeldError(difference)

    def _write(self, new: Contribution) -> None:
        bare = msgspec.structs.replace(new, samples=None, data=None)
        entry = _Entry(bare, self._write_samples(new.samples), self._write_samples(new.data), time.time())
        # The experiments of a grid that contribute the same share one entry.
        identity = msgspec.structs.replace(bare, experiment="", is_released=True)
        path = self.folder / f"{digest_of([identity, entry.samples, entry.data])}.json"
        if new.is_released or not path.exists():
            write_atomically(path, msgspec.json.encode(entry), mode=PRIVATE)

    def _write_samples(self, samples: Samples | None) -> str:
        digest = digest_of_samples(samples)
        if samples is not None and not self._samples_file(digest).exists():
            write_atomically(self._samples_file(digest), msgspec.json.encode(sorted_samples(samples)), mode=PRIVATE)
        return digest

    def _samples_file(self, digest: str) -> Path:
        return self.folder / "samples" / f"{digest}.json"

    def _entries(self) -> list[_Entry]:
        paths = []
        with self._errors(), contextlib.suppress(FileNotFoundError, NotADirectoryError):
            paths = [path for path in self.folder.iterdir() if path.suffix == ".json" and path.name[0] != "."]
        return sorted((self._read(path, _Entry) for path in paths), key=lambda entry: entry.time)

    def _read[T](self, path: Path, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(path.read_bytes(), type=kind)
        except (OSError, msgspec.DecodeError) as error:
            raise UsageError(f"cannot read {path} in the record of this site's sums: {error}; restore it") from None

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with self._errors(), contextlib.ExitStack() as stack:
            self.folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self.folder / "samples").mkdir(parents=True, exist_ok=True)
            # Without locks, only two sums of the same instant can miss each other.
            with contextlib.suppress(NoLocksError):
                if (lock := acquire(self.folder / "lock", LOCK_TIMEOUT_S)) is None:
                    raise UsageError(f"another process has locked {self.folder} for {LOCK_TIMEOUT_S:g} s; end it")
                stack.enter_context(lock)
            yield

    def _errors(self) -> contextlib.AbstractContextManager[None]:
        fix = f"set {LEDGER_VARIABLE} to a folder that is writable and is kept"
        return os_errors(f"cannot use {self.folder}, the record of this site's sums", fix)
