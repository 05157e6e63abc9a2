"""Chooses the worker that evaluates a shared generator after the last step, and replaces it if it dies.

A worker's turn comes when no lower worker is still finishing, and none has posted that the model is evaluated. A peer
that cannot be read counts as dead, so a fault may repeat the evaluation but never drops it.
"""

import contextlib
from collections.abc import Callable

from degan.core.runtime.connect import fingerprint
from degan.core.runtime.final_average import POST_TTL_S
from peers import activity
from peers.board import Board, Wait
from peers.bus.interface import Bus
from peers.bus.states import state_layout
from peers.errors import BusError
from peers.membership.lease import live_leases

# Only for a worker that hangs and keeps its lease; a first evaluation of large images takes minutes on a CPU.
TIMEOUT_S = 1800.0


class FinalEvaluation:
    """One worker's side, after its last step `step`. `is_first` says whether its turn has come at once."""

    def __init__(self, bus: Bus, step: int, history: str = ""):
        self._bus = bus
        self._board = Board(bus, "finished", state_layout(fingerprint({"evaluated": step, "history": history}), {}))
        self._lower = [peer for peers in bus.servers for peer in peers if peer < bus.worker]
        self.is_first = not self._awaited() and not self._is_done()

    def ensure(self, evaluate: Callable[[], None], is_stopped: Callable[[], bool], log: Callable[[str], None]) -> None:
        """Wait for the evaluation, or call `evaluate` instead. The first worker calls this after its evaluation."""
        if not self.is_first:
            log("waiting until another worker has evaluated the final model")
            for _ in Wait(TIMEOUT_S):
                activity.current().note_waiting()
                if is_stopped():
                    return
                if not self._awaited() or self._is_done():
                    break
            if not self._is_done():
                log(f"no worker below {self._bus.worker} has evaluated the final model, so this one does")
                evaluate()
        with contextlib.suppress(BusError):
            self._board.post({}, keep_s=POST_TTL_S)

    def _awaited(self) -> bool:
        return any(lease.is_leaving for lease in live_leases(self._bus, self._lower).values())

    def _is_done(self) -> bool:
        return any(map(self._board.read_latest, self._lower))
