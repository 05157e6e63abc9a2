"""What Slurm says about the jobs of a run folder."""

import contextlib
import os
import re
import shlex
import shutil
from pathlib import Path

from degan.errors import UsageError
from launch import processes

SCRIPT, JOB, OUTPUT = "job.sh", "job.yaml", "slurm.txt"
# In a run folder: one folder `JOB-RESTARTS` for each start of a job.
NODES = "nodes"
UNKNOWN = "UNKNOWN"
TIMEOUT_S = 20.0


def start_folder(run: Path) -> Path:
    return run / NODES / "-".join(os.environ.get(name, "0") for name in ("SLURM_JOB_ID", "SLURM_RESTART_COUNT"))


def _ask(*options: str, timeout_s: float = TIMEOUT_S) -> str:
    """The output of squeue; `UNKNOWN` if it fails."""
    with contextlib.suppress(UsageError):
        result = processes.run(["squeue", "--noheader", *options], timeout_s)
        if not result.code or "Invalid job id" in result.errors:
            return result.output.strip()
    return UNKNOWN


def state_of(job: str) -> str:
    """Such as `PENDING (Resources)`; empty if the job has left the queue."""
    return _ask("--jobs", job, "--format=%T (%r)").removesuffix(" (None)")


def seconds_left(job: str) -> float | None:
    """Until the job's time limit; None if Slurm does not say."""
    if (answer := _ask("--jobs", job, "--format=%L", timeout_s=5.0)) == "UNLIMITED":
        return float("inf")
    if not (match := re.fullmatch(r"(?:(\d+)-)?(?:(\d+):)?(\d+):(\d+)", answer)):
        return None
    return sum(int(count or 0) * unit_s for count, unit_s in zip(match.groups(), (86400, 3600, 60, 1), strict=True))


def queued_job(folder: Path) -> str | None:
    """The ID of the run's job, if it waits or runs, or Slurm does not say. A second job would share its folder."""
    jobs = {path.name.partition("-")[0] for path in (folder / NODES).glob("[1-9]*-*")}
    for job in sorted(jobs):
        if state_of(job):
            return job
    # A job that the user has submitted with sbatch leaves no trace until it starts.
    for line in _ask("--user", str(os.getuid()), "--format=%i %o").splitlines():
        job, _, command = line.partition(" ")
        if os.path.realpath(command) == os.path.realpath(folder / SCRIPT):
            return job
    return None


def describe(folder: Path) -> tuple[str, str]:
    """For a run in which no worker trains: `queued`, `starting` or "" for neither, and a line for the user."""
    if not shutil.which("squeue"):
        return "", "squeue is not on PATH, so this cannot show whether the job is in Slurm's queue"
    if not (job := queued_job(folder)) or not (state := state_of(job)):
        return "", f"the job is not in Slurm's queue; to submit it: sbatch {shlex.quote(str(folder / SCRIPT))}"
    if state == UNKNOWN:
        return "", f"Slurm does not say whether job {job} is in its queue; try squeue"
    return "starting" if state.startswith("RUNNING") else "queued", f"Slurm's job {job} is {state}"
