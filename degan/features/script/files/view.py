"""Decides which path a call of a worker's script uses.

A file is written at its place, unless that would destroy another worker's file that this process has not read. The
worker then gets its own version, and uses that from then on. Appending to a file, or updating it, destroys nothing.

| what another worker has written | this worker finds it |
| --- | --- |
| with another `data.root`, in this run or before the loop of an earlier one | never, as on another host |
| in this run, since its loop began | by its name, but in no listing |
| anything else, and an empty file, which is a lock or a signal | as it is |

It also finds any folder that it has made or written in, with the time at which it last did so.
"""

import collections
import contextlib
import errno
import math
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from degan.features.script.files.layout import Kind, Note, OwnVersions, add_note, exists, lstat, stamp_of
from degan.features.script.files.patches import Access, shared_prefixes
from degan.features.script.files.writers import PREPARATION, RESULT, Claim, Writers
from degan.storage.runs.folder import METRICS

# A process notes this many files of each kind.
MAX_NOTED = 1000
# A script locks a file soon after it has opened it.
RECENT_FILES = 8
MAX_LINKS = 40
# How far the time of a new file may be behind this host's clock.
CLOCK_LAG_S = 2.0


class Entry(NamedTuple):
    place: str
    is_folder: bool


def _absolute(file: str) -> str:
    """Unlike `os.path.abspath`, this keeps `..`, which may follow a link."""
    return file if file.startswith("/") else f"{os.getcwd()}/{file}"


def _is_link(path: str) -> bool:
    try:
        return stat.S_ISLNK(lstat(path).st_mode)
    except OSError, ValueError:
        return False


def is_file(path: str) -> bool:
    """Whether this is a regular file or a link."""
    return os.path.isfile(path) or _is_link(path)


class FileView:
    """The files as the worker with the folder `home` sees them, whose script has started in `start`.

    Attributes:
        own: its own versions.
        results_since_s: for a run without peers, the time from which on files are the joint run's results.
        on_use: called with the place, the path and the access of each file that the script reads or writes.
        has_trained, is_late: whether the script has taken a step, and whether it has left its loop.
    """

    results_since_s = math.inf

    def __init__(self, home: Path, start: Path, writers: Writers):
        self.home, self.writers = home, writers
        self.own = OwnVersions(home, start)
        self.on_use: Callable[[str, str, Access], object] | None = None
        self.has_trained: Callable[[], bool] = lambda: False
        self.is_late: Callable[[], bool] = lambda: False
        prefixes = map(re.escape, (*shared_prefixes(), f"{writers.folder}/"))
        self._exempt = re.compile("|".join([*prefixes, rf"{re.escape(str(home.parent))}/(w\d+(/|$)|{METRICS})"]))
        # The folders whose paths have no links.
        self._real: set[str] = set()
        # By folder, as the script names it: the time before which its unchanged files are plain inputs.
        self._inputs_before_s: dict[str, float] = {}
        # The other workers' files as this process has read them, and the folders that it could not remove.
        self._stamps: dict[str, tuple[int, int] | None] = {}
        self._left: set[str] = set()
        self._recent: collections.deque[str] = collections.deque(maxlen=RECENT_FILES)
        self._noted: dict[Kind, set[str]] = collections.defaultdict(set)
        # The other worker's file that this process has just read for the first time, after some training.
        self._just_read = ""

    # --- finding ------------------------------------------------------------------------------

    def is_input(self, file: str) -> bool:
        """A fast test that a file needs no guard to be read: it is old, and no script has written in its folder."""
        folder = _absolute(file).rpartition("/")[0]
        try:
            status = lstat(file)
        except OSError, ValueError:
            return False
        if folder not in self._inputs_before_s:
            place = os.path.realpath(f"{folder}/")
            is_used = self.writers.has_claims(place) or exists(self.own.path(place))
            self._inputs_before_s[folder] = 0.0 if is_used else min(self.results_since_s, time.time() - CLOCK_LAG_S)
        return stat.S_ISREG(status.st_mode) and status.st_ctime < self._inputs_before_s[folder] and not self.on_use

    def locate(self, file: str | os.PathLike[str], follows_link: bool = True, links: int = 0) -> str:
        """The place of a file, by way of this worker's own versions of links. `links` have been followed so far."""
        folder, name = os.path.split(_absolute(os.fspath(file)).rstrip("/") or "/")
        if not name:
            return "/"
        place = os.path.normpath(
            os.path.join(folder if folder in self._real else self.locate(folder, links=links), name)
        )
        if follows_link and links < MAX_LINKS and not self.is_exempt(place) and _is_link(path := self.path(place)):
            return self.locate(os.path.join(os.path.dirname(place), os.readlink(path)), links=links + 1)
        if os.path.dirname(place) == folder and folder not in self._real and os.path.isdir(folder):
            self._real.add(folder)
        return place

    def as_named(self, file: Any, place: str, path: str) -> Any:
        """The script's own argument, if that leads to the path for its place; else that path."""
        is_direct = _absolute(os.fspath(file)) == place
        return file if path == place and (is_direct or os.path.realpath(file) == os.path.realpath(place)) else path

    def is_exempt(self, place: str) -> bool:
        return self._exempt.match(place) is not None

    def path(self, place: str) -> str:
        """Where the script finds a file or folder."""
        own = self.own.path(place)
        if exists(own) and (is_file(own) or not os.path.isdir(place)):
            return own
        return self._shared(place)

    def _shared(self, place: str) -> str:
        return self.own.path(place) if self._is_of_another_site(place) else place

    def _others_claim(self, place: str) -> Claim | None:
        """The claim on a file or folder in which this worker has no part."""
        claim = self.writers.of(place)
        if claim is None or (claim.writer == self.writers.own and not claim.is_mixed):
            return None
        try:
            status = lstat(place)
        except OSError:
            return None
        if stat.S_ISDIR(status.st_mode):
            return None if self.writers.is_used(place) else claim
        return claim if status.st_size and not claim.is_mixed else None

    def _is_of_another_site(self, place: str) -> bool:
        root = self.writers.root
        if not root or place.startswith(f"{root}/") or f"{root}/".startswith(f"{place}/"):
            return False
        claim = self._others_claim(place)
        if claim is None or claim.writer.root in ("", root):
            return False
        return claim.stage == PREPARATION or (claim.stage == RESULT and claim.writer.run == self.writers.own.run)

    def _is_others_result(self, place: str) -> bool:
        claim = None if exists(self.own.path(place)) else self._others_claim(place)
        return claim is not None and claim.stage == RESULT and claim.writer.run == self.writers.own.run

    def lists_plainly(self, place: str) -> bool:
        return self.is_plain(place) and not self.writers.has_claims(place) and self.path(place) == place

    def listing(self, place: str) -> list[str]:
        """The names in a folder that the script is shown. Raises OSError, as `os.listdir`."""
        return [name for name in self.entries(place) if not self._is_others_result(os.path.join(place, name))]

    def is_plain(self, place: str) -> bool:
        """Whether the script sees a folder as it is."""
        return not exists(self.own.path(place))

    def entries(self, place: str) -> list[str]:
        """The names in a folder that the script can find. Raises OSError, as `os.listdir`."""
        names = dict.fromkeys(os.listdir(self.path(place)))
        with contextlib.suppress(OSError):
            names |= dict.fromkeys(os.listdir(self.own.path(place)))
        return [name for name in names if os.path.lexists(self.path(os.path.join(place, name)))]

    def walk(self, place: str) -> Iterator[Entry]:
        """What a folder contains, and last the folder itself; or only a file. What is hidden counts as a file."""
        is_folder = os.path.isdir(path := self.path(place)) and not os.path.islink(path)
        with contextlib.suppress(OSError):
            names = self.entries(place) if is_folder else []
            if is_folder and self.writers.root and os.path.isdir(place):
                names += [name for name in os.listdir(place) if self._is_of_another_site(os.path.join(place, name))]
            for name in dict.fromkeys(names):
                yield from self.walk(os.path.join(place, name))
        yield Entry(place, is_folder)

    # --- reading and writing ------------------------------------------------------------------

    def resolve(self, place: str, access: Access) -> str:
        """The path for a call that uses a file in this way."""
        path = self.path(place)
        if access is Access.LOOK:
            return path
        if not self.is_exempt(place):
            just_read, self._just_read = self._just_read, ""
            if access is Access.REPLACE and place == just_read:
                # As with a model card. Before the first step it could be a cache that the script saves again.
                self.note("updated", place)
            if path == place and access in (Access.READ, Access.UPDATE):
                self._note_read(place)
            if access is not Access.READ:
                path = self._for_writing(place, path, access)
        if self.on_use is not None:
            self.on_use(place, path, access)
        return path

    def _note_read(self, place: str) -> None:
        claim = self.writers.of(place)
        if claim is None or (not claim.is_mixed and claim.writer == self.writers.own):
            return
        self._stamps[place] = stamp = stamp_of(place)
        # An empty file is a lock or a signal.
        if stamp is None or not stamp[0] or os.path.isdir(place):
            return
        run, worker, root = claim.writer
        writer = f"w{worker}" if run == self.writers.own.run else f"w{worker} of another run"
        if claim.is_mixed:
            self.note("mixed", place)
        elif root != self.writers.root:
            self.note("foreign", place, f"{writer} with {f'the data in {root}' if root else 'no data.root'}")
        elif worker != self.writers.worker:
            self.note("read", place, writer)

    def _for_writing(self, place: str, path: str, access: Access) -> str:
        own, parent = self.own.path(place), os.path.dirname(place)
        if os.path.lexists(path) and (path == own or access is Access.CREATE or not is_file(path)):
            return path
        if not os.path.isdir(self.own.path(parent)) and not os.path.isdir(parent):
            return place
        is_hidden = path == own and os.path.lexists(place)
        if (access is Access.REPLACE or not is_hidden) and self._take(place, access):
            return place
        os.makedirs(os.path.dirname(own), exist_ok=True)
        self._inputs_before_s.clear()
        if access is not Access.REPLACE and os.path.isfile(path):
            shutil.copy(path, own)
        return own

    def _take(self, place: str, access: Access) -> bool:
        """Claim a place, if this access may have it."""
        with self.writers.locked():
            if not os.path.isdir(parent := os.path.dirname(place)):
                return False
            self._use_folder(parent)
            if access is Access.REPLACE and not self._may_destroy(place):
                self._recent.append(place)
                return False
            claim = self.writers.of(place) if access in (Access.APPEND, Access.UPDATE) else None
            is_others = claim is not None and (claim.is_mixed or claim.writer.site != self.writers.own.site)
            self.writers.claim(place, is_mixed=is_others and os.path.exists(place))
        return True

    def for_link(self, place: str) -> str:
        """The path for a new link. Another worker's link of that name is one that the script could not remove."""
        self._real.clear()
        if os.path.lexists(path := self.path(place)) and (path == self.own.path(place) or self._may_destroy(place)):
            return path
        return self.resolve(place, Access.REPLACE)

    def share(self, descriptor: int) -> None:
        """Before a lock: if this is an own version that the script has just opened, open the shared file instead."""
        for place in list(self._recent):
            with contextlib.suppress(OSError):
                status, own = os.fstat(descriptor), self.own.path(place)
                if not status.st_size and os.path.samestat(status, os.stat(own)):
                    os.dup2(shared := os.open(place, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o666), descriptor, False)
                    os.close(shared)
                    os.unlink(own)

    # --- removing and renaming ----------------------------------------------------------------

    def _may_destroy(self, place: str, takes_signal: bool = False) -> bool:
        """`takes_signal` says that any worker may take an empty file away."""
        stamp = stamp_of(place)
        has_read = stamp is not None and self._stamps.get(place) == stamp
        is_signal = takes_signal and stamp is not None and not stamp[0]
        return has_read or is_signal or self.writers.holder(place) is None

    def is_free(self, entries: Sequence[Entry]) -> bool:
        """Whether a folder, as `walk` gives it, may be changed as it is."""
        return self.is_plain(entries[-1].place) and all(self._may_destroy(entry.place) for entry in entries)

    def has_writer(self, place: str) -> bool:
        """Whether the script finds a file that a known worker has written."""
        return self.path(place) != place or self.writers.of(place) is not None

    def _may_remove(self, place: str, takes_signal: bool) -> bool:
        path = self.path(place)
        return path == self.own.path(place) or self.is_exempt(place) or self._may_destroy(place, takes_signal)

    def remove(self, place: str, takes_signal: bool = False) -> None:
        """Remove this worker's version of a file, or else the shared one if it may."""
        if self._may_remove(place, takes_signal):
            os.unlink(path := self.path(place))
            if path == place:
                self.writers.release(place)

    def move(self, old: str, new: str, takes_signal: bool = False) -> None:
        """Rename a file. One that `remove` would keep is copied."""
        may_remove = self._may_remove(old, takes_signal)
        source, target = self.resolve(old, Access.READ), self.resolve(new, Access.REPLACE)
        # The script has not seen the contents.
        self._stamps.pop(old, None)
        if not may_remove:
            shutil.copy2(source, target)
            return
        try:
            os.replace(source, target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            shutil.move(source, target)
        if source == old:
            self.writers.release(old)

    # --- folders ------------------------------------------------------------------------------

    def make_folder(self, place: str, make: Callable[[str], None]) -> None:
        with self.writers.locked():
            if os.path.isdir(place) and (place in self._left or self._is_of_another_site(place)):
                self._left.discard(place)
                self._use_folder(place)
            else:
                self._use_folder(os.path.dirname(place))
                make(place)
                self.writers.claim(place)

    def use_folder(self, place: str) -> bool:
        """Keep the other workers from removing a folder; returns whether one of them has made it."""
        with self.writers.locked():
            return self._use_folder(place)

    def _use_folder(self, place: str) -> bool:
        claim = self.writers.holder(place) if os.path.isdir(place) else None
        if claim is not None and not claim.is_mixed:
            self.writers.claim(place, is_mixed=True, stage=claim.stage)
        elif self.writers.of(place) is not None and os.path.isdir(place):
            self.writers.mark_used(place, True)
        return claim is not None

    def folder_time_ns(self, place: str) -> int | None:
        """The time that a folder would have without the other workers, if they have used it too."""
        claim = self.writers.of(place)
        return self.writers.used_at_ns(place) if claim is not None and claim.is_mixed else None

    def leave_folder(self, place: str) -> bool:
        """Before a folder is removed: returns whether another worker needs its files of unknown writers."""
        with self.writers.locked():
            self.writers.mark_used(place, False)
            return self.writers.is_used_by_others(place)

    def remove_folder(self, place: str) -> None:
        """Remove a folder if it is empty. One that another worker uses is left until the run ends."""
        with contextlib.suppress(OSError):
            os.rmdir(self.own.path(place))
        with self.writers.locked(), contextlib.suppress(OSError):
            if self._may_destroy(place):
                os.rmdir(place)
                self.writers.release(place)
        if os.path.isdir(place):
            self._left.add(place)
            self.writers.mark_used(place, False)
            self.note("left", place)

    def note(self, kind: Kind, place: str, writer: str = "") -> None:
        if place not in self._noted[kind] and len(self._noted[kind]) < MAX_NOTED:
            self._noted[kind].add(place)
            self._just_read = place if writer and self.has_trained() else ""
            add_note(self.home, Note(kind, place, writer, is_late=self.is_late()))
