"""Handles isolation: a worker has lost all of its peers, and trains alone although its mode expects peers.

    the last peer is lost     -> the worker continues, and logs since which step it is alone
    a peer is joining         -> the worker is still alone, but the time until it stops begins again
    a peer has contributed    -> it is back: the worker logs the steps that it trained alone
    a peer has finished       -> the same: the messages of its last steps have arrived by now
    `stop`, and nobody is back within connect_timeout_s -> the worker saves a checkpoint and ends with an error
    the run ends while alone  -> the worker ends with an error
    the user stops the worker -> the worker logs the steps that it trained alone

With `on_isolation: wait` the loop begins no step without a peer, so only the step in which the last peer is lost is
trained alone, and those that the slack allows before a returning peer's first contribution.

Peers that sent a goodbye message are not lost: they have finished, or the user has stopped them. A worker that ends
alone sends no goodbye, so a peer that still receives its messages also counts it as lost.

While a worker with `stop` is alone it deletes no checkpoint, so that the run can still return to a step that all
workers have, as a private run must. That does not hold for a run with room for newcomers.
"""

from collections.abc import Callable

from degan.settings.schema.experiment import Experiment
from degan.utils.command_names import resume_option
from peers.types import MembershipView


class IsolatedError(Exception):
    """The worker ends alone, because it has lost all of its peers. The message has the first step without them."""


class RecoverableIsolationError(IsolatedError):
    """An IsolatedError after which the worker waits for the others and continues."""


class Isolation:
    """Tracks the steps that a worker has trained alone. Its only side effect is the log.

    Attributes:
        alone_steps: the number of such steps in this incarnation.
        must_stop: whether the worker has been alone for as long as its settings allow.
    """

    def __init__(self, settings: Experiment, log: Callable[[str], None]):
        self._timeout_s = settings.connect_timeout_s
        self._log = log
        self._mode = settings.bus.on_isolation
        self._unit = settings.unit
        self._stops = settings.bus.on_isolation != "go_on"
        self._keeps_all = self._stops and settings.bus.max_workers is None
        self._lost: tuple[int, ...] = ()
        # The first step alone, None while a peer is present; and since when nobody has been joining either.
        self._since: int | None = None
        self._since_s = 0.0
        self._step = self.alone_steps = 0
        self._stretches: list[tuple[int, int]] = []
        self.must_stop = False

    @property
    def may_prune(self) -> bool:
        return self._since is None or not self._keeps_all

    def note(self, step: int, company: MembershipView, now_s: float) -> None:
        """Record a completed step.

        Args:
            company: the peers after this step.
            now_s: the monotonic time in seconds.
        """
        is_still_alone = self._since is not None and not company.live and not company.has_finished
        if company.is_isolated or is_still_alone:
            self.alone_steps += 1
            if self._since is None:
                self._since = step
                self._since_s = now_s
                self._lost = company.lost
                self._log(f"alone since {self._unit} {step}: {self._describe_lost()} unreachable; {self._plan()}")
            if company.returning:
                self._since_s = now_s
            self.must_stop = self._stops and now_s - self._since_s >= self._timeout_s
        elif self._since is not None:
            self._stretches.append((self._since, self._step))
            who = f"worker {', '.join(map(str, company.live))} is back" if company.live else "the others have finished"
            self._log(f"{who}; trained alone from {self._unit} {self._since} to {self._step}")
            self._since = None
            self.must_stop = False
        self._step = step

    def end(self, is_requested: bool, steps: int) -> None:
        """At the end of a run of so many `steps`, log those that were trained alone.

        Args:
            is_requested: whether the user has requested the stop.

        Raises:
            IsolatedError: the worker is alone, and no stop was requested.
        """
        if self._since is None:
            if self._stretches:
                parts = ", ".join(f"from {self._unit} {first} to {last}" for first, last in self._stretches)
                self._log(f"trained alone {parts} (of {steps})")
            return
        alone = f"trained alone since {self._unit} {self._since} (of {steps}): {self._describe_lost()} unreachable"
        if is_requested:
            self._log(alone)
        elif self.must_stop and self._step < steps:
            fix = "" if self._mode == "wait" else f"; start all workers again with {resume_option()}"
            error = RecoverableIsolationError if self._mode == "wait" else IsolatedError
            raise error(
                f"{alone} and did not come back within {self._timeout_s:g} s (connect_timeout_s); this worker stopped "
                f"after {self._unit} {self._step}{fix}"
            )
        else:
            raise IsolatedError(f"{alone}; since then the model has learned from this worker's own data only")

    def _describe_lost(self) -> str:
        several = len(self._lost) > 1
        return f"worker{'s' if several else ''} {', '.join(map(str, self._lost))} {'are' if several else 'is'}"

    def _plan(self) -> str:
        if self._stops:
            what = "stopping" if self._mode == "stop" else "saving, and waiting for the others,"
            return f"{what} in {self._timeout_s:g} s unless a worker comes back (bus.on_isolation: {self._mode})"
        return "continuing alone (bus.on_isolation: go_on)"
