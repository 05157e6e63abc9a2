"""Run the user's script in a worker's process, as `python train.py` would, and derive the worker's exit code."""

import contextlib
import dataclasses
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from degan.core.job.incarnation import Incarnation
from degan.errors import UsageError
from degan.features.script import early_failure, environment, refused, rounds, site
from degan.features.script.execute import error_of, execute
from degan.features.script.files import guard, model_saves, rerun, summary
from degan.features.script.other_ranks import OtherRanks, run_rank
from degan.features.script.site import ScriptSite
from degan.features.script.starting import StartupLock
from degan.storage.runs.folder import OUT

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def follow(first: Incarnation, command: Sequence[str]) -> int:
    """Run the script as a rank other than 0; returns the exit code."""
    os.environ.update(environment.site_variables(first.settings, first.worker))
    os.environ[environment.OUT] = str(first.folder.absolute() / OUT)
    # torchrun forwards a signal to all ranks, and rank 0 ends the others after the pass.
    for number in SIGNALS:
        signal.signal(number, lambda number, frame: None)
    _reset_signals_in_forks({})
    return run_rank(first.folder, command)


def run(first: Incarnation, command: Sequence[str], startup_lock: StartupLock, is_dry: bool = False) -> int:
    """Run the script as the worker; returns the exit code. Raises as `Incarnation.run`, and the script's errors."""
    # The script may change the working directory.
    first = dataclasses.replace(first, out=first.out.absolute())
    script_site = ScriptSite(first, [os.path.abspath(command[0]), *command[1:]], startup_lock, is_dry)
    os.environ.update(environment.site_variables(first.settings, first.worker))
    if is_dry:
        with tempfile.TemporaryDirectory(prefix="degan-") as folder:
            os.environ.update({environment.OUT: folder, environment.OWN_FILES: ""})
            return _run(script_site, first, command, startup_lock)

    os.environ[environment.OUT] = str(script_site.home / OUT)
    refused.clear(script_site.home)
    try:
        with _announcing_failure(script_site):
            return _run(script_site, first, command, startup_lock)
    except UsageError:
        _mark_refusal(script_site, is_resumed=first.resume is not None)
        raise
    finally:
        with guard.paused():
            _conclude(script_site)


def _mark_refusal(script_site: ScriptSite, is_resumed: bool) -> None:
    """Say what the corrected command can do with the run. After other errors in a trained run, the user decides."""
    loop = rounds.current()
    with guard.paused():
        if loop is not None and loop.refusal is not None:
            refused.mark(script_site.home, can_continue=not loop.is_finished)
        elif script_site.must_start_again or not (is_resumed or script_site.step):
            refused.mark(script_site.home, can_continue=False)
        elif not refused.has_trained(script_site.home.parent):
            refused.mark(script_site.home, can_continue=True)


def _conclude(script_site: ScriptSite) -> None:
    home = script_site.home
    writers = guard.writers_of(home)
    writers.end()
    rerun.remove_folders(home, writers)
    script_site.warn_of_reads()
    # A launcher on this machine says this itself, but `degan hosts` cannot see the files.
    if script_site.has_started and (not script_site.console.is_launched or environment.LAUNCHED in os.environ):
        run, settings, worker = home.parent, script_site.settings, script_site.worker
        for line in summary.of_files(run, settings, script_site.folder, script_site.began_s, worker):
            script_site.console.warn(line)
        for line in summary.of_models(run, settings, worker):
            script_site.console.log(line)


def _run(script_site: ScriptSite, first: Incarnation, command: Sequence[str], startup_lock: StartupLock) -> int:
    script = command[0]
    # A process that the script starts must find the modules beside it, as without a launcher.
    os.environ.pop("PYTHONSAFEPATH", None)
    first.console.records_warnings = True
    first.console.hold_stream()
    rounds.forget()
    site.install(script_site)

    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    first.signals.install(first.plan.deployment.may_stop_others)
    _reset_signals_in_forks(handlers)
    first.console.write("stage", f"starting: running {Path(script).name}")
    other_ranks = OtherRanks(script_site)
    with other_ranks.running():
        model_saves.install()
        guard.install(script_site.home)
        exception = execute(command)
        refusal = model_saves.conclude()
        cause = other_ranks.first_error()
        startup_lock.end()
        if isinstance(exception, KeyboardInterrupt) and not script_site.has_started:
            raise exception
        error = script_site.failure
        if error is None and (variables := error_of(exception, script)) is not None:
            error = cause or variables
        error = error or refusal
        if error is None and not script_site.has_started:
            unused = "never calls" if rounds.current() is None else "never iterates over"
            error = UsageError(
                f"{Path(script).name} {unused} degan.rounds, so nothing was shared; write its loop over epochs as: "
                "for epoch in degan.rounds(model, samples=len(data), rounds=N)"
            )
        return script_site.exit(error)


@contextlib.contextmanager
def _announcing_failure(script_site: ScriptSite) -> Iterator[None]:
    """A context in which an error before the loop tells the other workers not to wait for this one."""
    early_failure.withdraw(script_site)
    try:
        yield
    except UsageError:
        if not script_site.has_started:
            early_failure.announce(script_site)
        raise


def _reset_signals_in_forks(handlers: Mapping[signal.Signals, object]) -> None:
    """Restore the default signal handlers in the script's forks; `multiprocessing` relies on SIGTERM ending them."""

    def reset() -> None:
        for number in SIGNALS:
            # Ctrl-C reaches the whole process group, and the pass needs its loaders to the end.
            is_ignored = number == signal.SIGINT or handlers.get(number) == signal.SIG_IGN
            signal.signal(number, signal.SIG_IGN if is_ignored else signal.SIG_DFL)

    os.register_at_fork(after_in_child=reset)
    multiprocessing.set_forkserver_preload(["__main__", "degan.features.script.loader_server"])
