"""A worker as its script sees it. The script has the main thread; the worker's thread starts with the loop.

    script   ... degan.rounds | pass 1 |          | pass 2 |      | code after the loop |
    worker                    meet     exchange, save      ... end                      report, verdict

The heartbeat and network threads keep running, so a pass may take hours.
"""

import contextlib
import dataclasses
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from degan import user_code
from degan.core.job.incarnation import Incarnation
from degan.core.job.process.signals import Signals
from degan.errors import DamagedError, UsageError
from degan.features.script import environment, refusals
from degan.features.script.constants import ConstantBuffers
from degan.features.script.files import summary
from degan.features.script.files.layout import Note, add_note
from degan.features.script.kept_state import Kept
from degan.features.script.learner import ScriptLearner
from degan.features.script.starting import StartupLock
from degan.features.script.tensors import ScriptTensors, Tensors, is_copy
from degan.features.script.turns import (
    Ended,
    Exited,
    Finished,
    Left,
    Stopped,
    ToScript,
    ToWorker,
    Train,
    Trained,
    Turns,
)
from degan.metrics.metric import Metric
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.script import with_seconds, with_single_steps, with_steps
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.artifacts.tensor_file import write_tensors
from degan.training.learner.protocol import LeftError
from degan.utils.atomic import write_atomically
from degan.utils.rank import IN_TASK
from peers import activity

# In a worker's folder: the shared weights with which the run has begun. The lone model begins with them too.
INITIAL = "initial.safetensors"


class StopScript(SystemExit):
    """Ends a script whose model is not the final one, so that the code after its loop does not run."""


class LoopState(NamedTuple):
    """What a checkpoint says about the script's loop. The defaults stand for what it does not say.

    Attributes:
        first, steps: as in `Iterations`.
        copies: as in `Networks`.
        labels: the metadata of the declared labels.
        done, counts: as in `Schedules`.
        is_strict: whether the run has begun under the rules of `ScriptSite.reject`.
    """

    first: int = 0
    steps: int | None = None
    copies: Sequence[str] = ()
    labels: dict[str, str] | None = None
    done: int = 0
    counts: Sequence[Sequence[int]] = ()
    is_strict: bool = False

    @classmethod
    def of_checkpoint(cls, values: dict[str, Any]) -> LoopState:
        return cls(**values.get("loop", {}))


class ScriptSite:
    """The worker of a running script.

    Args:
        first: the worker's first incarnation.
        command: the script with its arguments; also an attribute.
        startup_lock: the startup lock, which is released when the loop begins.
        is_dry: whether the worker only checks the script's networks.

    Attributes:
        home, deployment: the worker's folder, and its rules for meeting the peers.
        folder, began_s: where the script was started, and when (seconds since 1970).
        step: the step of the current pass, or of the final model.
        learner, constants: set by `prepare`.
        failure: the usage error that has ended the script's loop.
        gather_kept: returns the state of each rank after the latest pass; call it only while the script waits.
        restored: the state of each rank from a checkpoint, until the script has loaded it.
        loop_state: of the latest pass, or of that checkpoint.
        is_forked: whether `restored` comes from `degan fork`, so that the script's rates replace the saved ones.
        before_pass: called on the worker's thread, before the script gets its turn for a pass.
        is_in_pass: whether the script has got that turn, and has not finished the pass.
        labels: the metadata of the script's labels; set before the worker starts.
        first_updates: as in `IdleWatch`.
        has_gradients: whether the script is known to train by gradients, instead of setting its weights by a rule.
        is_strict: as in `LoopState`.
        rejection: why the script must stop before its next pass.
        work: that of all passes of the script, including any before a resume; without a clock, their number.
        note_progress: tells the watch for hangs that the script advances.
        next_step, exchanged_step: the step that the worker has begun, and the latest whose exchange has ended.
        must_start_again: whether `failure` shows that the run has begun wrongly, so that a resume would not help.
        test: the final model's metrics. They are recorded when the script ends, because a second test voids them.
        foreign_files: the files with another site's data that the script has read before that test.
        write_metrics: writes the metrics of a step; set by the worker's loop.
    """

    learner: ScriptLearner
    constants: ConstantBuffers

    def __init__(self, first: Incarnation, command: Sequence[str], startup_lock: StartupLock, is_dry: bool = False):
        self.settings, self.worker, self.console, self.home = first.settings, first.worker, first.console, first.folder
        self.deployment = first.plan.deployment
        self.command = list(command)
        self.folder = Path.cwd()
        self.began_s = time.time()
        self.step = self.next_step = self.exchanged_step = self.work = 0
        self.must_start_again = False
        self.note_progress: Callable[[], None] = lambda: None
        self.gather_kept: Callable[[], list[Kept]] = list
        self.restored: list[Kept] | None = None
        self.loop_state = LoopState()
        self.is_forked = False
        self.before_pass: Callable[[], None] = lambda: None
        self.is_in_pass = self._is_training = False
        self._learner_lock = threading.Lock()
        self.labels: dict[str, str] = {}
        self.first_updates: Sequence[int] = ()
        self.has_gradients = False
        self.is_strict = True
        self.rejection: UsageError | None = None
        self.test: list[Metric] = []
        self.foreign_files: list[str] = []
        self.failure: UsageError | None = None
        self._first, self._startup_lock, self._is_dry = first, startup_lock, is_dry
        self.outgoing = first.plan.outgoing
        self.hooks = first.plan.hooks
        self._turns = Turns()
        self._has_trained = False
        self._read_warnings = {""}
        self.write_metrics: Callable[[int, list[Metric]], None] = lambda step, metrics: None
        # The worker's latest message, for which it awaits a reply; None before `start`.
        self._newest: ToScript | None = None

    # --- from the script's thread -------------------------------------------------------------

    def resumed_loop(self) -> LoopState | None:
        """The state of the loop in the newest checkpoint; None if the worker resumes none."""
        checkpoints = Checkpoints(self.home / "checkpoints", keep=1)
        for step in reversed(checkpoints.steps() if self._first.resume is not None else []):
            with contextlib.suppress(DamagedError):
                return LoopState.of_checkpoint(checkpoints.values(step))
        return None

    def agree_on_steps(self, rounds: int | None) -> int:
        """The number of passes: `run.steps`, else the script's `rounds`. Raises UsageError: there is neither."""
        if not self.settings.script.sets_steps:
            if rounds is not None and rounds != self.settings.run.steps:
                self.console.warn(
                    f"the script has {rounds} rounds, but run.steps decides: {self.settings.run.steps} passes; a "
                    "schedule of the script should have that length"
                )
        elif not rounds:
            raise UsageError("the number of passes is missing; add rounds=N or over=range(...), or --set run.steps=N")
        else:
            self.settings = with_steps(self.settings, rounds)
        return self.settings.run.steps

    def agree_on_seconds(self, seconds: float | None) -> float | None:
        """The length of a pass: `mode.local_time_s`, else the script's. Raises UsageError: they do not fit."""
        setting = optional_settings(self.settings.mode).local_time_s
        if seconds is None and setting is not None:
            raise UsageError("mode.local_time_s: needs a loop by the clock; give the script seconds=, or leave it out")
        if seconds is not None and setting is None:
            if self.settings.security.study is not None:
                raise UsageError(f"seconds: in a study the organiser decides; ask for mode.local_time_s: {seconds:g}")
            self.settings = with_seconds(self.settings, seconds)
        elif seconds != setting:
            self.console.warn(f"the script has passes of {seconds:g} s, but mode.local_time_s decides: {setting:g} s")
        return setting or seconds

    @property
    def has_own_data(self) -> bool:
        """Whether the sites have their own data. The workers of a local launcher share a single folder."""
        settings = self.settings
        if settings.security.study is not None or settings.data.site_roots:
            return True
        is_local = self.console.is_launched and not {environment.LAUNCHED, IN_TASK} & os.environ.keys()
        return settings.data.folder is not None and not is_local

    def reject(self, why: str, is_certain: bool = True) -> None:
        """Stop the script before its next pass, from either thread. A stored run that began without this resumes."""
        if self.is_strict and is_certain:
            self.rejection = self.rejection or UsageError(why)
        else:
            self.console.announce(f"warning: {why}")

    def request_stop(self) -> None:
        """Stop the run between two rounds, as `degan stop` does."""
        if isinstance(signals := self._first.signals, Signals):
            signals.is_together = True

    def use_single_steps(self) -> None:
        self.settings = with_single_steps(self.settings)

    def prepare(self, tensors: ScriptTensors, samples: int, at_call: Callable[[UsageError], UsageError]) -> None:
        """Make the learner; `at_call` adds the user's line to an error. Raises UsageError: the tensors are unusable."""
        self._locate_error = at_call
        self.learner = ScriptLearner(tensors, samples, self._run_pass, is_alone=self.settings.max_workers == 1)
        self.constants = ConstantBuffers(tensors)
        self.learner.keep_initial = self._keep_initial
        user_code.register_classes(vars(sys.modules["__main__"]))
        mode = self.settings.mode
        if isinstance(mode, PartialExchange) and mode.parts != 1 and any(map(is_copy, tensors.now())):
            self.reject("weight_copies would be averaged in other rounds than their weights; set mode.parts=1")
        shared = (*tensors.layout.trained, *tensors.layout.statistics)
        wide = [one for one in shared if one.dtype in ("float64", "complex128")]
        if wide and self.settings.max_workers > 1:
            self.console.warn(
                f"warning: {wide[0].names[0]} is {wide[0].dtype}, but tensors are shared as float32, so each round "
                "rounds them to about 7 digits; name those that need more in keep_local"
            )

    @property
    def has_started(self) -> bool:
        return self._newest is not None

    def start(self) -> ToScript:
        """Start the worker; returns its first message."""
        self._startup_lock.await_others(self.console.log)
        if not self._is_dry and self.resumed_loop() is None:
            add_note(self.home, Note("began", time_s=time.time()))
        threading.Thread(target=self._work, name="degan-worker", daemon=True).start()
        return self.answer(None)

    def answer(self, message: ToWorker | None) -> ToScript:
        """Give the worker its turn, unless it has ended; returns its next message."""
        if not isinstance(self._newest, Ended):
            try:
                self._newest = self._turns.to_worker(message)
            except KeyboardInterrupt as error:
                # Before the first step a signal ends any wait, and there is nothing to save.
                self._newest = Ended(error)
        if isinstance(self._newest, Train | Finished):
            self.step = self._newest.step
        return self._newest

    def set_training(self, is_training: bool) -> None:
        """While the script trains it does not use the learner, so the worker may save. Waits for such a save."""
        with self._learner_lock:
            self._is_training = is_training

    def leave(self) -> None:
        """Leave the run now, if the worker is waiting for a pass."""
        self.set_training(False)
        while isinstance(self._newest, Train):
            self.answer(Left())

    def fail(self, error: UsageError) -> NoReturn:
        """Leave the run because of an error in the script, and end the script."""
        self.failure = self.failure or error
        self.leave()
        raise StopScript(2)

    def record(self, metrics: Sequence[Metric]) -> None:
        """Write metrics of the current step."""
        if not isinstance(self._newest, Ended):
            self.write_metrics(self.step, list(metrics))

    def exit(self, error: BaseException | None) -> int:
        """Let the worker finish after the script; returns its exit code. Raises the worker's or script's error."""
        if self.test:
            self.record(self.test)
        self.leave()
        while self._newest is not None and not isinstance(self._newest, Ended):
            self.answer(Exited(error))
        result = self._newest.result if self._newest is not None else 0
        if isinstance(result, UsageError) and result is not error and not self.step:
            raise self._locate_error(refusals.explain(result, self.learner.tensors, self.settings))
        if isinstance(result, BaseException):
            raise result
        if error is not None:
            raise error
        return result

    def warn_of_reads(self) -> None:
        """Warn of the other workers' files that the script, or a program of it, has read so far."""
        if (line := summary.of_programs(self.home)) not in self._read_warnings:
            self._read_warnings.add(line)
            self.console.warn(line)
        for is_late in (False, True):
            if (line := summary.of_reads(self.home, is_late)) not in self._read_warnings:
                self._read_warnings.add(line)
                self.console.write("warning", line, is_urgent=not is_late)

    # --- from the worker's thread -------------------------------------------------------------

    def _work(self) -> None:
        self.note_progress = activity.current().note_progress
        incarnation = dataclasses.replace(self._first, settings=self.settings)
        try:
            if self._is_dry:
                incarnation.dry_run()
            self._turns.end(0 if self._is_dry else incarnation.run())
        except BaseException as error:
            self._turns.end(error)

    def _keep_initial(self, tensors: Tensors) -> None:
        try:
            write_atomically(self.home / INITIAL, lambda path: write_tensors(path, tensors))
        except OSError as error:
            self.console.warn(f"warning: cannot keep the initial weights for the verdict: {error}")

    def _poll(self) -> None:
        with self._learner_lock:
            if self._is_training:
                activity.safe_point()

    def _run_pass(self, seconds: float | None, overtime: Callable[[], bool]) -> tuple[dict[str, float], int]:
        self.before_pass()
        self.is_in_pass = True
        answer = self._turns.to_script(Train(self.next_step, seconds, overtime), self._poll)
        if not isinstance(answer, Trained):
            raise LeftError("the script has left its loop")
        self.is_in_pass = False
        if not self._has_trained:
            self._has_trained = True
            add_note(self.home, Note("trained", time_s=time.time()))
            self.warn_of_reads()
        self.work += answer.work
        return answer.figures, answer.work

    def await_exit(self, step: int | None) -> None:
        """Let the script run to its end; `step` is the final model's, or None. Raises the script's error."""
        if step is not None:
            self.learner.detach()
        answer = self._turns.to_script(Stopped() if step is None else Finished(step))
        if isinstance(answer, Exited) and answer.error is not None:
            raise answer.error


class _Process:
    site: ScriptSite | None = None


def current() -> ScriptSite | None:
    """The site of this process; None unless `degan.worker` runs the script here."""
    return _Process.site


def install(site: ScriptSite | None) -> None:
    _Process.site = site
