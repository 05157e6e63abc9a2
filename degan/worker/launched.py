"""`python -m degan.worker` under torchrun, srun or mpirun, with no addresses: each rank becomes a `Task`."""

import argparse
import contextlib
import datetime
import os
import socket
from collections.abc import Iterator

from degan.errors import UsageError
from degan.settings import code_option, script
from degan.storage.runs.folder import SETTINGS
from degan.utils.logs import Log
from degan.utils.option_checks import check_not_overridden, no_effect
from degan.utils.paths import run_folder
from degan.utils.rank import Rank, launcher_variables
from launch.cluster import rendezvous, slurm_queue
from launch.cluster.task import Task
from launch.local.plan import load_experiment


class TorchStore:
    """The `rendezvous.Store` at `$MASTER_ADDR:$MASTER_PORT`, of torchrun's agent or else of rank 0."""

    advice = "check its log, and that all nodes have the same MASTER_ADDR and MASTER_PORT"

    def __init__(self, rank: Rank):
        from torch.distributed.rendezvous import rendezvous as open_store

        host, port = os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]
        self.name = f"PyTorch's store at {host}:{port}"
        timeout = datetime.timedelta(seconds=rendezvous.TIMEOUT_S)
        with self._explaining():
            self._store, _, _ = next(open_store("env://", rank.number, rank.size, timeout=timeout))
            with socket.create_connection((host, int(port)), 30) as probe:
                self.own_address, self.address = probe.getsockname()[0], probe.getpeername()[0]

    def put(self, key: str, value: bytes) -> None:
        with self._explaining():
            self._store.set(f"degan/{key}", value)

    def get(self, key: str) -> bytes | None:
        with self._explaining():
            return bytes(self._store.get(f"degan/{key}")) if self._store.check([f"degan/{key}"]) else None

    @contextlib.contextmanager
    def _explaining(self) -> Iterator[None]:
        try:
            yield
        except (RuntimeError, OSError, ValueError) as error:
            cause = str(error).partition("\n")[0]
            raise UsageError(f"cannot use {self.name} ({cause}); check the log of its node") from None


def run(rank: Rank, arguments: argparse.Namespace, log: Log) -> int:
    """Returns the exit code. Raises UsageError."""
    if arguments.resume not in (None, "latest"):
        raise UsageError("--resume: a launcher's ranks resume from the latest checkpoints; use degan fork to go back")
    if arguments.minutes is not None:
        raise UsageError("--minutes: not for a launcher's ranks; give the total instead, as --set run.minutes=N")
    if arguments.takeover:
        raise no_effect("--takeover", f"{rank.launcher} starts all workers together")
    check_not_overridden(arguments.set, "peers", rank.launcher, rank.size)
    overrides = [
        *arguments.set,
        *([script.arguments_override(arguments.script_words)] if arguments.script_words else []),
    ]
    settings = load_experiment(arguments.config, rank.size, overrides, arguments.code)
    folder = run_folder(arguments.out, settings.name)
    if (folder / SETTINGS).exists():
        settings = load_experiment(arguments.config, rank.size, overrides, arguments.code, True, arguments.out)

    options = [flag for flag, is_set in (("--quiet", arguments.quiet), ("--log-json", arguments.log_json)) if is_set]
    task = Task(rank, settings, folder, code_option.for_workers(arguments.code, settings), options, log)
    for name in launcher_variables(os.environ):
        del task.environment[name]
    if os.environ.get("MASTER_ADDR") and os.environ.get("MASTER_PORT"):
        return task.run(lambda: TorchStore(rank))
    return task.run(lambda: rendezvous.FileStore(slurm_queue.start_folder(folder)))
