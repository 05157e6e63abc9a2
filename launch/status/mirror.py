"""Mirrors what the workers publish at their nodes into a run folder, which pages and tables read like any other."""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

import degan.settings
from degan.errors import without_passwords
from degan.features.study.records import sites
from degan.reports.labels import Labels
from degan.settings import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.folder import METRICS, SETTINGS, STATS
from degan.utils.atomic import write_atomically
from degan.utils.logs import LOG, add_timestamps
from launch.status import remote


class Mirror:
    """Writes the snapshots of `launch.status.remote` into a folder, which may already hold earlier snapshots.

    Args:
        digests: the digests of a study's code and initial weights; see `degan.features.study.records.sites.Study`.
    """

    def __init__(self, folder: Path, settings: Experiment, digests: Mapping[str, str] | None = None) -> None:
        self.folder = folder
        self._settings = settings
        self._digests = dict(digests or {})
        self._labels = Labels.of(settings)
        # The last recorded state by worker, and the last recorded step by (worker, metric); "" means the statistics.
        self._states: dict[int, str] = {}
        self._last_steps: dict[tuple[int, str], int] = {}
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / SETTINGS, without_passwords(degan.settings.dump(settings)))
        if settings.security.study is not None:
            # These files identify a site by its number, which may now belong to another site.
            for path in (folder / METRICS, *folder.glob(f"w[0-9]*/{STATS}")):
                path.unlink(missing_ok=True)
        (folder / METRICS).touch()

    def note(self, look: Mapping[str, Any]) -> None:
        """Record what is new in a snapshot."""
        if self._settings.security.study is not None:
            self._record_sites(look)
        for status in look["workers"]:
            worker = status["worker"]
            state = status["state"]
            why = status["why"]
            if self._states.get(worker) != state:
                self._states[worker] = state
                _append(
                    self.folder / LOG,
                    add_timestamps(f"{self._labels.short(worker)}: {state}{f' ({why})' if why else ''}"),
                )
            if self._is_new(worker, "", status["stats"]):
                _append(self.folder / f"w{worker}" / STATS, json.dumps(status["stats"]) + "\n")
            for name, line in status["metrics"].items():
                self._record_metric(worker, name, line)

    def _record_sites(self, snapshot: Mapping[str, Any]) -> None:
        before = sites.read(self.folder)
        # A newly created relay has no reports, and a new seat overwrites the report in its slot.
        stored = {site.name: site for site in before.sites if site.report} if before else {}
        site_records = remote.sites_of(snapshot)
        restored = [site.name in stored and _is_lost(stored[site.name], site) for site in site_records]
        site_records = [
            msgspec.structs.replace(stored[site.name], worker=site.worker) if is_restored else site
            for site, is_restored in zip(site_records, restored, strict=True)
        ]
        site_records = remote.with_service_states(sites.mark_mismatches(site_records, self._settings), snapshot)
        for site in itertools.compress(site_records, restored):
            for name, line in site.report.metrics.items() if site.report else ():
                self._record_metric(site.worker, name, line | {"worker": site.worker})

        if (study := sites.Study(site_records, self._digests, provenance.experiment_digest(self._settings))) != before:
            sites.write(self.folder, study)

    def _record_metric(self, worker: int, name: str, line: dict[str, Any]) -> None:
        if self._is_new(worker, name, line):
            _append(self.folder / METRICS, json.dumps(line) + "\n")

    def _is_new(self, worker: int, name: str, line: dict[str, Any]) -> bool:
        step = line.get("step")
        if not isinstance(step, int) or self._last_steps.get((worker, name)) == step:
            return False
        self._last_steps[worker, name] = step
        return True


def _is_lost(stored: sites.SiteRecord, current: sites.SiteRecord) -> bool:
    """Whether the relay no longer has a site's report, and has no newer record from that site."""
    if current.state in ("missing", "no answer"):
        return True
    if current.state not in remote.DISCONNECTED or current.report or current.step > stored.step:
        return False
    return (
        current.provenance is not None
        and stored.provenance is not None
        and current.provenance.terms == stored.provenance.terms
    )


def _append(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    with open(path, "a", encoding="utf-8") as file:
        file.write(text)
