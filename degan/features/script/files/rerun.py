"""The files of a run without peers, which must neither find the joint run's results nor leave its own among them.

    python -m degan.features.script.files.rerun FOLDER SINCE_S train.py ARGUMENTS

Each file that it writes is its own version. Of the shared files it sees those that have not changed since the joint
run's loop began: inputs, downloads and caches. Its new folders are real, because a script may enter them, and the last
worker to end removes them.
"""

import contextlib
import json
import os
import runpy
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from degan.features.script import environment
from degan.features.script.files import guard
from degan.features.script.files.layout import Kind, Note, OwnVersions, add_note, exists, lstat, notes
from degan.features.script.files.patches import Access
from degan.features.script.files.view import FileView, is_file
from degan.features.script.files.writers import Writers
from degan.storage.runs.folder import FILE_NOTES, WITHOUT_PEERS
from degan.utils.locks import is_locked


class RerunView(FileView):
    """The view of the run without peers in `folder`; the joint run's loop has begun at `since_s`."""

    def __init__(self, folder: Path, start: Path, since_s: float):
        super().__init__(folder.parents[1], start, guard.writers_of(folder.parents[1]))
        self._joint, self.own = self.own, OwnVersions(folder, start)
        self._folder, self.results_since_s = folder, since_s

    def _shared(self, place: str) -> str:
        version = self._joint.path(place)
        path = version if exists(version) and is_file(version) else super()._shared(place)
        with contextlib.suppress(OSError):
            if (
                lstat(path).st_mtime >= self.results_since_s
                and not self.is_exempt(place)
                and self._is_result(place, path)
            ):
                return self.own.path(place)
        return path

    def _is_result(self, place: str, path: str) -> bool:
        if os.path.isdir(path):
            return (claim := self.writers.of(place)) is not None and claim.since_s >= self.results_since_s
        return is_file(path) and not (self.writers.root and place.startswith(f"{self.writers.root}/"))

    def is_plain(self, place: str) -> bool:
        return False

    def listing(self, place: str) -> list[str]:
        return self.entries(place)

    def _take(self, place: str, access: Access) -> bool:
        return False

    def _may_destroy(self, place: str, takes_signal: bool = False) -> bool:
        return False

    def note(self, kind: Kind, place: str, writer: str = "") -> None:
        """The joint run has told the user."""

    def make_folder(self, place: str, make: Callable[[str], None]) -> None:
        with contextlib.suppress(FileExistsError):
            super().make_folder(place, make)
            if not self.is_exempt(place):
                add_note(self._folder, Note("made", place, path=self.own.path(place)))
        if not self.is_exempt(place):
            os.makedirs(self.own.path(place), exist_ok=True)

    def _use_folder(self, place: str) -> bool:
        return False

    def folder_time_ns(self, place: str) -> int | None:
        return None

    def leave_folder(self, place: str) -> bool:
        return False

    def remove_folder(self, place: str) -> None:
        with contextlib.suppress(OSError):
            os.rmdir(place if self.is_exempt(place) else self.own.path(place))


def remove_folders(home: Path, writers: Writers) -> None:
    """Remove the folders that the scripts have left, unless another worker than that of `home` is running."""
    if any(is_locked(pid) for pid in home.parent.glob("w*/pid") if pid.parent != home):
        return
    made = [note for other in home.parent.glob("w*") for note in notes(other, "left")]
    for log in home.parent.glob(f"w*/{WITHOUT_PEERS}/*/{FILE_NOTES}"):
        with contextlib.suppress(OSError):
            made += notes(log.parent, "made")
            log.unlink()
    for note in sorted(made, key=lambda note: len(note.place), reverse=True):
        with contextlib.suppress(OSError):
            for name in os.listdir(note.place) if note.kind == "made" else ():
                # What a native writer has put there.
                if writers.of(path := os.path.join(note.place, name)) is None:
                    os.makedirs(note.path, exist_ok=True)
                    shutil.move(path, os.path.join(note.path, name))
            os.rmdir(note.place)
            writers.release(note.place)


def inherit_guard() -> None:
    """Guard a process that a script has started, such as a spawned data loader. `import degan` calls this."""
    folder, start, *since_s = json.loads(os.environ[environment.GUARD])
    home = Path(folder)
    view = RerunView(home, Path(start), *since_s) if since_s else FileView(home, Path(start), guard.writers_of(home))
    guard.Guard(view).install()


def main(folder: Path, since_s: float, command: list[str]) -> None:
    """Run a script as `python` does; what it prints goes to the file `folder`.txt."""
    file = os.open(f"{folder}.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(file, sys.stdout.fileno())
    os.dup2(file, sys.stderr.fileno())

    os.environ[environment.GUARD] = json.dumps([str(folder), os.getcwd(), since_s])
    inherit_guard()
    sys.argv = environment.with_out(command)
    sys.path[0] = str(Path(command[0]).parent)
    try:
        runpy.run_path(command[0], run_name="__main__")
    finally:
        # So that an error is the last line.
        sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), sys.argv[3:])
