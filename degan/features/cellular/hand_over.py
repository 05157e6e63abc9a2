"""A cell publishes its networks, whose generators the organiser combines into a mixture. A late cell trains on."""

from degan.core.job.hand_over import HandOver
from degan.storage.runs.provenance import RESULT
from peers.bus.interface import Bus


class CellHandOver(HandOver):
    def _publish_site_model(self, bus: Bus) -> None:
        self._publish(bus, self._workload.learner, {}, RESULT)
        self._mark(bus, {})
