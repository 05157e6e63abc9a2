"""The organiser's folder that mirrors the snapshots of `degan.features.study.status.snapshots`."""

import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from degan.features.study.records import sites
from degan.features.study.records.sites import SiteRecord
from degan.features.study.status.snapshots import sites_of, with_service_states
from degan.settings import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.folder import METRICS, STATS
from launch.status import remote
from launch.status.mirror import Mirror


class StudyMirror(Mirror):
    """Also writes `sites.json`. For `digests`, see `sites.Study`."""

    def __init__(self, folder: Path, settings: Experiment, digests: Mapping[str, str]) -> None:
        # These files identify a site by its number, which may now belong to another site.
        for path in (folder / METRICS, *folder.glob(f"w[0-9]*/{STATS}")):
            path.unlink(missing_ok=True)
        super().__init__(folder, settings)
        self._settings = settings
        self._digests = dict(digests)

    def note(self, look: Mapping[str, Any]) -> None:
        self._record_sites(look)
        super().note(look)

    def _record_sites(self, snapshot: Mapping[str, Any]) -> None:
        before = sites.read(self.folder)
        # A newly created relay has no reports, and a new seat overwrites the report in its slot.
        stored = {site.name: site for site in before.sites if site.report or site.state == "finished"} if before else {}
        site_records = sites_of(snapshot)
        restored = [site.name in stored and _is_lost(stored[site.name], site) for site in site_records]
        site_records = [
            msgspec.structs.replace(stored[site.name], worker=site.worker) if is_restored else site
            for site, is_restored in zip(site_records, restored, strict=True)
        ]
        site_records = with_service_states(sites.mark_mismatches(site_records, self._settings), snapshot)
        for site in itertools.compress(site_records, restored):
            for name, line in site.report.metrics.items() if site.report else ():
                self._record_metric(site.worker, name, line | {"worker": site.worker})

        if (study := sites.Study(site_records, self._digests, provenance.experiment_digest(self._settings))) != before:
            sites.write(self.folder, study)


def _is_lost(stored: SiteRecord, current: SiteRecord) -> bool:
    """Whether the relay no longer has a site's report, and has no newer record from that site."""
    if current.state in ("missing", "no answer"):
        return True
    new, old = current.report, stored.report
    # A site that has lost its folder replaces a lost report by one without metrics.
    is_substitute = new is not None and old is not None and bool(old.metrics) and not (new.metrics or new.has_failed)
    if current.state not in remote.DISCONNECTED or (new and not is_substitute) or current.step > stored.step:
        return False
    return (
        current.provenance is not None
        and stored.provenance is not None
        and current.provenance.terms == stored.provenance.terms
    )
