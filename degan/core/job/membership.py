"""For runs in which peers may be absent: waits instead of training alone, and records the worker's attendance."""

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

from degan.core.runtime import final_model
from degan.core.runtime.deployment import Deployment
from degan.core.runtime.mode import HasLeader, HasRounds, Mode
from degan.core.runtime.peer_runner import PeerRunner
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import attendance, leader_record, provenance
from peers import activity, timesheet
from peers.bus.interface import Bus
from peers.errors import BusError
from peers.types import MembershipView

POLL_S = 0.05


@runtime_checkable
class AdmitsJoiners(Protocol):
    """A mode that other workers can join while this one does not train."""

    def serve(self, step: int) -> bool:
        """After a step, send the state to joining workers; returns whether any peer is training."""


class Quorum(NamedTuple):
    """What a worker without enough peers waits for.

    Attributes:
        missing, awaited: the two halves of its log line.
        may_train_alone: whether it may take the steps up to an agreed stop without them.
    """

    missing: str
    awaited: str
    may_train_alone: bool


ANY_PEER = Quorum("no other worker is here", "one (bus.on_isolation: wait)", may_train_alone=True)


class Membership:
    """Waits for peers, and records in which steps the worker took part (`attendance`). Not thread-safe.

    Attributes:
        final_record: for a worker that trains no more, the packed leader's record of its finished run.
    """

    def __init__(
        self,
        settings: Experiment,
        mode: Mode,
        deployment: Deployment,
        quorum: Quorum,
        home: Path,
        log: Callable[[str], None],
    ):
        self._settings = settings
        self._mode = mode
        self._deployment = deployment
        self._quorum = quorum
        self._home = home
        self._log = log
        self._is_tracked = attendance.has_dynamic_membership(settings)
        self._record = attendance.read(home, settings.run.log_every) if self._is_tracked else attendance.Attendance()
        # A new folder may be in place of a lost one.
        self._record.is_open |= not (home / attendance.FILE).is_file()
        self.final_record = ""
        self._is_changed = self._had_peers = False
        self._watch: Callable[[], object] | None = None

    @property
    def alone_steps(self) -> int:
        """The number of this model's steps that a single worker trained, as far as this worker knows."""
        return max(attendance.size(self._record.alone), self._record.giver_alone_steps)

    @property
    def leader_record(self) -> str:
        """The packed leader's record; "" if there is none."""
        return self.final_record or (self._mode.leader_record() if isinstance(self._mode, HasLeader) else "")

    def begin(self, step: int) -> None:
        """Start recording after `step`."""
        self._record.forget_after(step)
        self._record.unknown = self._record.unknown_until(step)
        self._record.is_open = self._is_changed = True
        self.write()

        bus = self._mode.bus
        if bus is None:
            return
        is_outdated = self._mode.ends_alike
        if self._is_tracked and not (is_outdated and self._deployment.reuses_names):
            is_outdated = bus.worker in final_model.marks(bus, self._settings)
        if is_outdated:
            # The run starts again, or another one of its name, so a finish mark is outdated.
            with contextlib.suppress(BusError):
                bus.put_finish_mark(b"", 0)
        if self._is_tracked:
            self._had_peers = bool(self._mode.company().live)
            self._watch = self._deployment.watch(bus)

    def admit_joiners(self, step: int, is_stopped: Callable[[], bool]) -> None:
        """After a resume from `step`, let in the peers that have an older checkpoint."""
        mode = self._mode
        traits = self._settings.mode.traits
        if not isinstance(mode, PeerRunner) or not isinstance(mode, AdmitsJoiners):
            return
        if traits.gossips or traits.evolves:
            mode.meeting.await_joiners(is_stopped, lambda: mode.serve(step))
        elif mode.meeting.await_joiners(is_stopped) and not mode.company().live:
            # Several members admit a joiner during their next step instead.
            mode.serve(step)

    def wait(self, step: int, save: Callable[[int], None], is_stopped: Callable[[], bool]) -> bool:
        """Between steps, wait for a peer if the worker must not train alone; returns False if the user stops it.

        Args:
            save: called with the step, once before the wait.

        Raises:
            peers.errors.PeersError: the worker's node has failed, or the run has finished elsewhere.
        """
        mode = self._mode
        steps = self._settings.run.steps
        if not self._settings.bus.waits_when_alone(self._settings.workers) or self._watch is None:
            return True
        if not isinstance(mode, AdmitsJoiners) or mode.serve(step):
            return True

        missing, awaited, may_train_alone = self._quorum

        # Peers that are ahead may have reached the end, or an agreed stop.
        def is_ending() -> bool:
            return mode.company().has_finished or (mode.is_stopping(steps) and may_train_alone)

        if not is_ending():
            save(step)
            self._log(f"{missing} after {self._settings.unit} {step}; waiting for {awaited}")
        while not is_ending() and not mode.serve(step):
            if is_stopped() or (mode.is_stopping(steps) and not may_train_alone):
                return False
            self._watch()
            activity.current().note_waiting()
            with activity.doing(timesheet.QUORUM):
                time.sleep(POLL_S)
        self._had_peers = True
        return True

    def note(self, step: int, company: MembershipView, has_trained: bool) -> None:
        """Record a step; `company` is the membership after it."""
        if not self._is_tracked:
            return
        is_alone = not company.live and not company.has_finished and self._settings.workers > 1
        if is_alone:
            # A peer that has just left may have taken part in this step.
            has_rounds = isinstance(self._mode, HasRounds)
            is_alone = self._mode.stats()["answered"] == 1 if has_rounds else not self._had_peers
        self._had_peers = bool(company.live)
        if has_trained:
            self._record.note(step, is_alone)
            self._is_changed = True

    def note_fetched(self, bus: Bus, origin: final_model.ModelOrigin, step: int) -> None:
        """Record that the worker ends with the final model of `step`, fetched from another worker."""
        self._record.giver, self._record.giver_alone_steps = origin
        self._record.unknown = self._record.unknown_until(step)
        self.final_record = leader_record.fullest(final_model.leader_records(bus, self._settings))
        self.close()

    def close(self) -> None:
        """Write the record as complete: this process trains no further step."""
        self._record.is_open = False
        self._is_changed = True
        self.write()

    def write(self) -> None:
        """Write the record. With a full disk it stays as it was, and the next call tries again."""
        if self._is_tracked and self._is_changed:
            bus, record = self._mode.bus, self._record
            if bus is not None and (packed := self.leader_record):
                record = record.corrected(leader_record.unpack(packed), provenance.seat_of(self._settings, bus.worker))
            with contextlib.suppress(OSError):
                record.write(self._home)
                self._is_changed = False
