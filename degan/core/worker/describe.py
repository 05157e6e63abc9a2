"""Writes the files that describe a run when a worker starts: settings, code, data, machine and real samples."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

import degan.settings
from degan import user_code
from degan.core.worker.setup import Setup, shards_json
from degan.data import history
from degan.errors import UsageError
from degan.features.privacy.gossip.resumes import record_resume, with_resumes
from degan.settings import Experiment, relative_paths
from degan.settings.credentials import access_of
from degan.settings.loading import FILE
from degan.storage.artifacts.class_grid import class_grid
from degan.storage.artifacts.image_grids import grid, is_drawable, save_png
from degan.storage.runs.environment import describe
from degan.storage.runs.folder import CODE, DATA, ENVIRONMENT, PRIVACY, REALS, SHARDS
from degan.storage.runs.lines import read_object
from degan.training.random_generators import RNG_LOCK
from degan.utils import content_digests
from degan.utils.atomic import write_atomically
from degan.utils.seeds import spawn_seed
from peers.bus.redis.client import server_version
from peers.errors import PeersError

# A grid of samples is square.
GRID_COLUMNS = 8


def write_files(setup: Setup, run: Path, is_first: bool, is_start: bool = False) -> None:
    """Write the worker's files, and the run folder's shared ones if they are missing or `is_first` is set.

    Args:
        is_start: whether the worker is at step 0.
    """
    settings = setup.settings
    home = run / f"w{setup.worker}"
    if setup.origin.settings is None:
        write_atomically(run / FILE, degan.settings.dump(settings))
        if paths := relative_paths.record(settings, run):
            write_atomically(run / relative_paths.FILE, paths)
    if settings.mode.is_own:
        user_code.keep(settings.mode, home / CODE)
    if settings.has_epsilon and setup.write_privacy_record is not None:
        setup.write_privacy_record()
    if setup.history is not None:
        write_atomically(home / history.FILE, msgspec.json.encode(setup.history))
    write_atomically(home / DATA, setup.found.as_json())
    write_atomically(home / ENVIRONMENT, environment_json(settings, setup.worker, setup.origin.command_line))

    if is_first or not (run / SHARDS).exists():
        write_atomically(run / SHARDS, shards_json(setup))
    _write_reals(setup, run / REALS, is_start)


def write_contents(setup: Setup, run: Path, is_resumed: bool, log: Callable[[str], None]) -> None:
    """Record the data on which the worker trains or tests from now on."""
    is_new = content_digests.write(run / f"w{setup.worker}", setup.found.contents, is_resumed)
    if is_new and not setup.changes:
        log("the content of the data has changed since the last start; comparisons of this run will say so")


def _write_reals(setup: Setup, path: Path, is_start: bool) -> None:
    """Write the grid of real samples if it is missing.

    Reading a custom dataset may advance the worker's random streams, and the weights must not depend on which worker
    finds the file missing. So at step 0 every worker reads the samples, and later the streams are restored.
    """
    if setup.sample_reals is None or path.exists() and not (is_start and setup.settings.data.name == "own"):
        return
    with contextlib.nullcontext() if is_start else setup.learner.preserving_rng(setup.origin.is_thread):
        if has_class_rows(setup):
            image = _reals_by_class(setup)
        else:
            image = grid(setup.sample_reals(GRID_COLUMNS**2), GRID_COLUMNS)
    if not path.exists():
        save_png(path, image)


def has_class_rows(setup: Setup) -> bool:
    """Whether the run's grids have one labelled row per class, which is the case for a conditional image GAN."""
    if not setup.settings.conditional:
        return False
    shape = setup.learner.sample_shape
    return len(shape) == 3 and is_drawable(shape)


def _reals_by_class(setup: Setup) -> np.ndarray:
    source = setup.shard.source
    random = np.random.default_rng(spawn_seed(setup.settings.seed, "reals"))

    def take(label: int, count: int) -> torch.Tensor | None:
        chosen = random.permutation(np.flatnonzero(source.labels == label))[:count]
        return source.take(chosen) if len(chosen) else None

    return class_grid(setup.classes, source.sample_shape, take, "none at this site")


def write_privacy(record: dict[str, Any], run: Path, step: int, has_joined: bool, log: Callable[[str], None]) -> None:
    """Record the privacy guarantee for training after `step`. A worker that joins a run repeats no step."""
    earlier = read_object(run / PRIVACY)
    record = with_resumes(record, earlier) if has_joined else record_resume(record, earlier, step, log)
    write_atomically(run / PRIVACY, json.dumps(record))


def environment_json(settings: Experiment, worker: int, command_line: Sequence[str]) -> str:
    """The text of environment.json; the launcher's records have the same keys.

    Args:
        command_line: the command that started this worker.

    The Redis version is null if no server answers: the local mode needs none.
    """
    urls = settings.peers if isinstance(settings.peers, list) else []
    kind = version = None
    if urls:
        with contextlib.suppress(UsageError, PeersError):
            kind, version = server_version(urls[worker], access_of(settings, worker)[0])
    # Threads fork their loader workers under this lock. A fork would keep the pipe to `git` open, and block its reader.
    with RNG_LOCK:
        return describe(command_line, {"kind": kind, "version": version, "urls": urls})
