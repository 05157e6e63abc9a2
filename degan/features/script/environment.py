"""The environment variables of a script, and the processes of its other ranks."""

import os
import re
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.settings import Experiment
from degan.settings.script import has_own_files
from degan.utils import die_with_parent

DATA_ROOT, WITHOUT_PEERS = "DEGAN_DATA_ROOT", "DEGAN_WITHOUT_PEERS"
WORKER, WORKER_PID, SEED = "DEGAN_WORKER", "DEGAN_WORKER_PID", "DEGAN_SEED"
WORKERS, OWN_FILES, OUT = "DEGAN_WORKERS", "DEGAN_OWN_FILES", "DEGAN_OUT"
# For the processes that a script starts: the arguments of the guard of its files.
GUARD = "DEGAN_GUARD"
# Set by `degan hosts`.
LAUNCHED = "DEGAN_LAUNCHED"
# In a script's arguments.
ROOT_PLACEHOLDER = "{data_root}"
# After `$` it is a variable of Hydra or a shell.
OUT_PLACEHOLDER = re.compile(r"(?<!\$)\{out\}")
RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR", "MASTER_PORT")


def data_root(default: str | os.PathLike[str] | None = None) -> Path:
    """The folder with this site's data, as a `Path`: `data.root`, or the `--root` of `degan join`.

    Args:
        default: the folder to use if none is set, as in a plain `python train.py` without `$DEGAN_DATA_ROOT`.

    Raises:
        UsageError: no folder is set, and there is no `default`.
    """
    root = os.environ.get(DATA_ROOT) or default
    if root is None:
        fix = "set data.root, or give degan join --root DIR" if WORKER_PID in os.environ else f"set {DATA_ROOT}"
        raise UsageError(f"degan.data_root() has no folder; {fix}, or give it a default: degan.data_root('data')")
    return Path(root)


def out(default: str | os.PathLike[str] = ".") -> Path:
    """This worker's folder for the script's results, `RUN/wN/out`, as a `Path`. It is created if it is missing.

    A resume gets the same folder. The baseline, which reruns the script without peers, gets a separate one. In the
    script's arguments, `{out}` stands for it.

    Args:
        default: the folder in a plain `python train.py` without `$DEGAN_OUT`.

    Raises:
        UsageError: the folder cannot be made.
    """
    folder = Path(os.environ.get(OUT) or default)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"degan.out(): cannot make {folder} ({error.strerror}); choose another folder") from None
    return folder


def with_out(command: Sequence[str]) -> list[str]:
    """A script with its arguments, in which `{out}` is replaced."""
    return [command[0], *(OUT_PLACEHOLDER.sub(lambda match: str(out()), word) for word in command[1:])]


def site_variables(settings: Experiment, worker: int) -> dict[str, str]:
    """The variables that a worker sets for its script. Raises UsageError: the data's folder is missing."""
    variables = {WORKER: str(worker), WORKER_PID: str(os.getpid()), SEED: str(settings.seed)}
    variables[WORKERS] = str(max(settings.workers, worker + 1))
    variables[OWN_FILES] = "1" if has_own_files(settings) else ""
    if (path := _site_root(settings)) is not None:
        if not path.exists():
            raise UsageError(f"data.root: {settings.data.folder} does not exist; give the folder with this site's data")
        variables[DATA_ROOT] = str(path)
    return variables


def _site_root(settings: Experiment) -> Path | None:
    return None if settings.data.folder is None else Path(settings.data.folder).expanduser().absolute()


def site_arguments(settings: Experiment, words: Sequence[str]) -> list[str]:
    """The script's arguments at this site, which adds `words`. Raises UsageError: they need a missing `data.root`."""
    arguments = [*settings.script.arguments, *words]
    root = _site_root(settings)
    if root is None and any(ROOT_PLACEHOLDER in one for one in arguments):
        raise UsageError(
            f"the script's arguments have {ROOT_PLACEHOLDER}, but data.root is not set; add --set data.root=[A,B], or "
            "give degan join --root DIR"
        )
    return [one.replace(ROOT_PLACEHOLDER, str(root)) for one in arguments]


def alone(exchange: Path, out: Path) -> dict[str, str]:
    """The environment for rerunning this worker's script without peers; `exchange` holds the `RerunPlan`."""
    excluded = (WORKER_PID, GUARD, *RANK_VARIABLES)
    names = [name for name in os.environ if name not in excluded and "TORCHELASTIC" not in name]
    # Another thread may remove a variable meanwhile.
    variables = {name: one for name in names if (one := os.environ.get(name)) is not None}
    # Other programs can read its temporary files, because the guard leaves this folder alone.
    return variables | {WITHOUT_PEERS: str(exchange), "TMPDIR": str(exchange), OUT: str(out)}


def is_under_torchrun() -> bool:
    return "TORCHELASTIC_RUN_ID" in os.environ


def is_other_rank() -> bool:
    """Whether torchrun has started this worker's command, and not as rank 0."""
    return is_under_torchrun() and os.environ.get("RANK", "0") != "0"


def rank_variables(ranks: int) -> list[dict[str, str]]:
    """The variables that torchrun would give to each of `ranks` processes on this machine."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    return [
        dict(zip(RANK_VARIABLES, map(str, (rank, rank, ranks, ranks, 0, "127.0.0.1", port)), strict=True))
        | {"TORCHELASTIC_RUN_ID": "none"}
        for rank in range(ranks)
    ]


def start(command: Sequence[str], environment: Mapping[str, str], cwd: Path | None = None) -> subprocess.Popen[bytes]:
    """Run a script with its arguments, as `python` does, in a process that ends with this one. Main thread only."""
    # With this variable a script would not find the modules beside it.
    environment = {name: value for name, value in environment.items() if name != "PYTHONSAFEPATH"}
    wrapper = [sys.executable, "-I", "-S", die_with_parent.__file__, str(os.getpid())]
    # In a new session, so that Ctrl-C reaches only the worker.
    return subprocess.Popen([*wrapper, sys.executable, *command], env=environment, cwd=cwd, start_new_session=True)


def start_ranks(
    command: Sequence[str], ranks: int, environment: Mapping[str, str], cwd: Path | None = None
) -> list[subprocess.Popen[bytes]]:
    """Call `start` once for each rank."""
    return [
        start(command, {**environment, **variables}, cwd)
        for variables in (rank_variables(ranks) if ranks > 1 else [{}])
    ]
