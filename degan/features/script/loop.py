"""The loop of a script that trains alone: the base of all that `degan.rounds` returns."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import NoReturn

from degan.errors import UsageError
from degan.features.script import environment, ranks, site
from degan.features.script.clock import Clock
from degan.features.script.evidence import ScoreTracker
from degan.features.script.files import summary
from degan.features.script.iterations import Iterations, check_count
from degan.features.script.place import RoundsCall, is_raising, loop_line
from degan.features.script.schedules import Schedules
from degan.features.script.score_statistics import Scores
from degan.features.script.site import ScriptSite, StopScript
from degan.features.script.tensors import Networks
from degan.features.script.weight_history import WeightHistory


class Rounds:
    """The loop of a script that trains alone, and the base class of the other loops.

    Iterate over it, or call its methods.

    Attributes:
        networks: by name, without wrappers such as DistributedDataParallel; a single one is `classifier`.
        iterations: the numbers that iterating yields.
        schedules: what a site that has missed rounds advances.
        index: the index of the current pass, from 0; between passes, that of the next pass.
        fraction: how much of the open pass is over.
        clock: ends the passes of a loop with `seconds`; else None.
        work: how much the current step counts in such a loop. Set it in each step if the steps differ in size.
        is_open: whether a pass is in progress.
        is_finished: whether the model has the final weights.
        rank: this process's rank.
        site: the worker of this process; None for a script that trains alone, and on ranks other than 0.
        shared: the names of the tensors that a round replaces.
        history: the weights that this site has had.
        refusal: why a file of the script cannot get the joint model.
        evidence: the results of `degan.score`.
        before_round: functions to call once, when the open pass ends, or the script leaves it.
        after_round: functions to call once, when the open round ends. The argument says whether the model then has
            the shared weights; it has not if the script leaves first.
    """

    site: ScriptSite | None = None
    clock: Clock | None = None
    work = 1

    def __init__(self, networks: Networks, total: int):
        self.networks, self._total = networks, total
        self.iterations = Iterations()
        self.schedules = Schedules((), self.iterations)
        self.index = 0
        self.fraction = 0.0
        self._is_progress_read = False
        self.rank = ranks.rank()
        self.is_open = self.is_finished = self._has_left = self._is_ready = self._is_iterated = False
        self._metrics: dict[str, float] = {}
        self.evidence = ScoreTracker(networks)
        self.shared: set[str] = set()
        self.history = WeightHistory()
        self.refusal: UsageError | None = None
        self.before_round: list[Callable[[], None]] = []
        self.after_round: list[Callable[[bool], None]] = []

    @property
    def rounds(self) -> int:
        """The number of passes of the whole run."""
        return self._total

    @property
    def progress(self) -> float:
        """The fraction of the run that is over, from 0 to 1. It is the same at all ranks."""
        self._is_progress_read = True
        done = (self.index + self.fraction) * self.iterations.per_round
        return min(1.0, done / max(1, self.iterations.count(self._total)))

    def __len__(self) -> int:
        """The number of iterations of the whole run. Raises TypeError: the clock decides it."""
        if self.clock is not None:
            raise TypeError("a loop with seconds= has no length; use degan.progress()")
        return self.iterations.count(self._total)

    def __iter__(self) -> Iterator[int]:
        if self._is_iterated:
            error = UsageError("this loop of degan.rounds is iterated a second time; put all phases into one loop")
            if environment.WORKER_PID not in os.environ:
                raise error
            exit_with_error(RoundsCall({}).refusal(error))
        self._is_iterated = True
        line = loop_line()
        try:
            while self.begin() is not None:
                yield from self._numbers_of_pass()
                if self._rewind_pass():
                    yield from self._numbers_of_pass()
        except GeneratorExit:
            # Many loops end by their own `break`. An exception that is raised here would only be printed.
            if not is_raising(line) and (self.index == self._total - 1 or self._has_saved()):
                with contextlib.suppress(StopScript):
                    self.end()
            raise
        finally:
            self.leave()

    def _numbers_of_pass(self) -> Iterator[int]:
        if self.clock is None:
            for done in self._iterations_of_pass():
                self.fraction = done / self.iterations.per_round - self.index
                yield self.iterations.number(done)
                if self.iterations.per_round > 1:
                    self.history.note_own()
            return

        yield self.clock.steps
        while self.is_open and not self.count_step():
            yield self.clock.steps

    def count_step(self) -> bool:
        """After a step of a pass by the clock, on all ranks: returns whether the pass is over."""
        assert self.clock is not None, "the loop has seconds"
        self.history.note_own()
        self.fraction = self.clock.count_step(check_count("work", self.work, least=1))
        if self.site is not None:
            self.site.note_progress()
        return self.fraction >= 1

    def _iterations_of_pass(self) -> range:
        return self.iterations.of_round(self.index, self._total, self.schedules.done)

    def _rewind_pass(self) -> bool:
        """Undo the open pass if it must run again; returns whether it must."""
        return False

    def begin(self) -> int | None:
        """End the open pass, and begin the next one; returns its index, or None when the loop is over."""
        self.end()
        if not self._is_ready and not self.is_finished and not self._has_left:
            self._advance(has_trained=False)
        self.is_open = self._is_ready
        self._is_ready = False
        self.evidence.next_pass()
        return self.index if self.is_open else None

    def end(self) -> None:
        """End the open pass now. The model then has the weights of the next pass, or the final ones."""
        if self.is_open:
            self._call_before_round()
            self.is_open = False
            self.fraction = 0.0
            self._advance(has_trained=True)
            self._call_after_round(is_shared=True)

    def finish(self) -> None:
        """End the open pass, and leave the run if passes remain."""
        self.end()
        self.leave()

    def leave(self) -> None:
        """Leave the run, unless it is over. The open pass does not count."""
        self._call_before_round()
        self.is_open = self._is_ready = False
        self._has_left = not self.is_finished
        self.evidence.close(self.is_finished)
        if self.site is not None:
            self.site.leave()
        self._call_after_round(is_shared=False)

    def refuse(self, error: UsageError) -> None:
        """Stop the run after the open round, and then end with this error."""
        self.refusal = self.refusal or error

    def _has_saved(self) -> bool:
        """Whether the open pass has saved a model, which only its round can make the joint one."""
        return False

    def _call_before_round(self) -> None:
        due, self.before_round = self.before_round, []
        for function in due:
            function()

    def _call_after_round(self, is_shared: bool) -> None:
        while self.after_round:
            self.after_round.pop(0)(is_shared)

    def use_single_steps(self) -> None:
        """Before the first pass: each pass is one step, and must be cheap."""

    def has_changed(self) -> bool:
        """Whether the model may differ from that at the top of the open pass."""
        return True

    def note(self, **figures: float) -> None:
        """Show training metrics of the open pass, such as its loss, in the log, the live table and the report."""
        self._metrics |= {name: float(one.detach() if hasattr(one, "detach") else one) for name, one in figures.items()}

    def take(self, scores: Scores) -> None:
        """Record a result of `degan.score`. Raises UsageError: the model was scored before."""
        try:
            self.evidence.add(scores)
        except UsageError:
            # The first call had only some of the test cases, such as one batch.
            if self.site is not None and self.evidence.test is None:
                self.site.test = []
            raise
        if self.site is None:
            return
        if self.evidence.is_closed and self.evidence.test is not scores:
            self.site.console.warn(f"degan.score is not recorded: {self.evidence.why_no_test}")
        elif self.evidence.is_closed:
            self.site.test = scores.metrics(is_test=True)
            self.site.foreign_files = summary.foreign_files(self.site.home)
        else:
            self.site.record(scores.metrics(is_test=False))

    def _advance(self, has_trained: bool) -> None:
        """Make the next pass ready, or finish."""
        self.index += has_trained
        if self.clock is not None:
            self.clock.start(self.clock.seconds - (self.clock.overrun_s if has_trained else 0.0))
        self._is_ready = self.index < self._total
        self.is_finished = not self._is_ready


def exit_with_error(error: UsageError) -> NoReturn:
    """End a worker's script because of a usage error."""
    if (script_site := site.current()) is not None:
        script_site.fail(error)
    print(f"error: {error}", file=sys.stderr, flush=True)
    raise StopScript(2)
