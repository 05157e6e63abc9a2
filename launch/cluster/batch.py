"""One task of a batch job whose nodes share a file system: a Redis on this node, and the worker of this task.

    python -m degan.worker.batch RUN [--code FILE | --script FILE]      once for each worker, by srun, for example

Each task starts a Redis on a free port, with its files on the node's local disk, and writes the address into RUN/nodes.
Once all addresses are there, it runs its worker. The exit code is the worker's, or 75 if the worker was stopped before
its last step, so that the job is requeued.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType

import degan.settings
from degan.errors import UsageError
from degan.settings import code_option, project_copy
from degan.settings.loading import FILE as SETTINGS
from degan.storage.runs import choice
from degan.storage.runs.folder import STATS
from degan.storage.runs.lines import read_lines
from degan.storage.runs.records import planned_steps
from degan.utils import console
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.rank import worker_number
from launch import processes
from launch.hosts import agent
from launch.local import servers
from launch.local.plan import needs_of

JOB, PASSWORD, NODES = "job.yaml", "password", "nodes"
EXIT_UNFINISHED = 75
ADDRESS_TIMEOUT_S, PEERS_EXIT_TIMEOUT_S, POLL_S = 600.0, 120.0, 0.2
# All tasks receive these, so all workers stop after the same step. Slurm signals only this process if it tracks
# processes by cgroups. Otherwise it signals the worker too, which would then stop without agreeing on a step.
STOP_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT)


def main(argv: list[str]) -> int:
    """Run the task; returns the exit code."""
    return console.run("degan.worker.batch", lambda: _run(Path(argv[0]), argv[1:]))


def _run(run: Path, worker_args: list[str]) -> int:
    for signum in STOP_SIGNALS:
        signal.signal(signum, _exit_unfinished)
    settings = degan.settings.load(run / JOB)
    number, _ = worker_number(None, settings.places, os.environ, socket.gethostname())
    if number == 0 and worker_args:
        warn_of_edits(run, code_option.parse_option(worker_args[-1])[0])
    # A requeued job has new addresses.
    rendezvous = run / NODES / "-".join(os.environ.get(name, "0") for name in ("SLURM_JOB_ID", "SLURM_RESTART_COUNT"))
    rendezvous.mkdir(parents=True, exist_ok=True)
    local_folder = Path(tempfile.mkdtemp(prefix="degan-"))
    try:
        password = (run / PASSWORD).read_text()
        program = agent.describe()["redis"]
        if program is None:
            raise UsageError(f"{socket.gethostname()}: {servers.INSTALL_HINTS['redis']}")
        port = agent.start_redis(str(local_folder), program, password)["port"]
        urls = _exchange_addresses(
            rendezvous, number, settings.places, f"redis://:{password}@{socket.gethostname()}:{port}"
        )
        node_settings = degan.settings.changed(settings, peers=urls)
        write_atomically(local_folder / SETTINGS, degan.settings.dump(node_settings), mode=PRIVATE)
        needs = needs_of(settings)
        os.environ.update(needs.slurm_environment)
        signals = list[int]()
        code = _work(number, local_folder / SETTINGS, run, worker_args, signals.append)
        # The others may still read from this node's Redis.
        (rendezvous / f"{number}.ended").touch()
        _wait_for_files([rendezvous / f"{other}.ended" for other in range(settings.places)], PEERS_EXIT_TIMEOUT_S)
        # A worker that is still starting has no handler for the signal, and has nothing to save.
        has_ended_on_request = code in (0, -signal.SIGUSR2) and _is_unfinished(run, number, settings.run.steps)
        # A worker that has left its loop by itself, without a signal, would do so again if requeued.
        return EXIT_UNFINISHED if has_ended_on_request and (signals or not needs.may_end_early) else code
    finally:
        agent.end(str(local_folder), is_done=False)
        shutil.rmtree(local_folder, ignore_errors=True)


def warn_of_edits(run: Path, file: str) -> None:
    """Name the files that have changed since the plan listed them, if the job cannot work in its copy."""
    found = project_copy.layout_of(file)
    if not (found and found[1].links_start) and (names := project_copy.edited(run / project_copy.FOLDER, Path.cwd())):
        print(
            f"warning: {', '.join(names)} changed after the job was written; it imports the earlier modules, "
            f"but opens the files in {Path.cwd()}",
            file=sys.stderr,
        )


def _is_unfinished(run: Path, number: int, steps: int) -> bool:
    """Whether a worker has not logged the last step of a run of at most so many."""
    stats = run / f"w{number}" / STATS
    lines = read_lines(stats) if stats.exists() else []
    newest = lines[-1] if lines else {}
    return int(newest.get("step", 0)) < choice.last_step(run, planned_steps([newest]) or steps)


def _exit_unfinished(number: int, frame: FrameType | None) -> None:
    """Signal handler until the worker starts: exit with the code that requeues the job."""
    sys.exit(EXIT_UNFINISHED)


def _exchange_addresses(rendezvous: Path, number: int, workers: int, url: str) -> list[str]:
    write_atomically(rendezvous / str(number), url, mode=PRIVATE)
    files = [rendezvous / str(other) for other in range(workers)]
    if missing := _wait_for_files(files, ADDRESS_TIMEOUT_S):
        raise UsageError(
            f"task {missing[0].name} did not report its address within {ADDRESS_TIMEOUT_S:.0f} s in {rendezvous}; "
            "check that it has started, and that all nodes share this folder"
        )
    return [file.read_text() for file in files]


def _wait_for_files(files: list[Path], timeout_s: float) -> list[Path]:
    """Wait until all files exist; returns the files that are still missing at the timeout."""
    deadline = time.monotonic() + timeout_s
    while missing := [file for file in files if not file.exists()]:
        if time.monotonic() > deadline:
            return missing
        time.sleep(POLL_S)
    return []


def _work(
    number: int,
    settings: Path,
    run: Path,
    worker_args: list[str],
    note_signal: Callable[[int], None] = lambda number: None,
) -> int:
    resume = ["--resume", "latest"] if any(run.glob("w*/checkpoints/[0-9]*")) else []
    files = ["--config", str(settings), "--out", str(run)]
    command = [sys.executable, "-m", "degan.worker", str(number), *files, *worker_args, *resume]
    received_signals = list[int]()
    for signum in STOP_SIGNALS:
        signal.signal(signum, lambda number, frame: received_signals.append(number))
    command = processes.ignore_signals([signal.SIGUSR1, signal.SIGTERM], command)
    process = processes.start(command, None, None, bond=processes.Lifetime.IN_OUR_GROUP, environment=os.environ)
    while process.poll() is None:
        if received_signals:
            note_signal(received_signals[0])
            received_signals.clear()
            process.send_signal(signal.SIGUSR2)
        time.sleep(POLL_S)
    return process.returncode
