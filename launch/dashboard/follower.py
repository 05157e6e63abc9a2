"""Mirrors a remote run into a temporary run folder, so that the dashboard shows it like any other.

The statistics start when the dashboard does. The complete records and the images stay on the hosts.
"""

import contextlib
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from markupsafe import Markup

from degan.errors import UsageError
from degan.settings import Experiment, default_file
from degan.storage.runs import lock
from launch.status import remote
from launch.status.mirror import Mirror
from launch.status.remote_run import RemoteRun

LOOK_S = 2.0


class _LiveFolder:
    """A mirrored run, whose folder is locked while a worker is connected, so that it is shown as running."""

    def __init__(self, mirror: Mirror, settings: Experiment) -> None:
        self.settings = settings
        self._mirror = mirror
        self.folder_lock = contextlib.ExitStack()

    def note(self, look: Mapping[str, Any]) -> None:
        if all(one["state"] in remote.DISCONNECTED for one in look["workers"]):
            self.folder_lock.close()
        elif not lock.is_held(self._mirror.folder):
            self.folder_lock.enter_context(lock.held(self._mirror.folder, lambda warning: None))
        self._mirror.note(look)


class Follower:
    """Follows the run of a file until `close`.

    Args:
        file: the experiment, whose `peers` name the nodes.
        home: the parent of the mirrored run folders, which are named after their runs.

    Attributes:
        queue: HTML that the dashboard shows above the runs; empty unless a subclass sets it.

    Raises:
        UsageError: the file names no nodes, or they cannot be queried.
    """

    def __init__(self, file: str, home: Path) -> None:
        self._file = file
        run = self._open_run()
        self._settings = run.settings
        self.folder = home / self._settings.name
        self.queue = Markup()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        # By experiment number; None is the run that the file itself describes.
        self._folders: dict[int | None, _LiveFolder] = {}
        (first,) = run.looks()
        self.note(first)
        threading.Thread(target=self._follow, daemon=True).start()

    def close(self) -> None:
        """Stop writing, so that the folders can be removed."""
        with self._lock:
            self._closed.set()
            for one in self._folders.values():
                one.folder_lock.close()

    def _follow(self) -> None:
        while not self._closed.is_set():
            with contextlib.suppress(UsageError):
                for snapshot in self._open_run().looks(LOOK_S):
                    if self._closed.is_set():
                        return
                    self.note(snapshot)
                    self.mirror_experiments()
            self._closed.wait(LOOK_S)

    def note(self, look: Mapping[str, Any]) -> None:
        """Record what is new in a snapshot of the run that the file itself describes."""
        self._mirror_snapshot(None, self._settings, look)

    def mirror_experiments(self) -> None:
        """Mirror other runs that belong to the file; called after each snapshot. Raises UsageError."""

    def _mirror_snapshot(self, number: int | None, settings: Experiment, snapshot: Mapping[str, Any]) -> None:
        with self._lock:
            if self._closed.is_set():
                return
            if number not in self._folders:
                self._folders[number] = _LiveFolder(self._open_mirror(number, settings), settings)
            self._folders[number].note(snapshot)

    def _open_run(self) -> RemoteRun:
        return RemoteRun(self._file, default_file.load_without_code(self._file))

    def _open_mirror(self, number: int | None, settings: Experiment) -> Mirror:
        return Mirror(self.folder, settings, records_ends=True)
