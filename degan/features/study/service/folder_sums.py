"""Rebuilds a site's record of exact sums from the run folders of its service."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

import degan.settings
from degan.errors import UsageError
from degan.features.secure_sum import differences
from degan.features.secure_sum.differences import Contribution, Kind, labelled_contents, samples_of
from degan.features.secure_sum.sum_record import SumRecord
from degan.features.study.service.admission import ServiceSite
from degan.features.study.site import policy
from degan.migrations import services
from degan.settings.loading import FILE
from degan.utils.logs import Log


class _History(msgspec.Struct):
    classes: list[str]
    entries: list[tuple[str, str, int, bool]]
    validation: list[str] = []
    pixels: dict[str, str] = {}


def record_once(site: ServiceSite, log: Log) -> None:
    """As `record`, unless that has succeeded for this folder."""
    marker = site.folder.path / services.RECORDED
    if not marker.exists() and record(site, log):
        with contextlib.suppress(OSError):
            marker.touch()


def record(site: ServiceSite, log: Log) -> bool:
    """Add the sums that the service's folder shows to the record. Returns whether that has succeeded."""
    if not differences.is_guarded(site.settings):
        return True
    try:
        for contribution in (*_statistics_sums(site), *_contributions(site)):
            SumRecord().add(contribution)
    except (UsageError, OSError) as error:
        log.warn(f"warning: new sums are not compared with those of earlier experiments: {error}")
        return False
    return True


def _statistics_sums(site: ServiceSite) -> list[Contribution]:
    cohort = services.statistics_cohort(site.folder.path)
    if cohort is None:
        return []
    bare = Contribution.of(site.settings, site.invited.worker, "statistics", is_masked=True)
    seats = tuple(sorted({*bare.seats, *cohort}))
    return [msgspec.structs.replace(bare, experiment="an earlier request", cohort=cohort, seats=seats)]


def _contributions(site: ServiceSite) -> Iterator[Contribution]:
    for home in sorted(site.folder.path.glob("[0-9]*/w[0-9]*")):
        # The settings may need the experiment's code, so they are read as plain values.
        with contextlib.suppress(OSError, UsageError, LookupError, TypeError, AttributeError):
            values = degan.settings.parse((home.parent / FILE).read_text(encoding="utf-8"))
            if (contribution := _of_run(site, home, values)) is not None:
                yield contribution


def _of_run(site: ServiceSite, home: Path, values: dict[str, Any]) -> Contribution | None:
    privacy = values.get("privacy") or {}
    names = [url.partition("#")[2] or str(worker) for worker, url in enumerate(values["peers"])]
    seats = tuple(sorted(names[: len(names) - len(values["run"].get("test_sites") or ())]))
    has_total = (home / "sums.safetensors").exists()
    has_masked_rounds = privacy.get("secure_sum") in (policy.ALL, len(seats)) and any(home.glob("checkpoints/[0-9]*"))
    if privacy.get("epsilon") or not (has_total or has_masked_rounds):
        return None

    kind: Kind = "sums" if has_total else "updates"
    bare = Contribution.of(site.settings, site.invited.worker, kind, bool(privacy.get("secure_sum")))
    contribution = msgspec.structs.replace(bare, experiment=values["name"], seats=seats, cohort=seats)
    with contextlib.suppress(OSError, msgspec.DecodeError):
        history = msgspec.json.decode((home / "samples.json").read_bytes(), type=_History)
        trained = samples_of(labelled_contents(history, is_trained=True)) if has_total else None
        return msgspec.structs.replace(contribution, samples=trained, data=samples_of(labelled_contents(history)))
    return contribution
