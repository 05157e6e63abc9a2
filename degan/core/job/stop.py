"""Decides whether a worker continues after a step.

| event | decision |
| --- | --- |
| nothing | continue |
| SIGUSR2, or `degan stop` at this worker's node | continue; the workers agree on a last step |
| the agreed last step is done, whichever worker asked for it | stop together |
| Ctrl-C, SIGTERM, SIGHUP, SIGUSR1 | leave |
| without `may_stop_others`: SIGUSR2, or `degan stop` | leave; an organiser stops a run by asking every site |
| all peers are lost for longer than the settings allow (`degan.core.job.isolation`) | give up |

A lower row overrides a higher one, and the run's last step is never a stop.
"""

import enum
from collections.abc import Callable

from degan.core.job.isolation import Isolation
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.runtime.mode import Mode
from degan.settings.schema.experiment import Experiment
from peers.types import MembershipView


class StopDecision(enum.Enum):
    """The decision after a step; each value is its wording in the log."""

    CONTINUE = ""
    STOP_TOGETHER = "together with the others"
    LEAVE = "leaving the others"
    GIVE_UP = "because the others are gone"


class Stop:
    """Decides when one incarnation ends. Not thread-safe.

    Attributes:
        isolation: the steps that this worker has trained alone.
        is_agreed: whether all workers stop after the newest step. All synchronise first, even one that leaves.
    """

    def __init__(
        self,
        settings: Experiment,
        mode: Mode,
        signals: Signals | ThreadSignals,
        log: Callable[[str], None],
        may_stop_others: bool,
    ):
        self._mode = mode
        self._signals = signals
        self._may_stop_others = may_stop_others
        self.isolation = Isolation(settings, log)
        self.is_agreed = False
        self._has_asked_peers = False

    def begin(self, step: int) -> None:
        """Start after `step`. From now on a signal takes effect at the end of a step."""
        self._signals.has_begun = True
        self.is_agreed = step < self._mode.length.last and self._mode.is_stopping(step)

    @property
    def _is_asked_to_stop(self) -> bool:
        bus = self._mode.bus
        return self._signals.is_together or (bus is not None and bus.is_stop_requested)

    @property
    def _is_leaving(self) -> bool:
        return self._signals.is_leaving or (self._is_asked_to_stop and not self._may_stop_others)

    @property
    def is_requested(self) -> bool:
        """Whether a user has asked for any kind of stop."""
        return self._signals.is_leaving or self._is_asked_to_stop

    def ask_peers(self, step: int) -> None:
        """Between steps: if the user wants all workers to stop, agree on a last step after `step`."""
        if self._is_asked_to_stop and self._may_stop_others and not self._has_asked_peers:
            self._mode.ask_to_stop(step)
            self._has_asked_peers = True

    def note_step(self, step: int, company: MembershipView, now_s: float) -> None:
        """Record a completed step, the membership after it, and the monotonic time."""
        self.isolation.note(step, company, now_s)
        self.is_agreed = self._mode.is_stopping(step)

    def answer(self, step: int) -> StopDecision:
        """The decision after the step that was last passed to `note_step`."""
        if step == self._mode.length.last:
            return StopDecision.CONTINUE
        if self.isolation.must_stop:
            return StopDecision.GIVE_UP
        if self._is_leaving:
            return StopDecision.LEAVE
        return StopDecision.STOP_TOGETHER if self.is_agreed else StopDecision.CONTINUE

    def end(self, step: int) -> None:
        """Check the run's end after `step`. Raises IsolatedError if the worker is alone and no stop was requested."""
        is_requested = step < self._mode.length.last and (self.is_agreed or self.is_requested)
        self.isolation.end(is_requested, self._mode.length.last)
