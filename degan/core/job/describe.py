"""Writes the files that describe a run when a worker starts: settings, code, data, machine and real samples."""

import contextlib
import itertools
import json
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

import degan.settings
from degan import user_code
from degan.core.job.workload import Workload
from degan.data import history
from degan.errors import UsageError, without_passwords
from degan.outgoing.site_files import LOCAL_TENSORS
from degan.settings import Experiment, relative_paths
from degan.settings.credentials import access_of
from degan.settings.loading import FILE
from degan.settings.schema.data import SITE_DATASETS
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs.environment import describe
from degan.storage.runs.folder import CODE, DATA, ENVIRONMENT, NEAREST, REALS, SHARDS
from degan.training.device.random_generators import RNG_LOCK
from degan.utils import content_digests
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.logs import EVENTS, LOG
from peers.bus.redis.client import server_version
from peers.errors import PeersError


def data_mode(settings: Experiment) -> int | None:
    """The permissions of a file that shows or names samples; None for those of the umask, if the data is public."""
    return PRIVATE if settings.data.name in SITE_DATASETS else None


def restrict_files(settings: Experiment, run: Path, worker: int) -> None:
    """Let only the owner read the existing files that may name or show private samples."""
    if (mode := data_mode(settings)) is not None:
        for folder, name in itertools.product((run, run / f"w{worker}"), (LOG, EVENTS, REALS, NEAREST)):
            # Some file systems have no permissions.
            with contextlib.suppress(OSError):
                (folder / name).chmod(mode)


def write_files(workload: Workload, run: Path, is_first: bool, is_start: bool = False) -> None:
    """Write the worker's files, and the run folder's shared ones if they are missing or `is_first` is set.

    Args:
        is_start: whether the worker is at step 0.
    """
    settings = workload.settings
    home = run / f"w{workload.worker}"
    mode = data_mode(settings)
    restrict_files(settings, run, workload.worker)
    if workload.origin.settings is None:
        text = degan.settings.dump(settings)
        write_atomically(run / FILE, text, mode=None if without_passwords(text) == text else PRIVATE)
        if paths := relative_paths.record(settings, run):
            write_atomically(run / relative_paths.FILE, paths)
    if settings.mode.is_own:
        user_code.keep(settings.mode, home / CODE)
    if workload.history is not None:
        write_atomically(home / history.FILE, msgspec.json.encode(workload.history), mode=mode)
    write_atomically(home / DATA, workload.found.as_json(), mode=mode)
    if settings.keep_local:
        write_atomically(home / LOCAL_TENSORS, json.dumps({"tensors": sorted(workload.local_names)}))
    environment = environment_json(settings, workload.worker, workload.origin.command_line, workload.device_name)
    write_atomically(home / ENVIRONMENT, environment)

    if is_first or not (run / SHARDS).exists():
        write_atomically(run / SHARDS, shards_json(workload))
    _write_reals(workload, run / REALS, is_start)


def write_contents(workload: Workload, run: Path, is_resumed: bool, log: Callable[[str], None]) -> None:
    """Record the data on which the worker trains or tests from now on."""
    is_new = content_digests.write(run / f"w{workload.worker}", workload.found.contents, is_resumed)
    if is_new and not workload.changes:
        log("the content of the data has changed since the last start; comparisons of this run will say so")


def _write_reals(workload: Workload, path: Path, is_start: bool) -> None:
    """Write the grid of real samples if it is missing.

    Reading a custom dataset may advance the worker's random streams, and the weights must not depend on which worker
    finds the file missing. So at step 0 every worker reads the samples, and later the streams are restored.
    """
    if path.exists() and not (is_start and workload.settings.data.name == "own"):
        return
    with contextlib.nullcontext() if is_start else workload.learner.preserving_rng(workload.origin.is_thread):
        image = workload.reals()
    if image is not None and not path.exists():
        save_png(path, image, data_mode(workload.settings))


def shards_json(workload: Workload) -> str:
    """The class counts of all workers' shards, for the report."""
    return json.dumps({"classes": list(workload.classes), "counts": workload.counts})


def environment_json(settings: Experiment, worker: int, command_line: Sequence[str], device: str | None = None) -> str:
    """The text of environment.json; the launcher's records have the same keys.

    The Redis version is null if no server answers: the local mode needs none.
    """
    urls = settings.peers if isinstance(settings.peers, list) else []
    kind = version = None
    if worker < len(urls):
        with contextlib.suppress(UsageError, PeersError):
            kind, version = server_version(urls[worker], access_of(settings, worker)[0])
    # Threads fork their loader workers under this lock. A fork would keep the pipe to `git` open, and block its reader.
    with RNG_LOCK:
        return describe(command_line, {"kind": kind, "version": version, "urls": urls}, device)
