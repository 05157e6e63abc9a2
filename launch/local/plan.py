"""The plan of a local run: resolved settings, and every check before anything is written or started."""

import math
import os
import shlex
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError, os_errors
from degan.features.script import launching, refused
from degan.settings import Experiment, code_option, extending, newcomers, script
from degan.settings.extending import EVALUATION_SIZE, FLIP, LIMITS
from degan.settings.forks import may_fork_change, why_no_fork
from degan.storage.runs import lock
from degan.storage.runs.folder import CODE, METRICS, SETTINGS, STATS, worker_folders
from degan.storage.runs.next_command import fork_command
from degan.storage.runs.provenance import FREE
from degan.utils.command_names import program
from degan.utils.locks import is_locked
from degan.utils.paths import run_folder
from degan.utils.pid_files import holder
from launch import processes
from launch.local import servers
from launch.worker_needs import WorkerNeeds

MISSING = object()
# After `kill -9` of a launcher, its workers take a moment to exit.
EXIT_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class Commands:
    """The commands with which the launcher starts its subprocesses; tests replace them by fakes.

    Arguments are appended. `worker` gets the worker's number, `--config FILE --out DIR` and, for a resumed run,
    `--resume latest`. `forks` gets a descriptor and `--config FILE`; `prepare` gets `--config FILE`; `launch` gets a
    launcher command and its arguments.
    """

    worker: tuple[str, ...] = (sys.executable, "-m", "degan.worker")
    prepare: tuple[str, ...] = (sys.executable, "-m", "degan.worker.prepare")
    forks: tuple[str, ...] = (sys.executable, "-m", "degan.worker.fork_server")
    launch: tuple[str, ...] = (sys.executable, "-m", "degan")


class PlannedWorker(NamedTuple):
    """One worker of a plan: its number, host, Redis address and command."""

    worker: int
    host: str
    redis: str
    command: str


def format_plan(tasks: Sequence[PlannedWorker]) -> str:
    rows = [("worker", "host", "Redis", "command"), *((f"w{one.worker}", *one[1:]) for one in tasks)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)][:-1]
    return "\n".join("  ".join([*map(str.ljust, row, widths, strict=False), row[-1]]) for row in rows)


@dataclass(frozen=True)
class Limits:
    """The launcher's timeouts, and the first interval of its plain progress lines. A stop's count from its progress."""

    prepare_s: float = 3600.0
    together_s: float = 60.0
    terminate_s: float = 10.0
    hung_s: float = 30.0
    # The silence of a finished worker, whose script may make long native calls.
    after_finish_s: float = 600.0
    plain_every_s: float = 10.0


@dataclass(frozen=True)
class LocalPlan:
    """One local run, checked and not yet started."""

    experiment: Experiment
    out: Path
    program: servers.Program
    one_server: bool = False
    port: int | None = None
    resume: bool = False
    isolated: bool = False
    per_process: int = 1
    code: str | None = None
    # The options of this run, for the command that resumes it.
    options: tuple[str, ...] = ()
    commands: Commands = field(default_factory=Commands)
    limits: Limits = field(default_factory=Limits)
    # `--minutes`. It changes `experiment` only once the folder has the newest checkpoints.
    minutes: float | None = None

    @property
    def workers(self) -> int:
        return self.experiment.places

    @property
    def servers(self) -> int:
        """Number of Redis servers: the workers of a process share one."""
        return 1 if self.one_server else len(self.groups)

    def settings_with_urls(self, urls: list[str]) -> Experiment:
        """The settings of the run with its servers' URLs, one for each worker."""
        peers = [urls[number // self.per_process % len(urls)] for number in range(self.workers)]
        # These servers are local to this machine, and have no ACL users.
        return degan.settings.changed(self.experiment, peers=peers, security={})

    @property
    def groups(self) -> list[range]:
        """The workers of each process."""
        firsts = range(0, self.workers, self.per_process)
        return [range(first, min(first + self.per_process, self.workers)) for first in firsts]

    @property
    def code_args(self) -> list[str]:
        return code_option.to_args(self.code)

    def worker_args(self, number: int, resume: bool) -> list[str]:
        """Return the command-line arguments of worker `number`."""
        files = ["--config", str(self.out / SETTINGS), "--out", str(self.out)]
        return [str(number), *files, *self.code_args, *(["--resume", "latest"] if resume else [])]

    def restart_command(self, number: int) -> str:
        """Return the command that restarts worker `number` by hand."""
        return shlex.join([*self.commands.worker, *self.worker_args(number, resume=True)])

    @property
    def tasks(self) -> list[PlannedWorker]:
        """Each worker's host, Redis and command."""
        where = f"{self.program.kind}, {'a free port' if self.port is None else f'port {self.port} and the next ones'}"
        command = shlex.join([*program(), "worker"])
        return [
            PlannedWorker(
                number, "this machine", where, f"{command} {shlex.join(self.worker_args(number, self.resume))}"
            )
            for number in range(self.workers)
        ]

    @property
    def resume_command(self) -> str:
        out = str(self.out)
        return shlex.join([*program(), "local", out, "--out", out, *self.options, "--resume", "latest"])


def needs_of(settings: Experiment) -> WorkerNeeds:
    if settings.is_script:
        return launching.needs(settings)
    # The number of threads changes the rounding, so only a recipe, which was planned for all cores, has several.
    return WorkerNeeds(shares_cores=settings.places if settings.recipe else 0)


def load_experiment(
    file: str | None,
    workers: int | None,
    overrides: Sequence[str],
    code: str | None,
    resume: bool = False,
    out: str | None = None,
) -> Experiment:
    """Load a run's settings; see `make` for the arguments. Raises UsageError."""
    file = degan.settings.file_for(file, os.environ, code)
    resumed = partial(run_folder, out) if resume else None
    peers_override = [f"peers={workers}"] if workers is not None else []
    if resume and workers is not None and file is not None:
        overrides = [*_limits_for(workers, file), *overrides]
    experiment = degan.settings.load(file, [*overrides, *peers_override], code=code, resumed=resumed)
    if resumed and experiment.script.sets_steps and (stored := resumed(experiment.name) / SETTINGS).is_file():
        # Keep the stored number of steps until the script sets it from its number of epochs.
        experiment = script.with_steps(experiment, degan.settings.load(stored).run.steps)
    if experiment.is_script and not code_option.is_script(code):
        raise UsageError("classifier.name: script needs your own training script; give its file with --script FILE")
    if experiment.mode.is_own and code is None and file is not None:
        saved_code = next(Path(file).glob(f"w*/{CODE}"), None) if Path(file).is_dir() else None
        copy = f"; {saved_code} has a copy" if saved_code else ""
        name = experiment.mode.__struct_config__.tag
        raise UsageError(f"mode.name: {name} is an algorithm of your own; give its file with --code FILE{copy}")
    # A launcher has its own servers, and secrets for them.
    return replace(experiment, security=replace(experiment.security, secret=None))


def folder_to_resume(file: str | None, out: str | None) -> str | None:
    """`--out`, or else the run folder that is given as the experiment."""
    return out or (file if file and os.path.isdir(file) and worker_folders(Path(file)) else None)


def _limits_for(workers: int, file: str) -> list[str]:
    """The overrides that fit the stored limits of a run folder to another number of workers."""
    if not (Path(file) / SETTINGS).is_file() or (stored := degan.settings.load(file)).places == workers:
        return []
    overrides = ["bus.max_workers=null"] if (stored.bus.max_workers or math.inf) <= workers else []
    return overrides + ([f"bus.begin_with={workers}"] if (stored.bus.begin_with or 0) > workers else [])


def make(
    file: str | None,
    out: str | None,
    workers: int | None = None,
    overrides: Sequence[str] = (),
    bus: str = "auto",
    one_server: bool = False,
    port: int | None = None,
    resume: bool = False,
    isolated: bool = False,
    per_process: int | None = None,
    code: str | None = None,
    commands: Commands | None = None,
    limits: Limits | None = None,
    minutes: float | None = None,
) -> LocalPlan:
    """Resolve the settings and do all checks that need no writing.

    Args:
        out: the run folder; None for runs/NAME.
        workers: number of workers; None for the file's number. Redis URLs in the file are ignored.
        overrides: `a.b=c`, as given to `--set`.
        bus: "auto" or one of `servers.KINDS`.
        port: the first server's port; None for any free ones.
        isolated: each worker loads the libraries and the data itself.
        per_process: how many workers run as threads of one process; None for one process each.
        code: a file with custom networks and data.
        minutes: how much longer a resumed run trains.

    Raises:
        UsageError: one line with the error and its fix.
    """
    out = folder_to_resume(file, out) if resume else out
    experiment = script.with_local_timeout(load_experiment(file, workers, overrides, code, resume, out))
    code = code_option.for_workers(code, experiment)
    folder = run_folder(out, experiment.name)
    extending.check_option(experiment, minutes, resume)
    lock.check_free(folder)
    if experiment.is_script and not resume and refused.continues(folder):
        resume = True
        experiment = script.with_local_timeout(load_experiment(file, workers, overrides, code, resume, str(folder)))
    if experiment.is_script and not resume and refused.starts_again(folder):
        check_none_running(folder)
    else:
        check_folder(folder, experiment, resume, minutes)
    if experiment.is_script and per_process is not None:
        raise UsageError("--per-process: each worker of a script needs a process of its own; leave it out")
    program = servers.find(bus)
    isolated = _check_processes(isolated, per_process)
    if port is not None:
        servers.check_ports(port, 1 if one_server else math.ceil(experiment.places / (per_process or 1)))
    options = ["--bus", bus] if bus != "auto" else []
    options += ["--servers", "one"] if one_server else []
    options += ["--port", str(port)] if port is not None else []
    options += ["--isolated"] if isolated else []
    options += ["--per-process", str(per_process)] if per_process is not None else []
    options += code_option.to_args(code)
    return LocalPlan(
        experiment=experiment,
        out=folder,
        program=program,
        one_server=one_server,
        port=port,
        resume=resume,
        isolated=isolated,
        per_process=per_process or 1,
        code=code,
        options=tuple(options),
        commands=commands or Commands(),
        limits=limits or Limits(),
        minutes=minutes,
    )


def _check_processes(isolated: bool, per_process: int | None) -> bool:
    """Check the options of the workers' processes; returns whether each worker loads everything itself."""
    # On other systems, the libraries are not fork-safe.
    is_linux = sys.platform.startswith("linux")
    if per_process is not None:
        if per_process < 1:
            raise UsageError(f"--per-process {per_process}: expected a number of workers, 1 or more")
        if isolated:
            raise UsageError(
                "--isolated gives each worker a process of its own; leave out --per-process, or --isolated"
            )
        if not is_linux:
            raise UsageError("--per-process needs Linux; leave it out")
    return isolated or not is_linux


def check_folder(folder: Path, experiment: Experiment, resume: bool, minutes: float | None = None) -> None:
    """Refuse a folder in which a worker is running, or that does not match `resume`. Raises UsageError."""
    check_none_running(folder)
    with os_errors(f"cannot read {folder}", "choose another --out"):
        holds_run = (folder / SETTINGS).exists()
    if not resume:
        check_no_run(folder, "--resume latest")
        return
    if not holds_run:
        raise UsageError(f"{folder} holds no run to resume (no {SETTINGS}); leave out --resume, or correct --out")
    before = degan.settings.load(folder / SETTINGS)
    why = newcomers.why_fixed(before)
    if why and before.places != experiment.places:
        raise UsageError(f"peers: {experiment.places} workers, but {folder} must keep its {before.places}: {why}")
    free = [] if why else [*FREE, "bus.begin_with", "bus.min_peers"]
    free += [FLIP, *EVALUATION_SIZE]
    if minutes is not None:
        free += LIMITS
    check_same_settings(before, experiment, folder, free=free)


def check_no_run(folder: Path, option: str) -> None:
    """Refuse a folder with files that a new run would overwrite, or mix with its output.

    Args:
        option: the option that resumes a run, for the message.

    Raises:
        UsageError: names the first such file.
    """
    if (folder / SETTINGS).exists():
        raise UsageError(f"{folder} already holds a run; choose another --out, or resume it: {option}")
    for name in (METRICS, "report.html", f"w*/{STATS}"):
        for file in folder.glob(name):
            raise UsageError(f"{file} exists, but belongs to no resumable run; choose another --out")


def check_none_running(folder: Path, more_s: float = 0.0) -> None:
    """Wait for the folder's workers to exit, so much longer than usual. Raises UsageError."""
    deadline = time.monotonic() + EXIT_TIMEOUT_S + more_s
    for file in sorted(folder.glob("w*/pid")):
        while (pid := holder(file)) is not None or is_locked(file):
            if time.monotonic() > deadline:
                where = f"pid {pid}" if pid else "on another node"
                raise UsageError(f"worker {file.parent.name[1:]} of {folder} is still running ({where}); stop it first")
            time.sleep(processes.POLL_S)


def check_same_settings(
    before: Experiment,
    now: Experiment,
    folder: Path,
    instead: str = "start a new run in another folder",
    free: Sequence[str] = (),
) -> None:
    """Refuse to resume with different settings, unless `free`. Its length may be raised, and a private run renamed.

    Raises:
        UsageError: names the first key that differs, with both values.
    """
    old, new = degan.settings.agreed(before), degan.settings.agreed(script.with_clock_of(now, before))
    if (before.recipe_minutes or before.run.extended_from) and before.run.budget != now.run.budget:
        # Any limit of the user's replaces the planned one, or that of `--minutes`.
        free = [*free, *LIMITS]
    # The defaults of `bus` follow other settings, which are then the cause.
    for key in sorted({**old, **new}, key=lambda key: key.startswith("bus.")):
        was, value = old.get(key, MISSING), new.get(key, MISSING)
        is_limit = key in LIMITS and MISSING not in (was, value)
        if was == value or key in free or (is_limit and value > was) or (key == "name" and now.has_epsilon):
            continue
        if key in (now.fitted or ()) and before.recipe_exchange != now.recipe_exchange:
            # The user gave the exchange, and not the values that follow it.
            key, was, value = "recipe_exchange", before.recipe_exchange, now.recipe_exchange
        fix = f"resume with the run's own settings, or {instead}"
        if is_limit:
            fix = "it may be raised, not lowered"
            if key in (now.fitted or ()):
                fix = f"this limit follows from the file's recipe_minutes and recipe_steps, and {fix}"
        elif key == "run.target":
            fix = "a run keeps its target, so start a new one from its model with init_from"
        if may_fork_change(key) and not why_no_fork(before):
            fix += f"; to change it in a branch of the run: {fork_command(folder)} --set {key}=VALUE"
        raise UsageError(f"{key}: {_format_value(value)}, but the run in {folder} has {_format_value(was)}; {fix}")


def _format_value(value: Any) -> str:
    return "the default" if value is MISSING else str(value)
