"""Keeps a Slurm job from writing through the links of `RUN/project` into the user's project, which other jobs share.

Nothing tells an input from a result that the script will replace. So while the job runs, it has copies of the linked
files. Those that it has not changed become links again, and take no lasting space.
"""

import contextlib
import itertools
import os
import shutil
import stat
import time
from collections.abc import Iterator
from pathlib import Path

from degan.project import remote_copy
from degan.settings import Experiment
from degan.settings.security import SECRET_FILE
from degan.utils.logs import Log
from degan.utils.spelling import short_list

MAX_COPIED_BYTES, MAX_DISK_SHARE = 10 * 10**9, 0.1
MAX_INSPECTED_FILES, MAX_LISTED = 20_000, 6
ADVICE = "write results under degan.out()"


class ProjectLinks:
    """The links from a run's copy of the project to the folder `start`."""

    def __init__(self, run: Path, start: Path, settings: Experiment, log: Log):
        self._run, self._start, self._log = run.resolve(), start, log
        self._copy = self._run / remote_copy.FOLDER
        roots = settings.data.site_roots or [settings.data.folder]
        self._data = [start / os.path.expanduser(one) for one in roots if one and os.path.abspath(one) != str(start)]
        # A file's time is coarser than the clock.
        self._began_s = time.time() - 1

    def _pairs(self) -> Iterator[tuple[Path, Path]]:
        """Each entry of the copy with its original. The user's own links and the data root are shared on purpose."""
        for home, folders, files in os.walk(self._copy):
            for path in map(Path(home).joinpath, (*folders, *files)):
                original = self._start / path.relative_to(self._copy)
                if (
                    os.path.exists(original)
                    and not original.is_symlink()
                    and not any(map(original.is_relative_to, self._data))
                ):
                    yield path, original

    def _writable_links(self) -> list[tuple[Path, Path]]:
        links = [
            (path, original) for path, original in self._pairs() if path.is_symlink() and path.readlink() == original
        ]
        # Hidden folders are those of tools, and the other runs change by themselves. A secret is never copied.
        return [
            (path, original)
            for path, original in links
            if original.stat().st_mode & stat.S_IWUSR and original.name != SECRET_FILE
            if original.is_file()
            or not (
                original.name.startswith(".") or remote_copy.is_run(original) or os.path.exists(original / "pyvenv.cfg")
            )
        ]

    def detach(self) -> None:
        """Before the workers start. The newest files come first, because they are the likeliest results."""
        remote_copy.link_rest(self._start, self._copy, self._run)
        room_bytes = min(MAX_COPIED_BYTES, MAX_DISK_SHARE * shutil.disk_usage(self._copy).free)
        for link, original in sorted(self._writable_links(), key=lambda pair: -pair[1].stat().st_mtime):
            if original.is_file() and (size_bytes := original.stat().st_size) <= room_bytes:
                with _replacing(link) as temporary:
                    shutil.copy2(original, temporary)
                    room_bytes -= size_bytes
        if shared := [link for link, _ in self._writable_links()]:
            self._log.log(f"too large to copy, and so shared with other jobs: {self._names(shared)}; {ADVICE}")

    def restore(self) -> None:
        """After the workers have ended."""
        if changed := [link for link, original in self._writable_links() if self._has_changed(original)]:
            self._log.warn(
                f"warning: {self._names(changed)} changed during this job, and other jobs share that in "
                f"{self._start}; {ADVICE}"
            )
        for path, original in list(self._pairs()):
            ours, theirs = path.lstat(), original.stat()
            is_unchanged = (ours.st_size, ours.st_mtime_ns) == (theirs.st_size, theirs.st_mtime_ns)
            if stat.S_ISREG(ours.st_mode) and is_unchanged and not remote_copy.has_travelled(self._copy, path):
                with _replacing(path) as temporary:
                    temporary.symlink_to(original)

    def _has_changed(self, original: Path) -> bool:
        for path in itertools.chain([original], itertools.islice(original.rglob("*"), MAX_INSPECTED_FILES)):
            with contextlib.suppress(OSError):
                if path.stat().st_mtime > self._began_s:
                    return True
        return False

    def _names(self, paths: list[Path]) -> str:
        return short_list(sorted(str(one.relative_to(self._copy)) for one in paths), MAX_LISTED)


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[Path]:
    """Yield a name whose file then replaces `path`. After an OSError, `path` stays as it is."""
    temporary = path.with_name(f".degan-{os.getpid()}")
    try:
        with contextlib.suppress(OSError):
            yield temporary
            temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
