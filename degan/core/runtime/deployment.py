"""The rules for meeting peers and finding their results, which depend on who runs the workers and the nodes.

The classes here are for workers that one user starts, on nodes where a later run may reuse the name of an earlier one.
`degan.assemble.deployment_of` chooses subclasses if each worker has its own operator and the nodes outlive the run.
"""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from degan.core.runtime import final_model
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Learner
from degan.training.learner.total import Total
from peers.bus.interface import Bus
from peers.membership.lease import live_leases

# A fixed sentence, without the error's text, which may quote the data.
FAILED = "its script has failed before degan.rounds; see its log"


class Contributors:
    """Decides whose contributions the total of a `degan.core.runtime.sums.SumOverSites` has: here those of all workers.

    Attributes:
        may_omit: whether a total may lack a seat's contribution, so that adding the contributions again could give
            another total.
    """

    may_omit = False

    def __init__(self, settings: Experiment):
        self._settings = settings

    def begin(self, has_total: bool, sees_all: bool) -> None:
        """Called before the rendezvous; `sees_all` if this worker can read all others. Raises BusError, UsageError."""

    def proposed(self) -> list[int]:
        """The workers whose contributions this worker would add now."""
        return list(range(self._settings.workers))

    def are_agreed(self, workers: list[int], incarnations: Mapping[int, str]) -> bool:
        """Whether this worker may add the contributions of the `proposed` workers, which it has. Raises BusError."""
        return True

    def check_saved(self, what: str, saved: Total, fetch_theirs: Callable[[], Total | None]) -> None:
        """Raise UsageError if a saved total has other contributors than that of a peer."""

    def end(self, total: Total) -> None:
        """Called with the total that this worker trains with. Raises UsageError."""


class BundleDelivery:
    """How the bundles of `degan.core.runtime.final_exchange` reach their readers: here only workers that have met."""

    def publish(self, bus: Bus, post: Callable[[dict[str, Any]], None], shape: dict[str, Any]) -> None:
        """Call `post` with the fields to add to a bundle; `shape` has those for a reader without data."""
        post({})

    def publishers(self, bus: Bus) -> dict[int, str]:
        """The incarnations of peers whose bundles count even if this worker has never met them."""
        return {}

    def gives_up(self, bus: Bus, is_leaving: bool, missing: str) -> bool:
        """Whether the worker ends without the bundles of the `missing` workers. May raise StopRequestedError."""
        return is_leaving


class Deployment:
    """The rules of one worker.

    Attributes:
        mark_ttl_s: how long a finish mark lasts; 0 to write none.
        notice_ttl_s: how long a `failure_notice` lasts, if its worker withdraws it at the next start; else None.
        changed: see `peers.membership.rendezvous.Rendezvous`.
        may_stop_others: whether a stop request ends the run for all workers; otherwise only this worker leaves.
        reuses_names: whether the nodes may hold the result of another run with the same name and settings.
    """

    may_stop_others = True
    reuses_names = True

    def __init__(self, settings: Experiment):
        self._settings = settings
        self.mark_ttl_s = settings.bus.keep_result_h * 3600
        self.notice_ttl_s: int | None = None
        self.changed: Collection[str] | None = None
        self.bundles = BundleDelivery()

    def failure_notice(self, worker: int) -> str:
        """The notice by which a worker that has failed before the rendezvous tells its peers not to wait."""
        return FAILED

    def failed(self, bus: Bus) -> list[int]:
        """The peers that had this notice when the bus last read their leases."""
        return [peer for peer, line in bus.get_notices().items() if line == self.failure_notice(peer)]

    def absent(self, bus: Bus, learner: Learner) -> Collection[int]:
        """The workers that are known not to start."""
        # A learner with a loop of its own has a long timeout, so a peer that was refused is not awaited.
        return () if learner.own_pass is None else bus.get_notices()

    def watch(self, bus: Bus, is_awaited: bool = True) -> Callable[[], Collection[int]]:
        """What a waiting worker polls, as `final_model.FinishWatch`; `is_awaited` if peers wait for its steps."""
        return final_model.FinishWatch(bus, self._settings) if is_awaited else tuple

    def contributors(self, bus: Bus, fingerprint: bytes, home: Path | None) -> Contributors:
        """The rule for a sum before training, in a run with this fingerprint; `home` is the worker's folder."""
        return Contributors(self._settings)

    def take(
        self,
        bus: Bus,
        learner: Learner,
        facts: dict[str, Any],
        prepare: Callable[[], object] | None = None,
        board: str = final_model.BOARD,
    ) -> final_model.ModelOrigin | None:
        """As `final_model.take`, but None while a run of this name is training."""
        if self.reuses_names and any(lease.is_training for lease in live_leases(bus).values()):
            return None
        return final_model.take(bus, self._settings, learner, facts, prepare, board)
