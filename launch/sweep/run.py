"""A sweep: the runs of a grid, one after the other or a few at once, each in its own folder.

They run locally, on remote hosts, or as Slurm jobs, through `degan local`, `degan hosts` or `degan slurm`.

    DIR/source.yaml        what the user's file sets; each run loads it with the sweep's `--set` and its own values
    DIR/experiment.yaml    the resolved settings without the grid, which a resumed sweep must repeat
    DIR/sweep.jsonl        a line for each run that has ended: its name, settings, exit code, seconds, and why it failed
    DIR/parts=1,seed=2     the run folders
    DIR/log.txt            the log of the sweep itself
    DIR/compare.html       the comparison of all runs

Invariant: a run recorded with exit code 0 is never repeated. A sweep that was killed at any point, or extended by more
values, thus resumes with the missing runs. A failed run does not stop the others.
"""

import contextlib
import json
import os
import signal
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import degan.settings
from degan.errors import UsageError, os_errors
from degan.migrations import sweeps
from degan.reports.pages import compare_data, cross_validation
from degan.reports.text import byte_size, or_dash, word
from degan.settings import code_option, yaml_text
from degan.settings.classifier_defaults import ADAM_BETAS
from degan.settings.classifier_defaults import KEY as BETAS
from degan.settings.loading import FILE as SETTINGS
from degan.settings.loading import read_blocks
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.models import Optimiser
from degan.storage.runs import facts, lock, next_command
from degan.storage.runs.folder import read_run
from degan.storage.runs.lines import read_lines
from degan.utils.atomic import write_atomically
from degan.utils.durations import duration
from degan.utils.logs import LOG, Log
from degan.utils.option_checks import check_not_swept, no_effect, values_of
from degan.utils.pacing import Pacer
from degan.utils.paths import run_folder
from launch import processes
from launch.cluster import slurm_queue
from launch.interrupts import Interrupts
from launch.local import pages
from launch.local.dry_run import check_data
from launch.local.plan import Commands, check_same_settings
from launch.sweep import grid
from launch.sweep.grid import GridPoint

JOURNAL, PAGE, SOURCE = "sweep.jsonl", "compare.html", "source.yaml"
WORKERS = "peers (how many)"
# The time a signalled run gets to save, copy its folders from the hosts and write its report, before it is killed.
GRACE_S = 3600.0
# When a sweep first shows which runs are still running.
FIRST_REMINDER_S = 60.0


class RunLauncher(NamedTuple):
    """The `degan` command that starts the runs of a sweep.

    Attributes:
        resume: the arguments that resume a run.
        mark: the file in a run folder that shows that it can be resumed.
        options: further arguments for all runs.
    """

    command: str
    resume: tuple[str, ...]
    mark: str
    options: tuple[str, ...] = ()


LOCAL = RunLauncher("local", ("--resume", "latest"), SETTINGS)
HOSTS = RunLauncher("hosts", ("--resume",), SETTINGS)
SLURM = RunLauncher("slurm", ("--resume",), slurm_queue.SCRIPT, ("--submit", "--wait"))


@dataclass(frozen=True)
class Sweep:
    """A checked sweep that has not begun.

    Attributes:
        base: the settings without the grid; those of one run, if they are invalid without it.
        code: a file with custom networks and data.
        source: the blocks of the user's file. Unlike `base` they have no defaults, which may depend on the grid.
        overrides: the `--set` of all runs.
    """

    out: Path
    base: degan.settings.Experiment
    cells: list[GridPoint]
    at_once: int
    resume: bool = False
    code: str | None = None
    way: RunLauncher = LOCAL
    commands: Commands = field(default_factory=Commands)
    source: dict[str, Any] = field(default_factory=dict)
    overrides: tuple[str, ...] = ()

    def folder(self, cell: GridPoint) -> Path:
        return self.out / cell.name

    @property
    def finished(self) -> set[str]:
        """The names of the runs that succeeded."""
        return {line["run"] for line in self.journal() if line.get("code") == 0 and isinstance(line.get("run"), str)}

    def journal(self) -> list[dict[str, Any]]:
        """The records in sweep.jsonl; empty before the first run has ended."""
        path = self.out / JOURNAL
        return read_lines(path) if path.exists() else []


def command(on: str, hosts: str | None, options: str, is_dry: bool, log: Log, **others: Any) -> int:
    """The `sweep` command. The remaining options are passed to `make`."""
    sweep = make(way=make_launcher(on, hosts, options), **others)
    _check_options(sweep, others["grids"])
    return dry(sweep, log) if is_dry else run(sweep, log)


def _check_options(sweep: Sweep, grids: Sequence[str]) -> None:
    check_not_swept(sweep.overrides, grids)
    passed = {argument.partition("=")[0] for argument in sweep.way.options}
    for winner in passed & {"--hosts", "--workers"}:
        for option, settings in (("--set", sweep.overrides), ("--grid", grids)):
            if values_of(settings, "peers"):
                raise no_effect(f"{option} peers", f"{winner} sets the number of workers of every run")


def make(
    file: str | None,
    grids: Sequence[str],
    out: str | None,
    overrides: Sequence[str] = (),
    at_once: int = 1,
    resume: bool = False,
    code: str | None = None,
    way: RunLauncher = LOCAL,
    commands: Commands | None = None,
) -> Sweep:
    """Check a sweep with all of its runs; nothing is written.

    Raises:
        UsageError: a setting or a value is invalid, or the folder has another sweep.
    """
    file = degan.settings.file_for(file, os.environ, code)
    if at_once < 1:
        raise UsageError(f"--at-once {at_once}: expected a number of runs, 1 or more")
    if not grids:
        raise UsageError("sweep: give the settings that change, such as --grid mode.parts=1,4 --grid seed=1..3")
    points = grid.cells(grids)

    def folder_of(name: str) -> Path:
        return run_folder(out, f"{name}-sweep")

    runs = [degan.settings.load(file, [*overrides, *point.settings], code=code) for point in points]
    # If the grid sets the mode, the base settings are never trained, so they skip the checks for starting a run.
    has_modes = any(setting.startswith("mode.name=") for setting in points[0].settings)
    try:
        base = degan.settings.load(file, overrides, not has_modes, code, folder_of if resume else None)
    except UsageError:
        # Such as a `--set` of a key that only the grid's models have. A resumed grid may have a new first value.
        stored = _stored_settings(folder_of(runs[0].name))
        base = next((one for one in runs if degan.settings.agreed(one) == stored), runs[0])

    folder = folder_of(base.name)
    lock.check_free(folder)
    _check_folder(folder, base, resume)
    if not any(one.mode.is_own for one in runs):
        code = code_option.for_workers(code, base)
    source = {} if file is None else read_blocks(degan.settings.find_experiment(file))
    sweep = Sweep(folder, base, points, at_once, resume, code, way, commands or Commands(), source, tuple(overrides))
    _check_comparable(sweep, file)
    return sweep


def _check_comparable(sweep: Sweep, file: str | Path | None) -> None:
    """Raise UsageError if a run would begin with other settings than a stored one has, beyond the grid's."""
    if all((sweep.folder(point) / SETTINGS).exists() for point in sweep.cells):
        return
    for point in sweep.cells:
        if keys := _outdated_settings(sweep, point, file):
            raise UsageError(
                f"{point.name} has begun with other {', '.join(keys)} than new runs would get; to keep its values, "
                f"give {sweep.out / SETTINGS} as the file, or choose another --out"
            )


def _stored_settings(folder: Path) -> dict[str, Any]:
    """The agreed settings of a sweep's or a run's folder; empty if it has none. Raises UsageError."""
    file = folder / SETTINGS
    return degan.settings.agreed(degan.settings.load(file, is_start=False)) if file.exists() else {}


def _check_folder(folder: Path, base: degan.settings.Experiment, resume: bool) -> None:
    """Raise UsageError if the folder's content contradicts `resume`."""
    if (folder / SETTINGS).exists():
        if not resume:
            raise UsageError(f"{folder} already holds a sweep; choose another --out, or resume it: --resume")
        before = degan.settings.load(folder / SETTINGS, is_start=False)
        check_same_settings(before, base, folder, "choose another --out")
        for name, was, value in zip(("steps", "minutes", "epochs"), before.run.limits, base.run.limits, strict=True):
            if was != value:
                # Runs that are finished are not touched again.
                raise UsageError(f"run.{name}: {value}, but the runs in {folder} have {was}; choose another --out")
    elif resume:
        raise UsageError(f"{folder} holds no sweep to resume; leave out --resume, or correct --out")
    elif folder.exists() and (not folder.is_dir() or any(path.name[0] != "." for path in folder.iterdir())):
        raise UsageError(f"{folder} exists and holds no sweep; choose another --out")


def make_launcher(where: str, hosts: str | None, options: str) -> RunLauncher:
    """The launcher for `--on`, with its hosts and options. Raises UsageError."""
    launcher = {launcher.command: launcher for launcher in (LOCAL, HOSTS, SLURM)}[where]
    if (hosts is not None) != (launcher is HOSTS):
        raise UsageError(f"--on {where}: {'give' if launcher is HOSTS else 'leave out'} --hosts")
    if options and launcher is LOCAL:
        raise UsageError("--with: needs --on hosts or --on slurm")
    host_args = ["--hosts", hosts] if hosts is not None else []
    return launcher._replace(options=(*launcher.options, *host_args, *processes.split_args("--with", options)))


@dataclass
class _RunningProcess:
    cell: GridPoint
    process: processes.Child
    output: Path
    began_s: float


def run(sweep: Sweep, log: Log) -> int:
    """Start the unfinished runs, and write the comparison page.

    Returns:
        The exit code: 0, 1 if a run has failed, or 128 + n after signal n.

    Raises:
        UsageError: another process has locked the folder, or it cannot be written.
    """
    with lock.held(sweep.out, log.warn):
        # Another sweep may have ended there since this one was checked.
        _check_folder(sweep.out, sweep.base, sweep.resume)
        return _run_missing(sweep, log)


def _run_missing(sweep: Sweep, log: Log) -> int:
    with os_errors(f"cannot write to {sweep.out}"):
        sweep.out.mkdir(parents=True, exist_ok=True)
        # Atomic, so that a sweep that is killed now can be resumed.
        write_atomically(sweep.out / SETTINGS, degan.settings.dump(sweep.base))
        write_atomically(sweep.out / SOURCE, yaml_text.dump(sweep.source))
    log.log_to(sweep.out / LOG)
    finished = sweep.finished
    waiting = deque(point for point in sweep.cells if point.name not in finished)
    log.log(f"{len(sweep.cells)} runs in {sweep.out}, {len(waiting)} to go, {sweep.at_once} at once")
    for point in sweep.cells:
        if keys := _outdated_settings(sweep, point, sweep.out / SOURCE):
            log.warn(f"warning: {point.name} keeps the {', '.join(keys)} that it began with")

    running: list[_RunningProcess] = []
    pacer = Pacer(first_s=FIRST_REMINDER_S)
    with Interrupts() as interrupts:
        try:
            while (waiting or running) and not interrupts.count:
                while waiting and len(running) < sweep.at_once:
                    running.append(_start(sweep, waiting.popleft()))
                    log.write("stage", f"{running[-1].cell.name} begins")
                for child in [child for child in running if child.process.poll() is not None]:
                    running.remove(child)
                    _record_result(sweep, child, log)
                if running and pacer.is_due():
                    log.write("progress", _describe_running(running, len(waiting)))
                interrupts.wait(processes.POLL_S)
            if interrupts.count:
                log.log(f"{interrupts.name}: the runs save and exit; a second Ctrl-C kills them")
                seen = interrupts.count
                processes.stop(
                    [child.process for child in running], signal.SIGINT, GRACE_S, lambda: interrupts.count > seen
                )
        finally:
            for child in running:
                processes.kill(child.process)
        if interrupts.count:
            log.log(f"to resume, run the same command with --resume; {len(sweep.finished)} runs are finished")
            return interrupts.exit_code
    return _conclude(sweep, log)


def _describe_running(running: list[_RunningProcess], waiting: int) -> str:
    runs = ", ".join(f"{child.cell.name} for {duration(time.monotonic() - child.began_s)}" for child in running)
    return f"running: {runs}; {waiting} more to go"


def _outdated_settings(sweep: Sweep, point: GridPoint, file: str | Path | None) -> list[str]:
    """The settings in which a stored run differs from a new one. An edit of the file may change only some runs."""
    with contextlib.suppress(UsageError):
        if stored := _stored_settings(sweep.folder(point)):
            new = degan.settings.load(file, [*sweep.overrides, *point.settings], code=sweep.code)
            # A launcher may set the number of workers.
            values = degan.settings.agreed(new) | {WORKERS: stored[WORKERS]}
            if values[BETAS] == list(ADAM_BETAS) and stored[BETAS] == list(Optimiser().betas):
                # A resumed classifier keeps the betas that were the default when it began.
                values[BETAS] = stored[BETAS]
            return [key for key in stored | values if stored.get(key) != values.get(key)]
    return []


def _start(sweep: Sweep, point: GridPoint) -> _RunningProcess:
    folder = sweep.folder(point)
    file, shared = sweeps.origin_of_run(folder, sweep.out / SOURCE, sweep.overrides, point.settings, sweep.code)
    overrides = [part for setting in (*shared, *point.settings) for part in ("--set", setting)]
    launcher = sweep.way
    resume = launcher.resume if (folder / launcher.mark).exists() else ()
    output = sweep.out / f"{point.name}.log"
    code = code_option.to_args(sweep.code)
    args = [str(file), "--out", str(folder), *overrides, *code, *launcher.options, *resume]
    # Each of these runs would take all cores, and threads without a core stall their step.
    shares_machine = launcher.command == "local" and sweep.at_once > 1 and not code_option.is_script(sweep.code)
    environment = processes.environment_for_degan(one_thread=shares_machine)
    with open(output, "wb") as stream:
        process = processes.start([*sweep.commands.launch, launcher.command, *args], stream, environment=environment)
    return _RunningProcess(point, process, output, time.monotonic())


def _record_result(sweep: Sweep, child: _RunningProcess, log: Log) -> None:
    """Append an ended run to the journal."""
    seconds = time.monotonic() - child.began_s
    code = child.process.returncode
    last = processes.last_lines(child.output, count=1) or [processes.describe_exit(code)]
    why = "" if code == 0 else last[0].strip().removeprefix("error: ")
    line = {
        "run": child.cell.name,
        "settings": child.cell.settings,
        "code": code,
        "seconds": round(seconds, 1),
        "why": why,
    }
    with open(sweep.out / JOURNAL, "a", encoding="utf-8") as file:
        file.write(json.dumps(line) + "\n")
    outcome = f"{child.cell.name} {'ended' if code == 0 else 'failed'} after {duration(seconds)}"
    log.log(f"{outcome}: {why}" if why else outcome)


def _conclude(sweep: Sweep, log: Log) -> int:
    """Print the table and the failures, and write the page."""
    finished = sweep.finished
    done = [point for point in sweep.cells if point.name in finished]
    if done:
        log.log(table(sweep, done))
    if len(done) > 1:
        _log_comparison([sweep.folder(point) for point in done], log)
    reasons = {line.get("run"): line.get("why") for line in sweep.journal()}
    for point in sweep.cells:
        if point.name not in finished:
            log.error(f"{point.name} failed: {reasons.get(point.name)}; its output is {sweep.out / point.name}.log")
    if len(done) > 1:
        pages.compare([sweep.folder(point) for point in done], sweep.out / PAGE, log)
    if len(done) < len(sweep.cells):
        log.log("to retry the failed runs, run the same command with --resume")
    elif line := next_command.after_finish(sweep.folder(done[0]), sweep.base, sweep.code):
        log.log(line)
    return 0 if len(done) == len(sweep.cells) else 1


def _log_comparison(folders: Sequence[Path], log: Log) -> None:
    """Say what differs between the runs' data and sites, and tabulate each cross-validation."""
    # The user may have removed the folder of a finished run.
    with contextlib.suppress(UsageError):
        entries = compare_data.read(folders)
        for sentence in compare_data.data_comparison(entries).sentences():
            log.log(sentence)
        # A sweep over another setting may have the same fold in all runs.
        has_folds = len({entry.settings.get("data.fold") for entry in entries}) > 1
        for names, result in compare_data.cross_validations(entries) if has_folds else ():
            log.log(f"cross-validation of {'; '.join(names)}:\n{cross_validation.table(result).markdown().rstrip()}")


def table(sweep: Sweep, done: Sequence[GridPoint]) -> str:
    """Tabulate each run: its worst worker's last and best metric value, the total bytes sent, and the time."""
    rows = [["run", "", "last", "best", "sent", "time"], *(_row(sweep.folder(point)) for point in done)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for label, *cells in rows:
        aligned = (text.rjust(width) for text, width in zip(cells, widths[1:], strict=True))
        lines.append("  ".join([label.ljust(widths[0]), *aligned]).rstrip())
    return "\n".join(lines)


def _row(folder: Path) -> list[str]:
    try:
        run = read_run(folder, with_images=False)
    except UsageError:
        # The user may have removed the folder of a finished run.
        return [folder.name, "", "-", "-", "-", "-"]
    name = facts.primary_metric(run) or ""
    values = [point.value for point in facts.curve(run, name)]
    best = point.value if (point := facts.best(run, name)) else None
    return [
        folder.name,
        word(name) if name else "",
        or_dash(values[-1] if values else None),
        or_dash(best),
        or_dash(facts.total(run, "sent_bytes") or None, byte_size),
        or_dash(facts.seconds(run) or None, duration),
    ]


def dry(sweep: Sweep, log: Log) -> int:
    """Print the runs without running them. Raises UsageError: a local sweep's data cannot be read."""
    swept = {setting.partition("=")[0] for setting in sweep.cells[0].settings}
    has_files = sweep.base.data.name in SITE_DATASETS or sweep.base.data.root
    if sweep.way.command == LOCAL.command and has_files and not swept & {"data", "data.name", "data.root"}:
        check_data(
            degan.settings.changed(sweep.base, mode={"name": "local"}, privacy={}), sweep.code, sweep.commands, log
        )
    finished = sweep.finished
    for point in sweep.cells:
        log.show(f"{point.name}{' (finished)' if point.name in finished else ''}")
    return 0
