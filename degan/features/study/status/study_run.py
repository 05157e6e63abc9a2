"""An experiment of a study, watched and stopped through the relay."""

from collections.abc import Mapping, Sequence
from typing import Any

from degan.errors import UsageError
from degan.features.study.organiser import study_folder
from degan.features.study.records.sites import Study
from degan.features.study.reports import study_table
from degan.features.study.status import snapshots
from degan.settings import default_file
from degan.storage.runs import polled
from launch.status import remote_table
from launch.status.remote_run import RemoteRun
from launch.status.watch import Snapshot
from peers.bus.redis.observer import NodeStatus
from peers.bus.redis.tls import Access


def run_of(file: str) -> RemoteRun:
    """The run in an experiment file: a `StudyRun` for the file of an organiser or a site. Raises UsageError."""
    settings = study_folder.organiser_settings(file) or default_file.load_without_code(file)
    if settings.security.study is None:
        return RemoteRun(file, settings)
    return StudyRun(file, settings)


class StudyRun(RemoteRun):
    """The settings are those of the study's file, or of an experiment that was submitted to its study."""

    is_leader = True

    def describe(self, look: dict[str, Any], width: int) -> Snapshot:
        """With the states that the sites' services report, and the sites' results below the table."""
        sites = snapshots.current_sites(look)
        workers = [one | {"state": site.state} for one, site in zip(look["workers"], sites, strict=True)]
        text, _, summary, is_over = super().describe(look | {"workers": workers}, width)

        if any(one["metrics"] or one["report"] or one["provenance"] for one in workers):
            results = study_table.build_table(Study(sites), remote_table.records_of(look, self.settings), self.settings)
            text += f"\n\n{results.markdown().rstrip()}"
        # The sites may return, even after days.
        has_result = any(site.state in ("finished", polled.OTHER_MODEL) for site in sites)
        return Snapshot(text, look, summary, is_over and has_result)

    def ask_to_stop(self) -> list[int]:
        asked = super().ask_to_stop()
        if not asked:
            # An unreachable relay shows no site, although the sites may still be training.
            (look,) = self.looks()
            for one in look["workers"]:
                if one["why"]:
                    raise UsageError(one["why"])
        return asked

    def _seen(self, statuses: Sequence[NodeStatus], joined: Mapping[int, NodeStatus]) -> dict[str, Any]:
        return snapshots.seen(self.settings, statuses, joined)

    def _login(self) -> tuple[Access, bytes | None]:
        """The organiser's, if the study's folder is beside the file."""
        passwords = study_folder.folder_of(self.file, None) / study_folder.PASSWORDS
        if self.settings.security.folder is None and passwords.is_file():
            return study_folder.organiser_login(self.file)
        return super()._login()
