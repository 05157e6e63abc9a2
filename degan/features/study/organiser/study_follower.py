"""A study on the dashboard: its queue, and a mirrored run for each submitted experiment."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from markupsafe import Markup

from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import experiments, queue_status, study_folder
from degan.features.study.organiser.commands import Overview
from degan.features.study.organiser.study_mirror import StudyMirror
from degan.features.study.relay.relay_queue import DROPPED_OUT
from degan.features.study.status.study_run import run_of
from degan.reports.blocks import Cell, Row, Table
from degan.reports.page import render_blocks
from degan.settings import Experiment
from launch.dashboard.follower import Follower
from launch.status import remote
from launch.status.remote_run import RemoteRun

TONES = {
    "finished": "good",
    "blocked": "bad",
    queue_status.STATE_LABELS["waiting"]: "doubt",
    "-": "none",
} | dict.fromkeys(DROPPED_OUT, "bad")


class StudyFollower(Follower):
    def __init__(self, file: str, home: Path) -> None:
        # The states of an experiment's sites when it was last mirrored after its end.
        self._final_site_states: dict[int, object] = {}
        super().__init__(file, home)

    def note(self, look: Mapping[str, Any]) -> None:
        # In a study with a queue, the file's own run exists only if sites have used `degan join`.
        if None in self._folders or experiments.has_records(look) or not organiser.submissions(self._file):
            super().note(look)

    def mirror_experiments(self) -> None:
        """Read the queue, and mirror the experiments that may have changed, the newest first. Raises UsageError."""
        if not organiser.has_queue(self._file):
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

    def _open_run(self) -> RemoteRun:
        return run_of(self._file)

    def _open_mirror(self, number: int | None, settings: Experiment) -> StudyMirror:
        mirror = StudyMirror(self.folder.with_name(settings.name), settings, self._digests(number))
        if number is not None:
            experiments.restore_site_reports(organiser.submission(self._file, number), settings, mirror.folder)
        return mirror

    def _digests(self, number: int | None) -> dict[str, str]:
        if number is not None:
            return experiments.digests_of(self._file, number)
        if study_folder.organiser_settings(self._file) is None:
            return {}
        return study_folder.digests(study_folder.inputs_of(study_folder.folder_of(self._file, None), self._file))


def html_of_queue(study: str, overview: Overview) -> Markup:
    """Render the table of `degan status` with the newest experiment first, and the notes below."""
    (head, *texts), notes = queue_status.table_of(overview)
    rows: list[Row] = [
        [
            number,
            *(Cell(word, css=TONES.get(word, "")) for word in states),
            Cell(settings, css="" if settings else "none"),
        ]
        for number, *states, settings in reversed(texts)
    ]
    table = Table([*head[:-1], Cell(head[-1], css="left")], rows, f"The queue of {study}", css="stacked")
    return render_blocks([table, Table((), [[note] for note in notes], css="notes") if notes else None])
