"""Fetches the final model that a degan 0.1 site left at the relay, for an upgraded site that missed the end.

Those sites wrote no finish mark, and their fingerprint describes the data in an earlier format.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable
from typing import Any

import degan.settings
from degan.core.job.workload import Workload
from degan.core.runtime import final_model
from degan.core.runtime.connect import fingerprint
from degan.data.pixels import WIDE_KINDS
from degan.settings.schema.data import Own
from degan.settings.security import LEGACY_STUDY_PREFIX
from degan.storage.artifacts.checkpoints import STUDY
from peers.bus.interface import Bus
from peers.errors import BusError
from peers.wire.header import VERSION


def take(bus: Bus, workload: Workload, prepare: Callable[[], object] | None) -> final_model.ModelOrigin | None:
    """Like `degan.core.runtime.final_model.take`; always None in a study that a later version created."""
    if not (workload.settings.security.study or "").startswith(LEGACY_STUDY_PREFIX):
        return None

    incarnations = {}
    for peer in set(range(workload.settings.workers)) - {bus.worker}:
        with contextlib.suppress(BusError):
            incarnations[peer] = bus.latest_incarnation(peer)
    publishers = {peer: incarnation for peer, incarnation in sorted(incarnations.items()) if incarnation}
    return final_model.take_from(
        bus, workload.settings, publishers, fingerprint(_legacy_agreed_values(workload)), workload.learner, prepare
    )


def _legacy_agreed_values(workload: Workload) -> dict[str, Any]:
    agreed = {key: value for key, value in degan.settings.agreed(workload.settings).items() if key != STUDY}
    facts = dict(workload.facts)
    summary = workload.found
    names = list(workload.classes)
    if isinstance(workload.settings.data.split, Own):
        digest = hashlib.sha256("\n".join(names).encode()).hexdigest()
        facts["data (classes)"] = names if len(names) <= 20 else f"{len(names)} of sha256 {digest}"
        facts["data (channels)"] = summary.channels
        # The stored fingerprint has these exact words.
        facts |= {f"data (range of {kind})": summary.scales.get(kind, "no such pictures") for kind in WIDE_KINDS}
    return agreed | facts | {"protocol": VERSION} | workload.learner.facts
