"""Run the user's script in a worker's process, as `python train.py` would, and derive the worker's exit code."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import runpy
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.runtime import connect
from degan.runtime.driver import is_authors
from degan.settings import Experiment
from degan.settings.script import LONGEST_PASS_S
from degan.utils.import_names import importing_from
from degan.worker.incarnation import Incarnation
from degan.worker.script import environment, rounds, site
from degan.worker.script.place import at_line
from degan.worker.script.site import ScriptSite, StopScript
from degan.worker.script.starting import StartupLock
from peers.errors import PeersError

# How long the other ranks may keep running after rank 0 has ended.
RANKS_END_S = 60.0
POLL_S, SAME_ERROR_S = 0.2, 10.0
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def follow(settings: Experiment, worker: int, command: Sequence[str]) -> int:
    """Run the script as a rank other than 0; returns the exit code."""
    os.environ.update(environment.of_site(settings, worker))
    # torchrun forwards a signal to all ranks, and rank 0 ends the others after the pass.
    for number in SIGNALS:
        signal.signal(number, lambda number, frame: None)
    _reset_signals_in_forks({})
    ending = _execute(command)
    if isinstance(ending, StopScript):
        return int(ending.code or 0)
    if (error := _error_of(ending, command[0])) is not None:
        raise error
    return 0


def run(first: Incarnation, command: Sequence[str], starting: StartupLock, is_dry: bool = False) -> int:
    """Run the script as the worker; returns the exit code. Raises as `Incarnation.run`, and the script's errors."""
    # The script may change the working directory.
    first = dataclasses.replace(first, out=first.out.absolute())
    script_site = ScriptSite(first, [os.path.abspath(command[0]), *command[1:]], starting, is_dry)
    with contextlib.nullcontext() if is_dry else _announcing_failure(script_site):
        return _run(script_site, first, command, starting)


def _run(here: ScriptSite, first: Incarnation, command: Sequence[str], starting: StartupLock) -> int:
    settings = first.settings
    script = command[0]
    os.environ.update(environment.of_site(settings, first.worker))
    # A process that the script starts must find the modules beside it, as without a launcher.
    os.environ.pop("PYTHONSAFEPATH", None)
    first.console.records_warnings = True
    rounds.forget()
    site.install(here)

    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    first.signals.install(is_site=settings.security.study is not None)
    _reset_signals_in_forks(handlers)
    first.console.write("stage", f"starting: running {Path(script).name}")
    with _other_ranks(here):
        ending = _execute(command)
        starting.end()
        if isinstance(ending, KeyboardInterrupt) and not here.has_started:
            raise ending
        error = here.failure or _error_of(ending, script)
        if error is None and not here.has_started:
            unused = "never iterates over" if rounds.current() else "never calls"
            error = UsageError(
                f"{Path(script).name} {unused} degan.rounds, so nothing was shared; write its loop over epochs as: "
                "for epoch in degan.rounds(model, samples=len(data), rounds=N)"
            )
        return here.exit(error)


@contextlib.contextmanager
def _announcing_failure(here: ScriptSite) -> Iterator[None]:
    """A context in which an error before the loop tells the other workers not to wait for this one."""
    try:
        yield
    except UsageError:
        if not here.has_started:
            _announce_failure(here)
        raise


def _announce_failure(here: ScriptSite) -> None:
    if not connect.skips_failed_workers(here.settings):
        return
    # A launcher's Redis ends with the run. On any other Redis, a lasting notice would mislead the next attempt.
    is_launched = here.console.is_launched or environment.LAUNCHED in os.environ
    seconds = int(LONGEST_PASS_S) if is_launched else None
    with (
        contextlib.suppress(PeersError, UsageError),
        contextlib.closing(connect.open_briefly(here.settings, here.worker, here.home)) as bus,
    ):
        # Without the error's text, which may quote the data.
        bus.leave_notice("its script has failed before degan.rounds; see its log", seconds)


def _execute(command: Sequence[str]) -> BaseException | None:
    """Run a script with its arguments; returns the exception that has ended it."""
    saved_argv = sys.argv
    sys.argv = list(command)
    try:
        with importing_from(Path(command[0]).resolve().parent):
            runpy.run_path(command[0], run_name="__main__")
    except BaseException as ending:
        return ending
    finally:
        sys.argv = saved_argv
    return None


def _error_of(ending: BaseException | None, script: str) -> UsageError | None:
    """Turn the exception that ended a script into a one-line error. Prints the traceback from user code down."""
    if ending is None or isinstance(ending, StopScript) or isinstance(ending, SystemExit) and not ending.code:
        return None
    frames = traceback.extract_tb(ending.__traceback__)
    if isinstance(ending, UsageError):
        return at_line(frames, str(ending), script)
    if isinstance(ending, SystemExit):
        return at_line(frames, f"the script has exited with {ending.code!r}", script)

    trace = ending.__traceback__
    while trace is not None and not is_authors(trace.tb_frame.f_code.co_filename):
        trace = trace.tb_next
    traceback.print_exception(type(ending), ending, trace)
    return at_line(frames, ": ".join(filter(None, [type(ending).__name__, str(ending)[:500]])), script)


def _reset_signals_in_forks(handlers: Mapping[signal.Signals, object]) -> None:
    """Let SIGTERM end a fork of the script, on which `multiprocessing` relies."""

    def reset() -> None:
        for number in SIGNALS:
            # Ctrl-C reaches the whole process group, and the pass needs its loaders to the end.
            is_ignored = number == signal.SIGINT or handlers.get(number) == signal.SIG_IGN
            signal.signal(number, signal.SIG_IGN if is_ignored else signal.SIG_DFL)

    os.register_at_fork(after_in_child=reset)


@contextlib.contextmanager
def _other_ranks(here: ScriptSite) -> Iterator[None]:
    """A context in which this process is rank 0 of `script.ranks`. Raises UsageError: another rank has failed."""
    count = here.settings.script.ranks
    if count == 1 or environment.is_under_torchrun():
        yield
        return

    first, *others = environment.of_ranks(count)
    children = [environment.start(here.command, {**os.environ, **own}) for own in others]
    os.environ.update(first)
    is_over = threading.Event()
    threading.Thread(target=_watch, args=(here, children, is_over), name="degan-ranks", daemon=True).start()
    try:
        yield
        for child in children if (loop := rounds.current()) and loop.is_finished else ():
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(RANKS_END_S)
    finally:
        is_over.set()
        for child in children:
            child.kill()
            child.wait()


def _watch(here: ScriptSite, children: Sequence[subprocess.Popen[bytes]], is_over: threading.Event) -> None:
    """End the process if a rank fails before the loop, where rank 0 would wait half an hour for it."""
    while not is_over.wait(POLL_S) and rounds.current() is None:
        for rank, child in enumerate(children, start=1):
            # Rank 0 usually hits the same error a moment later, and reports it properly.
            if child.poll() and not is_over.wait(SAME_ERROR_S):
                here.console.error(f"rank {rank} of the script has failed before its loop; see its lines above")
                _announce_failure(here)
                os._exit(2)
