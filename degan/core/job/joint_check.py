"""Checks the claim that a worker has finished with the joint model; see `peers.membership.digests`.

A worker that finds a model with more work takes it. Each also records its digest, from which a launcher and the report
compare the workers that could not reach each other (`degan.storage.runs.final_weights`).
"""

from collections.abc import Callable
from typing import Any

import msgspec

from degan.core.job.hooks import Site
from degan.core.runtime import final_model
from degan.core.runtime.peer_runner import PeerRunner, weight_blocks, weight_magnitude
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.runs.final_weights import FinalWeights
from peers.errors import DisagreementError
from peers.membership import digests
from peers.types import Side
from peers.wording import names


def applies(settings: Experiment) -> bool:
    """Whether the mode promises equal weights. The sites of a study vote on their result instead."""
    mode = settings.mode
    if settings.seats or settings.max_workers == 1 or mode.is_own:
        return False
    if isinstance(mode, PartialExchange):
        return mode.ends_equal_but_for_rounding or (mode.exchange == "parameters" and mode.slack is not None)
    return isinstance(mode, Federated)


class JointCheck:
    """One worker's check, after its last step. `publish` writes its model, and a finish mark with these bytes."""

    def __init__(self, site: Site, runner: PeerRunner[Any], step: int, publish: Callable[[bytes], None]):
        self._workload, self._console = site.workload, site.console
        self._runner, self._step, self._publish = runner, step, publish
        self._history = site.history
        self._marks: dict[int, digests.Mark] = {}

    def run(self, save_yielded: Callable[[int], None]) -> str:
        """Returns why this worker's model is not the run's result; empty if it is."""
        try:
            self._compare()
        except DisagreementError as error:
            save_yielded(self._step)
            if error.peer is None or not self._take(error.peer):
                return str(error)
            self._console.warn_launcher(f"warning: {error}, and this worker has taken it")
        return ""

    def _take(self, peer: int) -> bool:
        workload, bus, theirs = self._workload, self._runner.bus, self._marks[peer]
        before = self._digest()
        final_model.take_from_worker(bus, workload.settings, workload.learner, workload.facts, peer)
        # With rounding, a peer's mark may have the digest of another replica.
        after = self._digest()
        if after != theirs.digest and (after == before or not self._runner.final_digest):
            return False
        self._history.health.adopt(weight_magnitude(workload.learner))
        # Only the first post on a board counts.
        bus.delete_board(final_model.BOARD)
        self._publish(msgspec.msgpack.encode(msgspec.structs.replace(theirs, incarnation=bus.incarnation)))
        self._record(theirs, (peer,))
        return True

    def _compare(self) -> None:
        side, bus = self._history.at_end(self._runner.meeting.pattern.roster.side()), self._workload.settings.bus
        is_ruined = self._history.health.is_ruined
        digest = self._runner.final_digest or self._digest()
        ours = digests.Mark.of(self._runner.bus.incarnation, side or Side({}), self._step, digest, is_ruined)
        self._publish(msgspec.msgpack.encode(ours) if side else b"")

        same: tuple[int, ...] = ()
        try:
            if side is not None and bus.keep_result_h:
                same = digests.compare(self._runner.bus, side, ours, self._read_marks, bus.lease_s, self._console.log)
        finally:
            self._record(ours, same)
        if same and not self._runner.final_digest:
            self._console.log(f"the final weights equal those of worker {names(same)}")

    def _digest(self) -> bytes:
        return digests.digest_of(weight_blocks(self._workload.learner))

    def _read_marks(self) -> dict[int, digests.Mark]:
        self._marks |= digests.decode_marks(final_model.final_marks(self._runner.bus, self._workload.settings))
        return self._marks

    def _record(self, mark: digests.Mark, same: tuple[int, ...]) -> None:
        equal = {peer for peer, one in self._marks.items() if one.digest == mark.digest}
        if unconfirmed := tuple(sorted(set(self._runner.company().lost) - equal)):
            self._console.log(f"lost before the end, and may have other weights: worker {names(unconfirmed)}")
        final = FinalWeights(self._step, mark.digest.hex(), mark.work, same, unconfirmed)
        self._console.record_weights(msgspec.to_builtins(final))
