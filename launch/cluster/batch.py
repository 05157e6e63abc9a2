"""One task of a job of `degan slurm`: a `launch.cluster.task.Task` that also requeues its job.

    python -m degan.worker.batch RUN [--code FILE | --script FILE]      once for each worker, by srun

After Slurm's notice, the job is requeued when all workers have stopped, or at the latest just before its time limit.
By then a worker in a long pass has saved an interim checkpoint. Any task can requeue it, so no dead one prevents that.
"""

import argparse
import contextlib
import os
import shlex
import signal
import socket
import sys
import time
from pathlib import Path

import degan.settings
from degan.errors import UsageError, os_errors
from degan.project import remote_copy
from degan.settings import code_option
from degan.storage.runs.folder import worker_folders
from degan.utils import console
from degan.utils.rank import Rank, worker_number
from launch import processes
from launch.cluster import slurm_queue
from launch.cluster.project_links import ProjectLinks
from launch.cluster.rendezvous import FileStore
from launch.cluster.task import EXIT_UNFINISHED, Task
from launch.output import Output
from launch.placement import checkpoints_of

NOTICES = {signal.SIGUSR1, signal.SIGUSR2}
# The notice that the job script asks for, and how long before the time limit the job is requeued at the latest.
NOTICE_S, MARGIN_S = 120.0, 10.0
# In a start's folder: the newest saved step when it was requeued, and a mark that one of its workers was killed.
REQUEUED, KILLED = "requeued", "killed"
MAX_STARTS_AT_ONE_STEP = 3


class BatchTask(Task):
    def __init__(self, run: Path, code: str | None):
        settings = degan.settings.load(run / slurm_queue.JOB)
        number, _ = worker_number(None, settings.places, os.environ, socket.gethostname())
        super().__init__(Rank("srun", number, settings.places), settings, run, code, [], Output())
        self.resume_hint = (
            f"unless the job is requeued, resume it with: sbatch {shlex.quote(str(run / slurm_queue.SCRIPT))}"
        )
        self._job, self._start = os.environ.get("SLURM_JOB_ID", ""), slurm_queue.start_folder(run)
        found = remote_copy.layout_of(code_option.parse_option(code)[0]) if code else None
        has_links = found is not None and found[1].links_start and found[0].resolve() != Path.cwd()
        self._links = ProjectLinks(run, Path.cwd(), settings, self.log) if has_links else None
        # From the notice on: the time limit, on the monotonic clock.
        self._limit_s: float | None = None
        self._knows_limit = self._has_decided = False

    def prepare(self) -> None:
        """`degan slurm` has checked the settings."""
        if self.code:
            warn_of_edits(self.folder, code_option.parse_option(self.code)[0])
        if self._links is not None:
            with os_errors(f"cannot prepare {self.folder / remote_copy.FOLDER}"):
                self._links.detach()

    def tick(self) -> None:
        if self._limit_s is None and NOTICES.intersection(self.signals):
            left_s = slurm_queue.seconds_left(self._job)
            self._knows_limit, self._limit_s = (
                left_s is not None,
                time.monotonic() + (NOTICE_S if left_s is None else left_s),
            )
        is_due = self._limit_s is not None and time.monotonic() > self._limit_s - MARGIN_S
        if is_due or (signal.SIGTERM in self.signals and self._limit_s is not None and not self._knows_limit):
            self._requeue()
        elif signal.SIGTERM in self.signals:
            # The user has cancelled the job, or Slurm has pre-empted it, and requeues it by its own rules.
            self._has_decided = True

    def note_exit(self, code: int) -> None:
        if code < 0:
            with contextlib.suppress(OSError):
                (self._start / KILLED).touch()

    def report(self, is_finished: bool) -> None:
        if self._links is not None:
            with contextlib.suppress(OSError):
                self._links.restore()
        super().report(is_finished)

    def conclude(self, code: int) -> int:
        if code:
            self.tick()
        # A worker that a killed peer has left alone stops, and both can resume.
        has_lost_peer = code == console.ISOLATED and (self._start / KILLED).exists()
        if has_lost_peer or (code == EXIT_UNFINISHED and self._limit_s is not None):
            self._requeue()
        return super().conclude(code)

    def _requeue(self) -> None:
        if self._has_decided or not self._job:
            return
        self._has_decided = True
        step = str(
            max((step for home in worker_folders(self.folder).values() for step in checkpoints_of(home)), default=0)
        )
        try:
            with open(self._start / REQUEUED, "x") as mark:
                mark.write(step)
        except FileExistsError:
            # Another task requeues the job.
            return
        except OSError as error:
            self.log.warn(f"warning: cannot write to {self._start}: {error.strerror}")

        steps = [one.read_text() for one in self._start.parent.glob(f"{self._job}-*/{REQUEUED}")]
        if steps.count(step) >= MAX_STARTS_AT_ONE_STEP:
            self.log.error(
                f"the job is not requeued: {MAX_STARTS_AT_ONE_STEP} of its starts have ended at checkpoint {step}; "
                "raise its time limit or its memory, or shorten the passes"
            )
            return
        self.log.log(f"requeueing job {self._job}, which continues from checkpoint {step}")
        try:
            result = processes.run(["scontrol", "requeue", self._job], slurm_queue.TIMEOUT_S)
            # The requeue itself may end scontrol by a signal.
            why = result.errors.strip() if result.code > 0 else ""
        except UsageError as error:
            why = str(error)
        if why:
            self.log.error(f"cannot requeue the job ({why}); submit {self.folder / slurm_queue.SCRIPT} again")


def main(argv: list[str]) -> int:
    """Run the task; returns the exit code."""
    parser = argparse.ArgumentParser(prog="degan.worker.batch")
    parser.add_argument("run", type=Path)
    code_option.add_options(parser)
    arguments = parser.parse_args(argv)
    store = FileStore(slurm_queue.start_folder(arguments.run))
    return console.run(parser.prog, lambda: BatchTask(arguments.run, arguments.code).run(lambda: store))


def warn_of_edits(run: Path, file: str) -> None:
    """Name the files that have changed since the plan listed them, if the job cannot work in its copy."""
    found = remote_copy.layout_of(file)
    if not (found and found[1].links_start) and (names := remote_copy.edited(run / remote_copy.FOLDER, Path.cwd())):
        print(
            f"warning: {', '.join(names)} changed after the job was written; it imports the earlier modules, "
            f"but opens the files in {Path.cwd()}",
            file=sys.stderr,
        )
