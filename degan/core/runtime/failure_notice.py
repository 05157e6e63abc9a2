"""The notice by which a worker tells its peers that it has failed before the rendezvous, so that they do not wait.

It is a fixed sentence, without the error's text, which may quote the data. A study's relay outlives its experiments and
seats, so there the sentence names both, and a notice of others does not count.
"""

from __future__ import annotations

from degan.settings.schema.experiment import Experiment
from degan.storage.runs import provenance
from peers.bus.interface import Bus

FAILED = "its script has failed before degan.rounds; see its log"


def of(settings: Experiment, worker: int) -> str:
    """The notice of a worker."""
    if settings.security.study is None:
        return FAILED
    return (
        f"{FAILED} (seat {provenance.seats_of(settings)[worker]}, experiment {provenance.experiment_digest(settings)})"
    )


def failed_peers(bus: Bus, settings: Experiment) -> list[int]:
    """The peers that had this notice when the bus last read their leases."""
    return [peer for peer, line in bus.with_notice().items() if line == of(settings, peer)]
