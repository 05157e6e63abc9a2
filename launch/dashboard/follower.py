"""Mirrors a remote run into a temporary run folder, so that the dashboard shows it like any other.

The statistics start when the dashboard does. The complete records and the images stay on the hosts.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from markupsafe import Markup

from degan.errors import UsageError
from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import experiments, study_folder
from degan.settings import Experiment
from degan.storage.runs import lock
from launch.dashboard.queue_table import html_of_queue
from launch.status import remote
from launch.status.mirror import Mirror

LOOK_S = 2.0


class _LiveFolder:
    """A mirrored run, whose folder is locked while a worker is connected, so that it is shown as running."""

    def __init__(self, folder: Path, settings: Experiment, digests: Mapping[str, str]) -> None:
        self.settings = settings
        self._mirror = Mirror(folder, settings, digests)
        self.folder_lock = contextlib.ExitStack()

    def note(self, look: Mapping[str, Any]) -> None:
        if all(one["state"] in remote.DISCONNECTED for one in look["workers"]):
            self.folder_lock.close()
        elif not lock.is_held(self._mirror.folder):
            self.folder_lock.enter_context(lock.held(self._mirror.folder, lambda warning: None))
        self._mirror.note(look)


class Follower:
    """Follows the run of a file, and each submitted experiment of a study, until `close`.

    Args:
        file: the experiment, whose `peers` name the nodes.
        home: the parent of the mirrored run folders, which are named after their runs.

    Attributes:
        queue: the study's queue as last read; empty without submitted experiments.

    Raises:
        UsageError: the file names no nodes, or they cannot be queried.
    """

    def __init__(self, file: str, home: Path) -> None:
        self._file = file
        self._settings = remote.settings_of(file)
        self.folder = home / self._settings.name
        self.queue = Markup()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        # By experiment number; None is the run that the file itself describes.
        self._folders: dict[int | None, _LiveFolder] = {}
        # The states of an experiment's sites when it was last mirrored after its end.
        self._final_site_states: dict[int, object] = {}
        (first,) = remote.looks(file)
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
                for snapshot in remote.looks(self._file, LOOK_S):
                    if self._closed.is_set():
                        return
                    self.note(snapshot)
                    self.mirror_experiments()
            self._closed.wait(LOOK_S)

    def note(self, look: Mapping[str, Any]) -> None:
        """Record what is new in a snapshot of the run that the file itself describes."""
        # In a study with a queue, the file's own run exists only if sites have used `degan join`.
        if None in self._folders or experiments.has_records(look) or not organiser.submissions(self._file):
            self._mirror_snapshot(None, self._settings, look)

    def mirror_experiments(self) -> None:
        """Read the queue, and mirror the experiments that may have changed, the newest first. Raises UsageError."""
        if not organiser.submissions(self._file):
            return
        overview = organiser.overview(self._file)
        self.queue = html_of_queue(self._settings.name, overview)
        if overview.why:
            return
        for progress in reversed([one for one in overview.experiments if one.submission.kind == TRAIN]):
            number = progress.submission.number
            if experiments.has_begun(progress) and self._final_site_states.get(number) != progress.sites:
                live_folder = self._folders.get(number)
                settings = live_folder.settings if live_folder else organiser.settings_of(self._file, number)
                snapshot = experiments.snapshot(self._file, progress, settings)
                self._mirror_snapshot(number, settings, snapshot)
                is_idle = all(one["state"] in remote.DISCONNECTED for one in snapshot["workers"])
                self._final_site_states[number] = progress.sites if progress.is_over and is_idle else None

    def _mirror_snapshot(self, number: int | None, settings: Experiment, snapshot: Mapping[str, Any]) -> None:
        with self._lock:
            if self._closed.is_set():
                return
            if number not in self._folders:
                folder = self.folder.with_name(settings.name)
                self._folders[number] = _LiveFolder(folder, settings, self._digests(number))
                if number is not None:
                    experiments.restore_site_reports(settings, folder)
            self._folders[number].note(snapshot)

    def _digests(self, number: int | None) -> dict[str, str]:
        if number is not None:
            return experiments.digests_of(self._file, number)
        if study_folder.organiser_settings(self._file) is None:
            return {}
        return study_folder.digests(study_folder.inputs_of(study_folder.folder_of(self._file, None), self._file))
