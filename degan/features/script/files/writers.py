"""Who has written a file. The record is in the cache folder, so that it also serves later and parallel runs. No torch.

    writers/HASH         a link to the writer of the place with this hash; then its stage, and `+` if others have added
    writers/HASH.NAME    made while a writer uses the folder with this hash
    writers/HASH.used    made when a place in the folder with this hash first gets a writer
    writers/NAME         a writer; its processes hold a shared lock on this file
    writers/NAME.ended   made when its script ends

For a later run, a file that has changed after its writer ended has none.
"""

import contextlib
import fcntl
import functools
import hashlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import IO, NamedTuple

from degan.errors import UsageError
from degan.utils.atomic import write_atomically
from degan.utils.locks import acquire
from degan.utils.paths import cache_folder

# In the run folder: the run's random name, and the record itself if there is no cache folder.
FOLDER = "claims"
LOCK_TIMEOUT_S = 10.0
# The stages of a script: before its loop it prepares, as by a download or a cache; from then on it writes results.
PREPARATION, RESULT = "<", ">"


class Writer(NamedTuple):
    """A worker of a run, with the real path of its `data.root`."""

    run: str
    worker: int
    root: str

    @property
    def site(self) -> tuple[int, str]:
        """What stays the same from run to run."""
        return self.worker, self.root


class Claim(NamedTuple):
    """The latest writer of a place, since when it is that (seconds since 1970), whether others have added, and
    its stage; "" if that is unknown.
    """

    writer: Writer
    since_s: float
    is_mixed: bool
    stage: str


def _digest(text: str) -> str:
    return hashlib.blake2b(os.fsencode(text), digest_size=16).hexdigest()


@functools.lru_cache(maxsize=256)
def _read_writer(file: str) -> Writer:
    return Writer(*json.loads(Path(file).read_bytes()))


class Writers:
    """The record, as a worker of the run in the folder `run` uses it. A launcher needs only `run`.

    Attributes:
        stage: that of this process's claims.
    """

    def __init__(self, run: Path, worker: int = -1, root: str = ""):
        self._run_folder, self.worker, self.root = run, worker, root
        try:
            self.folder = cache_folder("writers").resolve()
        except UsageError:
            self.folder = run / FOLDER
        if not os.access(self.folder, os.W_OK):
            self.folder = run / FOLDER
        self.stage = ""
        self._prefix = f"{self.folder}/"
        self._sign_of_life: IO[bytes] | None = None

    @functools.cached_property
    def own(self) -> Writer:
        path = self._run_folder / FOLDER / "name"
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            if not path.exists() or not path.read_bytes():
                # Of several workers' lines the first counts.
                with path.open("a") as file:
                    file.write(f"{os.urandom(16).hex()}\n")
            return Writer(path.read_text().partition("\n")[0], self.worker, self.root)
        except OSError:
            return Writer(str(self._run_folder), self.worker, self.root)

    def _file_of(self, writer: Writer) -> Path:
        return self.folder / f"w{_digest(json.dumps(writer))}"

    def _is_running(self, writer: Writer) -> bool:
        with contextlib.suppress(OSError), self._file_of(writer).open("r+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def _latest(self, place: str) -> Claim | None:
        record = self._prefix + _digest(place)
        try:
            target = os.readlink(record)
            name = target.rstrip(f"+{PREPARATION}{RESULT}")
            stage = target.removeprefix(name).rstrip("+")
            return Claim(_read_writer(self._prefix + name), os.lstat(record).st_mtime, target[-1] == "+", stage)
        except OSError, ValueError, TypeError:
            return None

    def of(self, place: str) -> Claim | None:
        """The latest claim, unless it is of another run and the file has changed since that writer ended."""
        claim = self._latest(place)
        if claim is not None and claim.writer.run != self.own.run:
            with contextlib.suppress(OSError):
                if os.lstat(place).st_mtime_ns > os.stat(f"{self._file_of(claim.writer)}.ended").st_mtime_ns:
                    return None
        return claim

    def holder(self, place: str) -> Claim | None:
        """The claim of another worker that may still need the file: one of this run, or one that is running."""
        claim = self.of(place)
        if claim is None or (
            not claim.is_mixed and (claim.writer.run, claim.writer.worker) == (self.own.run, self.worker)
        ):
            return None
        is_of_run = claim.writer.run == self.own.run and os.path.lexists(place)
        return claim if is_of_run or self._is_running(claim.writer) else None

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """A context in which no other worker claims a place."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                self.folder.mkdir(parents=True, exist_ok=True)
                stack.enter_context(acquire(self.folder / "lock", LOCK_TIMEOUT_S) or contextlib.nullcontext())
            yield

    def claim(self, place: str, is_mixed: bool = False, stage: str | None = None) -> None:
        """Record this worker as the writer. A record that cannot be written must not fail the script."""
        with contextlib.suppress(OSError):
            file = self._file_of(self.own)
            if self._sign_of_life is None:
                if not file.exists():
                    write_atomically(file, json.dumps(self.own))
                file.with_suffix(".ended").unlink(missing_ok=True)
                self._sign_of_life = file.open("rb")
                fcntl.flock(self._sign_of_life, fcntl.LOCK_SH)
            if not self.has_claims(folder := os.path.dirname(place)):
                Path(f"{self._prefix}{_digest(folder)}.used").touch()
            temporary = self.folder / os.urandom(8).hex()
            target = file.name + (self.stage if stage is None else stage)
            temporary.symlink_to(f"{target}+" if is_mixed else target)
            temporary.replace(self._prefix + _digest(place))
        if os.path.isdir(place):
            self.mark_used(place, True)

    def _use_record(self, folder: str) -> Path:
        return Path(f"{self._prefix}{_digest(folder)}.{self._file_of(self.own).name}")

    def mark_used(self, folder: str, is_used: bool) -> None:
        with contextlib.suppress(OSError):
            if is_used:
                self._use_record(folder).touch()
            else:
                self._use_record(folder).unlink()

    def is_used(self, folder: str) -> bool:
        """Whether this worker has made the folder or written in it, and has not removed it since."""
        return self._use_record(folder).exists()

    def used_at_ns(self, folder: str) -> int | None:
        """When this worker last made the folder or wrote in it; None unless it uses the folder."""
        try:
            return self._use_record(folder).stat().st_mtime_ns
        except OSError:
            return None

    def is_used_by_others(self, folder: str) -> bool:
        """Whether another worker of this run uses the folder."""
        with contextlib.suppress(OSError, ValueError, TypeError):
            for record in self.folder.glob(f"{_digest(folder)}.w*"):
                writer = _read_writer(self._prefix + record.suffix[1:])
                if writer.run == self.own.run and writer.worker != self.worker:
                    return True
        return False

    def has_claims(self, folder: str) -> bool:
        return os.path.exists(f"{self._prefix}{_digest(folder)}.used")

    def release(self, place: str) -> None:
        self.mark_used(place, False)
        with contextlib.suppress(OSError):
            os.unlink(self._prefix + _digest(place))

    def end(self) -> None:
        with contextlib.suppress(OSError):
            if (self._run_folder / FOLDER).exists() and self._file_of(self.own).exists():
                self._file_of(self.own).with_suffix(".ended").touch()
