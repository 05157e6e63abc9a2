"""Mirrors a remote run into a temporary run folder, so that the dashboard shows it like any other.

The statistics start when the dashboard does. The complete records and the images stay on the hosts.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.storage.runs import lock
from launch.status import remote
from launch.status.mirror import Mirror

LOOK_S = 2.0


class Follower:
    """Follows one run until `close`.

    Args:
        file: the experiment, whose `peers` name the nodes.
        home: gets a folder with the run's name.

    Raises:
        UsageError: the file names no nodes, or they cannot be queried.
    """

    def __init__(self, file: str, home: Path) -> None:
        self._file = file
        settings = remote.settings_of(file)
        self.folder = home / settings.name
        self._lock = threading.Lock()
        self._is_closed = False
        # Locks the folder while a worker is connected, so that the run is shown as running.
        self._holding = contextlib.ExitStack()
        (first,) = remote.looks(file)
        self._mirror = Mirror(self.folder, settings)
        self.note(first)
        threading.Thread(target=self._follow, daemon=True).start()

    def close(self) -> None:
        """Stop writing, so that the folder can be removed."""
        with self._lock:
            self._is_closed = True
            self._holding.close()

    def _follow(self) -> None:
        while not self._is_closed:
            with contextlib.suppress(UsageError):
                for found in remote.looks(self._file, LOOK_S):
                    if self._is_closed:
                        return
                    self.note(found)
            time.sleep(LOOK_S)

    def note(self, found: Mapping[str, Any]) -> None:
        """Record what is new in a snapshot."""
        with self._lock:
            if not self._is_closed:
                self._note(found)

    def _note(self, found: Mapping[str, Any]) -> None:
        if all(one["state"] in remote.AWAY for one in found["workers"]):
            self._holding.close()
        elif not lock.is_held(self.folder):
            self._holding.enter_context(lock.held(self.folder, lambda warning: None))
        self._mirror.note(found)
