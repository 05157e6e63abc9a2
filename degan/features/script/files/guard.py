"""Keeps a script from overwriting the files of the run's other workers, where its working folder cannot.

That is the case for an absolute path, for a link to an existing file or a large folder, and for a worker that no
launcher has given a working folder. `degan.features.script.files.view` has the rules for a file; a folder is removed or
renamed file by file.

A file that only another worker has appears in the working folder when the script opens it, or waits for it. A single
question, as in `if not exists(cache): build()`, is answered for this worker alone.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from degan.features.script import environment
from degan.features.script.files import patches
from degan.features.script.files.layout import WorkerFiles, under
from degan.features.script.files.mirroring import is_real_folder
from degan.features.script.files.patches import Access
from degan.features.script.files.view import FileView

# A script that has asked this often for a missing file is waiting for it.
WAITING_AFTER = 5


class WorkerGuard:
    """The guard of one worker's process."""

    def __init__(self, own: WorkerFiles, workers: int):
        self._view = FileView(own, workers, patches.cache_prefixes())
        self._misses: Counter[Path] = Counter()
        self._thread = threading.local()

    def install(self) -> None:
        """Patch the file functions for the rest of the process."""
        patches.redirect_files(self._redirect)
        for owner, name, method, paths in (
            (os, "stat", self._stat, 1),
            (os, "mkdir", self._mkdir, 1),
            (os, "remove", self._remove, 1),
            (os, "unlink", self._remove, 1),
            (shutil, "rmtree", self._remove_folder, 1),
            (os, "rename", self._rename, 2),
            (os, "replace", self._rename, 2),
            (os, "link", self._link, 2),
        ):
            patches.wrap(owner, name, self._guarded(method, paths))

    @contextlib.contextmanager
    def recording(self) -> Iterator[dict[Path, Path]]:
        """A context that collects the files that the script writes, by their places."""
        self._view.written = {}
        try:
            yield self._view.written
        finally:
            self._view.written = None

    # --- which calls are the script's ---------------------------------------------------------

    def _is_script(self, *files: Any) -> bool:
        """Whether these are paths, and neither this guard nor one of the worker's threads uses them."""
        is_ours = getattr(self._thread, "is_busy", False) or threading.current_thread().name.startswith("degan-")
        return not is_ours and all(isinstance(one, str | os.PathLike) and os.fspath(one) for one in files)

    @contextlib.contextmanager
    def _unguarded(self) -> Iterator[None]:
        self._thread.is_busy = True
        try:
            yield
        finally:
            self._thread.is_busy = False

    def _guarded(self, method: Callable[..., Any], paths: int) -> Callable[..., Any]:
        def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            is_by_descriptor = any(name.endswith("dir_fd") and one is not None for name, one in kwargs.items())
            if len(args) < paths or is_by_descriptor or not self._is_script(*args[:paths]):
                return original(*args, **kwargs)
            with self._unguarded():
                return method(original, *args, **kwargs)

        return call

    # --- the wrapped functions ----------------------------------------------------------------

    def _redirect(self, file: Any, access: Access) -> Any:
        if not self._is_script(file):
            return file
        with self._unguarded():
            path = self._view.resolve(file, access)
        return file if path is None or os.path.abspath(file) == str(path) else str(path)

    def _stat(self, original: Callable[..., Any], file: Any, **options: Any) -> Any:
        try:
            return original(file, **options)
        except FileNotFoundError:
            if (located := self._view.locate(file)) is None:
                raise
            place, is_mirrored = located
            path = self._view.own_version(place)
            if path is None and is_mirrored:
                self._misses[place] += self._view.others_version(place) is not None
                path = self._view.find(place, is_wanted=self._misses[place] >= WAITING_AFTER)
            if path is None:
                raise
            return original(path, **options)

    def _mkdir(self, original: Callable[..., Any], folder: Any, *args: Any, **options: Any) -> None:
        """Two workers may choose the same name for a new shared folder at once; neither must fail."""
        place, is_mirrored = self._view.locate(folder, follows_link=False) or (None, True)
        if place is None or is_mirrored:
            original(folder, *args, **options)
            return

        note = under(self._view.own.elsewhere, place)
        if not os.path.lexists(place):
            self._view.claim(place)
        try:
            original(folder, *args, **options)
        except FileExistsError:
            if self._view.claims.owner(place) is None or note.exists() or not place.is_dir():
                raise
        with contextlib.suppress(OSError):
            note.mkdir(parents=True, exist_ok=True)

    def _remove(self, original: Callable[..., Any], file: Any, **options: Any) -> None:
        located = self._view.locate(file, follows_link=False)
        if located is None or is_real_folder(Path(file)):
            original(file, **options)
            return

        place = located[0]
        if self._view.own_version(place) is None and os.path.isfile(file) and not os.path.getsize(file):
            # An empty file is a signal, which any worker may take back.
            paths = filter(None, [self._view.others_version(place), place])
            for path in [path for path in paths if os.path.isfile(path) and not os.path.getsize(path)]:
                path.unlink(missing_ok=True)
            self._view.forget(place)
        elif not self._view.forget(place):
            original(file, **options)

    def _contents(self, folder: Any, place: Path) -> tuple[list[Path], list[Path]]:
        """The files and the folders that the script sees in a folder, relative to it; parents come first."""
        files: set[Path] = set()
        folders = {Path()}
        for root in (folder, under(self._view.own.elsewhere, place)):
            for home, subfolders, names in os.walk(root):
                for path in (Path(home, name) for name in (*subfolders, *names)):
                    (folders if is_real_folder(path) else files).add(path.relative_to(root))
        return sorted(files), sorted(folders)

    def _is_folder(self, file: Any, place: Path) -> bool:
        is_folder = is_real_folder(place if self._view.is_input(file) else Path(file))
        return is_folder or not os.path.lexists(file) and under(self._view.own.elsewhere, place).is_dir()

    def _remove_folder(self, original: Callable[..., Any], folder: Any, *args: Any, **options: Any) -> None:
        located = self._view.locate(folder, follows_link=False)
        if located is None or not self._is_folder(folder, located[0]):
            original(folder, *args, **options)
            return

        place = located[0]
        files, folders = self._contents(folder, place)
        try:
            for name in files:
                self._view.forget(place / name)
        except OSError:
            # It fails too, and knows what the script wants done with errors.
            original(folder, *args, **options)
        self._remove_empty(place, folders)

    def _remove_empty(self, place: Path, folders: list[Path]) -> None:
        for name in reversed(folders):
            for path in filter(
                None, [under(self._view.own.elsewhere, place / name), self._view.in_mirror(place / name)]
            ):
                with contextlib.suppress(OSError):
                    path.unlink() if path.is_symlink() else path.rmdir()
            # A shared folder that another worker has made is still in its use.
            if not any(under(worker.elsewhere, place / name).is_dir() for worker in self._view.others):
                with contextlib.suppress(OSError):
                    (place / name).rmdir()

    def _rename(self, original: Callable[..., Any], source: Any, target: Any, **options: Any) -> None:
        old, new = self._view.locate(source, follows_link=False), self._view.locate(target, follows_link=False)
        if old is None or new is None or old[0] == new[0] or not self._is_folder(source, old[0]):
            self._rename_file(original, source, target)
            return

        files, folders = self._contents(source, old[0])
        is_taken = os.path.lexists(target) and self._view.claims.owner(new[0]) in (None, self._view.own.worker)
        if is_taken and os.listdir(target) or new[0].is_relative_to(old[0]):
            # The error of the plain script.
            original(source, target, **options)
        for name in folders:
            with contextlib.suppress(FileExistsError):
                self._mkdir(os.mkdir, Path(target, name))
        for name in files:
            # A file that another worker has written stays for that worker to rename.
            if self._view.own_version(old[0] / name) or not self._view.is_others(old[0] / name):
                self._rename_file(original, Path(source, name), Path(target, name))
            elif self._view.is_input(Path(source, name)):
                self._view.forget(old[0] / name)
        self._remove_empty(old[0], folders)

    def _rename_file(self, original: Callable[..., Any], source: Any, target: Any) -> None:
        old, new = self._view.locate(source, follows_link=False), self._view.locate(target, follows_link=False)
        path = self._view.resolve(source, Access.READ, follows_link=False) or Path(source)
        if not os.path.lexists(path) or os.path.isdir(target) and not os.path.islink(target) or old and old == new:
            original(source, target)
            return

        destination = self._view.resolve(target, Access.REPLACE, follows_link=False) or Path(target)
        is_borrowed = old is not None and (
            self._view.is_input(path) or path == Path(source) and self._view.is_others(old[0])
        )
        if is_borrowed:
            shutil.copy2(path, destination)
        elif path == Path(source) and destination == Path(target):
            original(source, target)
        else:
            # The two may be on different file systems.
            shutil.move(path, destination)
        if old is not None:
            self._view.forget(old[0])

    def _link(self, original: Callable[..., Any], source: Any, target: Any, **options: Any) -> None:
        path = self._view.resolve(source, Access.READ) or source
        located = self._view.locate(target, follows_link=False)
        # The script has removed the target, as far as it may.
        is_hidden = located is not None and self._view.is_others(located[0]) and not self._view.own_version(located[0])
        destination = self._view.resolve(target, Access.REPLACE if is_hidden else Access.CREATE, follows_link=False)
        if destination is None and path is source and not self._view.is_input(source):
            original(source, target, **options)
            return
        try:
            original(os.path.realpath(path), destination or target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            shutil.copy2(path, destination or target)


class _Process:
    """Holds the guard of this process."""

    guard: WorkerGuard | None = None


def current() -> WorkerGuard | None:
    return _Process.guard


def _files_of(home: Path) -> WorkerFiles:
    return WorkerFiles(home.parent.resolve(), int(os.environ[environment.WORKER]))


def enter_working_folder(home: Path) -> bool:
    """Change to the working folder of the worker with this folder; returns whether a launcher has made one."""
    own = _files_of(home)
    if not os.environ.get(environment.OWN_FILES) or own.start_folder() is None:
        return False
    if "PYTHONPATH" in os.environ:
        os.environ["PYTHONPATH"] = environment.absolute_python_path()
    sys.path[:] = [os.path.abspath(entry) for entry in sys.path]
    os.chdir(own.files)
    os.environ["PWD"] = os.getcwd()
    return True


def install(home: Path) -> None:
    """Guard this process of the worker with this folder, if its run keeps the workers' files apart."""
    if os.environ.get(environment.OWN_FILES):
        _Process.guard = WorkerGuard(_files_of(home), int(os.environ[environment.WORKERS]))
        _Process.guard.install()
