"""The worker number of this process: from the command line, or from a scheduler's variables."""

import contextlib
import os
import re
from collections.abc import Mapping
from typing import NamedTuple

from degan.errors import UsageError, without_passwords

RANK_VARIABLES = (
    *("RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", "MV2_COMM_WORLD_RANK"),
    "JOB_COMPLETION_INDEX",
)
SIZE_VARIABLES = ("WORLD_SIZE", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE")


# The innermost launcher comes first: torchrun and mpirun may run under srun.
LAUNCHERS = (
    ("torchrun", "RANK", "WORLD_SIZE"),
    ("mpirun", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("mpirun", "PMI_RANK", "PMI_SIZE"),
    ("srun", "SLURM_PROCID", "SLURM_NTASKS"),
)
# Slurm's own steps, such as the shell of salloc, have IDs from this one on.
FIRST_SPECIAL_STEP = 0xFFFFFFF0
# Set for a worker whose `launch.cluster.task` writes the report, and says how to resume.
IN_TASK = "DEGAN_IN_TASK"


class Rank(NamedTuple):
    """This process's place among those that a launcher has started."""

    launcher: str
    number: int
    size: int


def launched_as(environment: Mapping[str, str]) -> Rank | None:
    """None if no launcher has started this process."""
    for launcher, *names in LAUNCHERS:
        number, size = (environment.get(name, "").strip() for name in names)
        if number.isdecimal() and size.isdecimal() and int(number) < int(size):
            return (
                None if launcher == "srun" and _is_slurm_shell(environment) else Rank(launcher, int(number), int(size))
            )
    return None


def launcher_variables(environment: Mapping[str, str]) -> list[str]:
    """The names by which a script would mistake the other workers for its own ranks; Slurm's are not among them."""
    pattern = (
        r"(LOCAL_|GROUP_|ROLE_|NODE_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|(TORCHELASTIC|OMPI_COMM|MV2_COMM|PMIX?)_.*"
    )
    return [name for name in environment if re.fullmatch(pattern, name)]


def _is_slurm_shell(environment: Mapping[str, str]) -> bool:
    """A batch script and an interactive shell have the job's number of tasks, but run only once."""
    if not (step := environment.get("SLURM_STEP_ID", "")):
        return environment.get("ENVIRONMENT") == "BATCH"
    if not step.isdecimal() or int(step) >= FIRST_SPECIAL_STEP:
        return True
    if "SLURM_PTY_PORT" not in environment or int(environment["SLURM_PROCID"]):
        return False

    # The steps and jobs that start in the shell of `srun --pty` inherit its variables. Only the process that Slurm has
    # started tells them apart: the shell has a terminal, and a batch script's parent is named after its step.
    import psutil

    try:
        task = psutil.Process(int(environment.get("SLURM_TASK_PID", "")))
        if task.terminal() and task.pid != os.getpid():
            return True
    except ValueError, psutil.Error:
        # The process is hidden, as in a container.
        return os.isatty(0)
    with contextlib.suppress(psutil.Error):
        return ".batch]" in " ".join(psutil.Process(task.ppid()).cmdline())
    return False


def worker_number(given: str | None, workers: int, environment: Mapping[str, str], host: str) -> tuple[int, str]:
    """Return the worker number and a description of where it came from.

    Args:
        given: the number on the command line, or None.
        host: the host name, whose trailing number (pod-3) is the last resort.

    Raises:
        UsageError: no number, one outside 0..workers-1, or variables that disagree.
    """
    if given is not None:
        return _parse_number(given, "the command line", workers), "the command line"
    variables = {name: environment[name] for name in RANK_VARIABLES if environment.get(name)}
    if variables:
        numbers = {name: _parse_number(text, f"the variable {name}", workers) for name, text in variables.items()}
        if len(set(numbers.values())) > 1:
            listing = ", ".join(f"{name} is {number}" for name, number in numbers.items())
            first = next(iter(numbers))
            raise UsageError(
                f'which worker is this? {listing}; give the number yourself: degan worker "${first}" ... '
                "(a launcher inside another one, such as torchrun under Slurm, renumbers them)"
            )
        name, number = next(iter(numbers.items()))
        return number, f"the variable {name}"
    ordinal = re.search(r"-(\d+)$", host.split(".", maxsplit=1)[0])
    if ordinal:
        return _parse_number(ordinal[1], f"the host name {host}", workers), f"the host name {host}"
    raise UsageError(f"which worker is this? give a number from 0 to {workers - 1}: degan worker 0 ...")


def _parse_number(text: str, source: str, workers: int) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text.strip()):
        shown = without_passwords(text)
        shown = shown if len(shown) <= 40 else f"{shown[:40]}..."
        raise UsageError(f"worker {shown!r} (from {source}) is not a number; expected 0 to {workers - 1}")
    number = int(text)
    if number >= workers:
        raise UsageError(f"worker {number} (from {source}) is outside 0..{workers - 1}; `peers` lists {workers}")
    return number


def size_warnings(workers: int, environment: Mapping[str, str]) -> list[str]:
    """Return a warning for each scheduler variable whose world size differs from the experiment's."""
    return [
        f"{name} is {environment[name]!r}, but this experiment has {workers} workers; `peers` decides"
        for name in SIZE_VARIABLES
        if environment.get(name, "").strip() not in ("", str(workers))
    ]
