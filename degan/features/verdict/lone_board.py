"""The exchange of lone models after a run with `run.cross_test`.

A site trains its lone model (the baseline without peers) after it has left the run, which may take hours. Meanwhile it
posts a heartbeat on the board `lone_state`; then it posts the model on `lone_model`, if it shares one, and a final
state. A site waits for a peer only while that peer shows signs of life, so an absent site delays nobody.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from degan.core.runtime import final_model
from degan.core.runtime.connect import BRIEF_TIMEOUT_S, agreed_values, fingerprint
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.provenance import LONE_MODEL, LONE_STATE
from degan.training.learner.protocol import Learner
from peers.board import Board, Wait
from peers.bus.interface import Bus
from peers.bus.states import state_layout
from peers.errors import PeersError
from peers.membership.lease import heartbeat_s, live_leases

MAX_POLL_S = 1.0
TRAINING, SHARED, WITHHELD = "training", "shared", "withheld"


class LoneBoard:
    """One site's part in the exchange.

    Args:
        bus: a bus that follows all other training workers.
        learner: a scratch learner, into which each model is loaded.
        facts: the values other than settings on which all workers agree.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        bus: Bus,
        settings: Experiment,
        learner: Learner,
        facts: dict[str, Any],
        now: Callable[[], float] = time.monotonic,
    ):
        self._bus, self._settings, self._learner, self._facts = bus, settings, learner, facts
        self._now = now
        self._fingerprint = fingerprint(agreed_values(settings, learner, facts))
        self._states = Board(bus, LONE_STATE, state_layout(self._fingerprint, {}), kept=2)

    @contextlib.contextmanager
    def announcing(self) -> Iterator[None]:
        """Post heartbeats during this context, so that the other sites wait for this site's lone model."""
        done = threading.Event()

        def beat() -> None:
            while True:
                # A lost heartbeat only makes the others give up on this site.
                with contextlib.suppress(PeersError):
                    self._post(TRAINING)
                if done.wait(heartbeat_s(self._settings.bus.lease_s)):
                    return

        thread = threading.Thread(target=beat, name="degan-lone-model", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def share(self, classes: int, outgoing: Outgoing) -> None:
        """Post the learner's weights as this site's lone model. Raises PeersError."""
        final_model.give(
            self._bus,
            self._settings,
            self._learner,
            self._facts,
            {},
            classes=classes,
            board=LONE_MODEL,
            outgoing=outgoing,
        )
        self._post(SHARED)

    def withhold(self) -> None:
        """Tell the others not to wait for a model of this site. Raises PeersError."""
        self._post(WITHHELD)

    def models(self, is_stopped: Callable[[], bool], log: Callable[[str], None]) -> Iterator[int]:
        """Load the lone model of each other worker into the learner, as it arrives, and yield that worker."""
        bus, settings = self._bus, self._settings
        # A site writes its report between the end of its lease and its first heartbeat.
        timeout_s = settings.bus.lease_s + BRIEF_TIMEOUT_S
        pending = {worker: self._now() for worker in range(settings.workers) if worker != bus.worker}
        for worker in pending.keys() & final_model.of_other_histories(bus, settings):
            del pending[worker]
            log(f"worker {worker} has taken no part in this run, and has only the lone model of another one")
        beats: dict[int, object] = {}
        for _ in Wait(math.inf, MAX_POLL_S):
            if is_stopped():
                return
            # Read the leases first: a worker writes its mark before it releases its lease.
            live, finished = live_leases(bus), final_model.marks(bus, settings)
            for worker in list(pending):
                incarnation, state, beat = self._read(worker)
                if worker in live or beats.get(worker, beat) != beat:
                    pending[worker] = self._now()
                beats[worker] = beat

                if state == SHARED and self._load(worker, incarnation):
                    del pending[worker]
                    yield worker
                elif state == WITHHELD:
                    del pending[worker]
                    log(f"worker {worker} shares no lone model")
                elif (worker not in {*live, *finished} and not state) or self._now() - pending[worker] > timeout_s:
                    del pending[worker]
                    log(f"the lone model of worker {worker} is not available; repeat this command once it has finished")
            if not pending:
                return

    def _post(self, state: str) -> None:
        self._states.post({"state": state, "beat": self._states.posts}, keep_s=self._settings.bus.keep_result_h * 3600)

    def _read(self, worker: int) -> tuple[str, object, object]:
        """A worker's newest incarnation, its state and its post's number; ("", None, None) if there is no post."""
        post = self._states.read_latest(worker)
        return (post.incarnation, post.fields.get("state"), post.fields.get("beat")) if post else ("", None, None)

    def _load(self, worker: int, incarnation: str) -> bool:
        publishers, digest = {worker: incarnation}, self._fingerprint
        return (
            final_model.take_from(self._bus, self._settings, publishers, digest, self._learner, None, LONE_MODEL)
            is not None
        )
