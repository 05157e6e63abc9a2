"""Runs the workers of `degan.train` in the caller's process: a single one, or all as threads."""

import contextlib
import io
import logging
import signal
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import degan.settings
from degan import user_code
from degan.core.job.process.origin import OWN_PROCESS, ProcessContext
from degan.core.job.process.signals import CancelledError, Signals, ThreadSignals
from degan.errors import RunError, UsageError
from degan.metrics import held_out
from degan.settings import Experiment
from degan.settings.loading import FILE
from degan.storage.runs import lock
from degan.storage.runs.folder import STATS
from degan.storage.runs.lines import Tail
from degan.utils.console import open_streams
from degan.utils.installing import install_command
from degan.utils.logs import LOG, strip_timestamp
from degan.worker import __main__ as program

HOST = "127.0.0.1"
# The number of log lines quoted in a failed worker's error, unless its own error is longer.
LOG_TAIL_LINES = 12
ERROR_PREFIX = "degan.worker: "
POLL_S = 0.1
# How long to wait for cancelled workers. One that is still loading its data ends later, without touching its folder.
CANCEL_S = 10.0
PLAIN_OUTPUT_INTERVAL_S = 10.0


def run_one(settings: Experiment, worker: int, folder: Path, resume: bool) -> None:
    """Train one worker in the calling thread. Raises RunError."""
    from degan.training.device.choice import current_restored

    with settings_file(settings) as file, _signals_restored(), current_restored():
        if code := _run_worker(worker, file, folder, resume, OWN_PROCESS):
            raise RunError(f"worker {worker} ended with the code {code}" + log_tails(folder, worker))
    check_trained(folder, worker)


def run_all(settings: Experiment, folder: Path, resume: bool) -> None:
    """Train all workers as threads, with an in-process Redis.

    Raises:
        UsageError: fakeredis is missing, or the folder is in use.
        RunError: the error of the worker that failed first.
        KeyboardInterrupt: after the workers have saved.
    """
    from launch.local import pages
    from launch.local.folder import RunFolder
    from launch.output import Output
    from launch.status import table
    from launch.status.display import open_display
    from launch.status.progress import ProgressBoard

    open_streams()
    log = Output()
    signals = Signals()
    errors = list[str]()
    if held_out.has_identical_shards(settings):
        log.warn(f"warning: {held_out.SAME_DATA_WARNING}")
    with lock.held(folder, log.warn):
        with _serving_redis(settings) as file, _warnings_shown():
            workers = [_Thread(number, file, folder, resume, signals, errors) for number in range(settings.places)]
            board = ProgressBoard(RunFolder(folder), workers, settings.run.steps, settings)
            with open_display(board, log, PLAIN_OUTPUT_INTERVAL_S) as display:
                for worker in workers:
                    worker.start()
                is_interrupted = _wait(workers, signals, display.update)
        if any(row.record.step for row in board.rows):
            log.log(table.format_table(board.rows))
            pages.report(folder, log)
    if is_interrupted:
        if has_checkpoint(folder):
            log.log(f"the workers have saved in {folder}; pass resume=True to continue")
        raise KeyboardInterrupt
    if errors:
        raise RunError(errors[0])


class _Thread(threading.Thread):
    """One worker. If it fails, it appends its error to `errors` and asks the others to stop."""

    def __init__(self, number: int, file: Path, folder: Path, resume: bool, signals: Signals, errors: list[str]):
        super().__init__(daemon=True)
        self.number = number
        self.signals = ThreadSignals(signals)
        self.stats = Tail(folder / f"w{number}" / STATS)
        self._file = file
        self._folder = folder
        self._resume = resume
        self._all_signals = signals
        self._errors = errors
        self._stream = io.StringIO()
        self._outcome = ""

    def state(self, seen: bool) -> str:
        """Like `launch.local.fleet.WorkerProcess.state`."""
        return self._outcome or ("training" if seen else "starting")

    def stage(self) -> str:
        """The worker's last log line."""
        return strip_timestamp("".join(self._stream.getvalue().splitlines()[-1:])).removeprefix("starting: ")

    def run(self) -> None:
        origin = ProcessContext(signals=self.signals, stream=self._stream)
        try:
            code = _run_worker(self.number, self._file, self._folder, self._resume, origin)
        except CancelledError:
            return None
        except BaseException:  # An uncaught exception, `sys.exit` included, would end the thread silently.
            self._stream.write(traceback.format_exc())
            return self._fail("failed")
        if code:
            return self._fail(f"ended with the code {code}")
        if not has_checkpoint(self._folder, self.number):
            return self._fail("ended before its first step")
        self._outcome = "finished"

    def _fail(self, how: str) -> None:
        self._errors.append(f"worker {self.number} {how}:" + _log_tail(self._stream.getvalue().splitlines()))
        self._outcome = "died"
        self._all_signals.is_leaving = True


def _wait(workers: Sequence[_Thread], signals: Signals, tick: Callable[[], None]) -> bool:
    """Wait for the workers to exit; returns whether the user has interrupted them."""
    is_interrupted = False
    while alive := [worker for worker in workers if worker.is_alive()]:
        if signals.is_leaving and not any(worker.signals.has_begun for worker in alive):
            # They have nothing to save.
            _cancel(alive)
            break
        try:
            tick()
            alive[0].join(POLL_S)
        except KeyboardInterrupt:
            signals.is_leaving = is_interrupted = True
    return is_interrupted


def _cancel(workers: Sequence[_Thread]) -> None:
    """End workers that wait for others. They would otherwise still lock their folders when a notebook cell reruns."""
    for worker in workers:
        worker.signals.is_cancelled = True
    deadline_s = time.monotonic() + CANCEL_S
    for worker in workers:
        worker.join(max(0.0, deadline_s - time.monotonic()))


def _run_worker(worker: int, file: Path, folder: Path, resume: bool, origin: ProcessContext) -> int:
    argv = [str(worker), "--config", str(file), "--out", str(folder), *(["--resume", "latest"] if resume else [])]
    return program.main(argv, origin)


def has_checkpoint(folder: Path, worker: int | None = None) -> bool:
    """Whether a worker of a run folder has a checkpoint; with None, whether any worker has one."""
    return any(folder.glob(f"w{'*' if worker is None else worker}/checkpoints/*"))


def check_trained(folder: Path, worker: int) -> None:
    """Raise RunError if a worker has no checkpoint; every worker saves at its end, even when it is stopped."""
    if not has_checkpoint(folder, worker):
        raise RunError(f"worker {worker} ended before its first step" + log_tails(folder, worker))


def log_tails(folder: Path, *workers: int | str) -> str:
    """The tails of the workers' logs, to append to an error."""
    logs = [folder / f"w{worker}" / LOG for worker in workers]
    return "".join(_log_tail(log.read_text(errors="replace").splitlines()) for log in logs if log.exists())


def _log_tail(lines: Sequence[str]) -> str:
    """The last lines of a worker's log; a multi-line error in full, because its first line has the cause."""
    lines = [strip_timestamp(line) for line in lines]
    markers = [number for number, line in enumerate(lines) if line.startswith((ERROR_PREFIX, "starting"))]
    is_long_error = bool(markers) and lines[markers[-1]].startswith(ERROR_PREFIX) and markers[-1] < len(lines) - 1
    return "".join(f"\n{line}" for line in lines[markers[-1] if is_long_error else -LOG_TAIL_LINES :])


@contextlib.contextmanager
def settings_file(settings: Experiment) -> Iterator[Path]:
    """Write the settings to a temporary file, from which the workers read them."""
    with tempfile.TemporaryDirectory(prefix="degan-") as temporary:
        file = Path(temporary, FILE)
        file.write_text(degan.settings.dump(settings), encoding="utf-8")
        yield file


@contextlib.contextmanager
def _serving_redis(settings: Experiment) -> Iterator[Path]:
    """Serve a Redis in a thread, and yield a settings file with its address."""
    from launch.local.fake import serving

    try:
        import fakeredis  # noqa: F401
    except ModuleNotFoundError:
        raise UsageError(f"workers that are threads need fakeredis: {install_command('local')}") from None
    values = dict(degan.settings.parse(degan.settings.dump(settings)))
    # The secret is for the servers of hosts.
    values["security"].pop("secret", None)
    with serving() as port:
        peers = [f"redis://{HOST}:{port}"] * settings.places
        with settings_file(degan.settings.build(values | {"peers": peers})) as file:
            yield file


@contextlib.contextmanager
def _warnings_shown() -> Iterator[None]:
    """Print each warning about user code once. All other lines of the threads go only to their logs."""
    shown: dict[str, logging.LogRecord] = {}
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.addFilter(lambda record: shown.setdefault(record.getMessage(), record) is record)
    user_code.log.addHandler(handler)
    try:
        yield
    finally:
        user_code.log.removeHandler(handler)


@contextlib.contextmanager
def _signals_restored() -> Iterator[None]:
    """Restore the signal handlers that a worker replaces."""
    names = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP
    handlers = {name: signal.getsignal(name) for name in names}
    try:
        yield
    finally:
        for name, handler in handlers.items():
            # Outside the main thread nothing was replaced, and `signal.signal` would fail.
            if handler is not None and signal.getsignal(name) != handler:
                signal.signal(name, handler)
