"""Wraps the file functions of a script's process, and gives each call the path that a `FileView` chooses.

A folder is removed or renamed file by file, unless all of it is this worker's to change. What other programs and native
libraries do stays unseen.
"""

import contextlib
import errno
import fcntl
import functools
import itertools
import json
import os
import shutil
import stat
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from degan.features.script import environment
from degan.features.script.files import patches, programs
from degan.features.script.files.patches import Access
from degan.features.script.files.view import Entry, FileView, is_file
from degan.features.script.files.writers import PREPARATION, Writers
from degan.migrations import working_folders

Function = Callable[..., Any]
FOLDER_ATTEMPTS = 3
BY_DESCRIPTOR = ("dir_fd", "src_dir_fd", "dst_dir_fd")


class _Thread(threading.local):
    """`is_ours` says that the guard or the worker is running in this thread, and not the script."""

    def __init__(self) -> None:
        self.is_ours = threading.current_thread().name.startswith("degan-")


class _Entries(itertools.chain["os.DirEntry[str]"]):
    """Takes the place of the result of `os.scandir`."""

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *error: object) -> None:
        """Nothing is open."""

    close = __exit__


class Guard:
    """The wrappers. Each of those for `_guarded` gets the script's call, to be made with paths, and its places."""

    def __init__(self, view: FileView):
        self.view = view
        self._thread = _Thread()

    def install(self) -> None:
        """Patch the file functions for the rest of the process."""
        patches.redirect_files(self._redirect)
        for owner, name, method, count in (
            (os, "listdir", self._list, 1),
            (os, "scandir", self._scan, 1),
            (os, "mkdir", self._mkdir, 1),
            (os, "remove", self._remove, 1),
            (os, "unlink", self._remove, 1),
            (os, "rmdir", self._remove_folder, 1),
            (shutil, "rmtree", functools.partial(self._remove_folder, is_tree=True), 1),
            (os, "rename", self._rename, 2),
            (os, "replace", self._rename, 2),
            (os, "link", self._link, 2),
        ):
            patches.wrap(owner, name, functools.partial(self._guarded, method, count))
        patches.wrap(os, "stat", self._stat)
        patches.wrap(os, "lstat", self._stat)
        patches.wrap(os, "symlink", self._symlink)
        patches.wrap(os, "makedirs", self._make_with_parents)
        patches.wrap(Path, "mkdir", self._make_with_parents)
        patches.wrap(fcntl, "flock", self._lock)
        patches.wrap(fcntl, "lockf", self._lock)
        programs.watch(self.view, self.paused)
        _Process.guard = self

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """A context in which the calls of this thread are not the script's."""
        was_ours, self._thread.is_ours = self._thread.is_ours, True
        try:
            yield
        finally:
            self._thread.is_ours = was_ours

    def _is_script(self, files: Sequence[Any], options: Mapping[str, Any]) -> bool:
        """Whether the script makes this call, with paths that are not relative to a descriptor."""
        if self._thread.is_ours or (options and any(options.get(name) is not None for name in BY_DESCRIPTOR)):
            return False
        for file in files:
            if not (isinstance(name := os.fspath(file) if hasattr(file, "__fspath__") else file, str) and name):
                return False
        return True

    def _redirect(self, file: Any, access: Access, options: Mapping[str, Any]) -> Any:
        if isinstance(file, bytes):
            return os.fsencode(self._redirect(os.fsdecode(file), access, options))
        if not self._is_script((file,), options):
            return file
        # `paused` would cost as much as the rest, for each sample.
        self._thread.is_ours = True
        try:
            if access in (Access.READ, Access.LOOK) and self.view.is_input(os.fspath(file)):
                return file
            place = self.view.locate(file, follows_link=options.get("follow_symlinks", True))
            return self.view.as_named(file, place, self.view.resolve(place, access))
        finally:
            self._thread.is_ours = False

    def _guarded(self, method: Function, count: int, original: Function, /, *args: Any, **kwargs: Any) -> Any:
        is_listing = method in (self._list, self._scan)
        files = (".",) if is_listing and not args and not kwargs else args[:count]
        if len(files) < count or not self._is_script(files, kwargs):
            return original(*args, **kwargs)
        with self.paused():
            places = [self.view.locate(file, follows_link=is_listing) for file in files]

            def call(*paths: str) -> Any:
                given = map(self.view.as_named, files, places, paths, strict=False)
                return original(*given, *args[count:], **kwargs)

            return call(*places) if all(map(self.view.is_exempt, places)) else method(call, *places)

    # --- folders ------------------------------------------------------------------------------

    def _stat(self, original: Function, /, *args: Any, **kwargs: Any) -> Any:
        """A script may delete all but its newest folder, so the other workers must not change a folder's time."""
        status = original(*args, **kwargs)
        if not stat.S_ISDIR(status.st_mode) or not args or not self._is_script(args[:1], kwargs):
            return status
        with self.paused():
            time_ns = self.view.folder_time_ns(self.view.locate(args[0]))
        if time_ns is None:
            return status
        # The fields that are not part of the tuple, as they are pickled.
        named = status.__reduce__()[1][1]
        named |= {"st_mtime": time_ns / 1e9, "st_ctime": time_ns / 1e9, "st_mtime_ns": time_ns, "st_ctime_ns": time_ns}
        return os.stat_result((*status[:8], time_ns // 10**9, time_ns // 10**9), named)

    def _list(self, call: Function, place: str) -> Any:
        return call(place) if self.view.lists_plainly(place) else self.view.listing(place)

    def _scan(self, call: Function, place: str) -> Any:
        if self.view.lists_plainly(place):
            return call(place)
        names, entries = set(self.view.listing(place)), {}
        for path in (self.view.own.path(place), place):
            with contextlib.suppress(OSError), call(path) as found:
                entries.update({entry.name: entry for entry in found if entry.name in names})
        return _Entries(entries.values())

    def _mkdir(self, call: Function, place: str) -> None:
        self.view.make_folder(place, call)

    def _make_with_parents(self, original: Function, /, *args: Any, **kwargs: Any) -> None:
        """Such a call accepts another worker's folder. A plain `mkdir` may be a lock, and fails as ever."""
        has_parents = original.__name__ == "makedirs" or kwargs.get("parents")
        if not args or not self._is_script(args[:1], {}) or not (has_parents or kwargs.get("exist_ok")):
            original(*args, **kwargs)
            return
        # Until it is marked as used, another worker may rename the folder that the call has found.
        for _ in range(FOLDER_ATTEMPTS):
            failure = None
            try:
                original(*args, **kwargs)
            except FileExistsError as error:
                failure = error
            with self.paused():
                is_others = self.view.use_folder(place := self.view.locate(args[0]))
                if os.path.lexists(self.view.path(place)):
                    break
        if failure is not None and not is_others:
            raise failure

    # --- removing, renaming, linking and locking ----------------------------------------------

    def _remove(self, call: Function, place: str) -> None:
        if is_file(path := self.view.path(place)):
            self.view.remove(place, takes_signal=True)
        else:
            call(path)

    def _remove_folder(self, call: Function, place: str, is_tree: bool = False) -> None:
        view, entries = self.view, list(self.view.walk(place))
        # Any worker may release a lock that is an empty folder.
        is_lock = not is_tree and len(entries) == 1 and view.is_plain(place)
        if not entries[-1].is_folder or is_lock or view.is_free(entries):
            call(view.path(place))
            for entry in entries:
                view.writers.release(entry.place)
            return
        entries = entries if is_tree else entries[-1:]
        # What native code has written may be any worker's, so the last one to remove a folder removes it.
        needed = {entry.place for entry in entries if entry.is_folder and view.leave_folder(entry.place)}
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                if entry.is_folder:
                    view.remove_folder(entry.place)
                elif os.path.dirname(entry.place) not in needed or view.has_writer(entry.place):
                    view.remove(entry.place)

    def _rename(self, call: Function, old: str, new: str) -> None:
        view, entries = self.view, list(self.view.walk(old))
        if not os.path.exists(parent := os.path.dirname(new)) and not os.path.exists(view.own.path(parent)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), old, None, new)
        if old == new or new.startswith(f"{old}/") or not os.path.lexists(view.path(old)):
            # The call changes nothing, or fails.
            call(view.resolve(old, Access.READ), view.path(new))
        elif not entries[-1].is_folder:
            view.move(old, new, takes_signal=True)
        elif not self._rename_atomically(call, entries, new):
            for place, is_folder in reversed(entries):
                with contextlib.suppress(FileExistsError, FileNotFoundError):
                    target = new + place.removeprefix(old)
                    if is_folder:
                        view.make_folder(target, os.mkdir)
                    else:
                        view.move(place, target)
            for place in (entry.place for entry in entries if entry.is_folder):
                view.remove_folder(place)

    def _rename_atomically(self, call: Function, entries: Sequence[Entry], new: str) -> bool:
        """Rename a folder, unless that concerns another worker or own versions; returns whether it has."""
        view, old = self.view, entries[-1].place
        with view.writers.locked():
            if not view.is_free(entries) or not view.is_plain(new) or view.writers.holder(new):
                return False
            call(old, new)
            for entry in entries:
                view.writers.release(entry.place)
                view.writers.claim(new + entry.place.removeprefix(old))
        return True

    def _link(self, call: Function, old: str, new: str) -> None:
        source, link = self.view.resolve(old, Access.READ), self.view.for_link(new)
        try:
            call(source, link)
        except OSError as error:
            if error.errno != errno.EXDEV or (source, link) == (old, new):
                raise
            shutil.copy2(source, link)

    def _symlink(self, original: Function, /, *args: Any, **kwargs: Any) -> None:
        if len(args) > 1 and self._is_script(args[:2], kwargs):
            with self.paused():
                place = self.view.locate(args[1], follows_link=False)
                args = (args[0], self.view.as_named(args[1], place, self.view.for_link(place)), *args[2:])
        original(*args, **kwargs)

    def _lock(self, original: Function, file: Any, /, *args: Any) -> Any:
        if not self._thread.is_ours:
            with self.paused():
                self.view.share(file if isinstance(file, int) else file.fileno())
        return original(file, *args)


class _Process:
    guard: Guard | None = None


def current() -> Guard | None:
    return _Process.guard


def paused() -> contextlib.AbstractContextManager[None]:
    """A context in which this thread uses files as they are."""
    return contextlib.nullcontext() if _Process.guard is None else _Process.guard.paused()


def writers_of(home: Path) -> Writers:
    """The record as this process of the worker with the folder `home` uses it."""
    root = os.environ.get(environment.DATA_ROOT)
    return Writers(home.parent.resolve(), int(os.environ[environment.WORKER]), os.path.realpath(root) if root else "")


def install(home: Path) -> None:
    """Guard this process of the worker with this folder, if its run protects the workers' files."""
    if os.environ.get(environment.OWN_FILES) and current() is None:
        view = FileView(home.parent.resolve() / home.name, Path.cwd(), writers_of(home))
        working_folders.adopt(view.home, view.own.path, view.writers.claim)
        view.writers.stage = PREPARATION
        Guard(view).install()
        os.environ[environment.GUARD] = json.dumps([str(view.home), os.getcwd()])
