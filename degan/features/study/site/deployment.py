"""The rules of a study's sites: each has its own operator, and the relay outlives experiments and seats.

A finish mark outlives the model that it points to. Sites that see it wait until a finished site offers the model again,
and do not train a second one. A bundle has a mark too, so a site that comes after the others have finished finds their
bundles, and so does the organiser.
"""

import math
import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from degan.core.runtime import final_model
from degan.core.runtime.deployment import FAILED, BundleDelivery, Contributors, Deployment
from degan.core.runtime.final_model import StopRequestedError
from degan.features.study.site.contributors_vote import served_contributors
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.provenance import MARK_TTL_S
from degan.training.learner.protocol import Learner
from degan.utils import service_terms
from degan.utils.command_names import INVITED
from peers.bus.interface import Bus


class StudyDeployment(Deployment):
    """The rules of one site."""

    may_stop_others = False
    # A mark names its experiment, which a study trains only once.
    reuses_names = False

    def __init__(self, settings: Experiment):
        super().__init__(settings)
        self.mark_ttl_s = MARK_TTL_S
        self.notice_ttl_s = math.ceil(settings.connect_timeout_s)
        self.changed = os.environ.get(INVITED, "").split()
        self.bundles = MarkedBundles(settings)

    def failure_notice(self, worker: int) -> str:
        """Names the seat and the experiment, so that a notice of earlier ones does not count."""
        seat = provenance.seats_of(self._settings)[worker]
        return f"{FAILED} (seat {seat}, experiment {provenance.experiment_digest(self._settings)})"

    def absent(self, bus: Bus, learner: Learner) -> Collection[int]:
        """A site that was refused is still awaited, because it may start again."""
        return service_terms.absent_workers()

    def watch(self, bus: Bus, is_awaited: bool = True) -> Callable[[], Collection[int]]:
        """Returns the sites that have finished, and raises StopRequestedError if the organiser stops the study."""
        finish = final_model.FinishWatch(bus, self._settings)

        def watch() -> Collection[int]:
            if bus.is_stop_requested:
                raise StopRequestedError("the organiser has stopped the study")
            finish()
            return finish.marks.keys()

        return watch

    def contributors(self, bus: Bus, fingerprint: bytes, home: Path | None) -> Contributors:
        if service_terms.is_served():
            return served_contributors(self._settings, bus, fingerprint, home)
        return super().contributors(bus, fingerprint, home)


class MarkedBundles(BundleDelivery):
    """Bundles that finish marks point to, and from which the organiser can build the networks."""

    def __init__(self, settings: Experiment):
        self._settings = settings

    def publish(self, bus: Bus, post: Callable[[dict[str, Any]], None], shape: dict[str, Any]) -> None:
        post(shape)
        final_model.mark(bus, self._settings, ttl_s=MARK_TTL_S)

    def publishers(self, bus: Bus) -> dict[int, str]:
        return {peer: one for peer, one in final_model.marks(bus, self._settings).items() if peer != bus.worker}

    def gives_up(self, bus: Bus, is_leaving: bool, missing: str) -> bool:
        """A site that stops does not finish, because its local networks must not be mistaken for the result."""
        if is_leaving or bus.is_stop_requested:
            raise StopRequestedError(f"the bundle of worker {missing} has not come yet")
        return False
