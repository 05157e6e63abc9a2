"""Recordings: the vectors that workers received from their neighbours, kept for attacks on what was really sent.

`wN/received/000012.safetensors` has the vectors that worker N received in round 12, as they were decoded, with their
noise. `3` has the weights of worker 3, and `3.statistics` its running statistics if the networks have any. The
first and the last round of a recorded step are kept, and each file names its step. In the first round a vector comes
from its sender alone; in the last one it is an average of several workers, with less noise.

In modes that exchange only once, the bundles (`wN/bundles/3.safetensors`) count as recordings of round 1.
"""

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load_file, save_file

from degan.errors import UsageError
from degan.migrations.recordings import step_of
from degan.settings import Experiment
from degan.settings.schema.modes.gossip import Gossip
from degan.storage.runs.folder import worker_folders
from degan.utils.atomic import write_atomically
from degan.utils.seeds import spawn_seed

FOLDER, STATISTICS = "received", ".statistics"
BUNDLES = "bundles"
# The name of the step in a file's metadata.
STEP = "step"
# The names of a model's weights and running statistics in a bundle, for classifiers and for a GAN. A GAN's statistics
# end with those of its EMA.
MODELS = (
    (("model",), ("model.buffers",)),
    (("classifier",), ("classifier.buffers",)),
    (("generator", "discriminator"), ("generator.buffers", "discriminator.buffers", "ema.buffers")),
)


class Recorder:
    """Writes the recordings of one worker. A failed write (a full disk) is logged once, and training continues.

    Args:
        every: the recording interval, in steps.
        rounds_per_step: exchanges per step, times averaging rounds per exchange.
    """

    def __init__(self, home: Path, every: int, rounds_per_step: int, log: Callable[[str], None]):
        self._folder = home / FOLDER
        self._every = every
        self._rounds_per_step = rounds_per_step
        self._log = log
        self._has_failed = False

    def is_due(self, round: int) -> bool:
        """Whether a round is the first or the last one of a recorded step."""
        step, offset = divmod(round - 1, self._rounds_per_step)
        return (step + 1) % self._every == 0 and offset in (0, self._rounds_per_step - 1)

    def write(self, round: int, vectors: Mapping[int, np.ndarray], statistics: Mapping[int, np.ndarray]) -> None:
        """Save a round's vectors by sender, each float32 (size,); no file is written if there are none."""
        arrays = {str(sender): vector for sender, vector in vectors.items()}
        arrays |= {f"{sender}{STATISTICS}": vector for sender, vector in statistics.items()}
        if not arrays:
            return
        path = self._folder / f"{round:06d}.safetensors"
        try:
            self._folder.mkdir(exist_ok=True)
            step = -(-round // self._rounds_per_step)
            write_atomically(path, lambda temporary: save_file(arrays, temporary, {STEP: str(step)}))
        except (OSError, SafetensorError) as error:
            if not self._has_failed:
                self._log(f"cannot record in {self._folder}: {error}; continuing without it")
            self._has_failed = True


def create_recorder(
    settings: Experiment,
    worker: int,
    home: Path | None,
    received_bytes: int,
    log: Callable[[str], None],
    exchanges: int = 1,
) -> Recorder | None:
    """Create a worker's recorder; None if this worker does not record.

    Args:
        home: the folder of the worker; None if there is no run folder.
        received_bytes: the size of the vectors received in one round.
        exchanges: the number of exchanges per step.

    Raises:
        UsageError: the disk has no room for the recordings of the whole run.
    """
    mode = settings.mode_as(Gossip)
    config = mode.record
    if not config.every or home is None or worker not in recording_workers(settings):
        return None
    rounds_per_step = exchanges * mode.averaging_rounds
    total_bytes = settings.run.steps // config.every * min(2, rounds_per_step) * received_bytes
    existing_bytes = sum(path.stat().st_size for path in (home / FOLDER).glob("*.safetensors"))
    free_bytes = shutil.disk_usage(home).free
    if total_bytes - existing_bytes > free_bytes:
        raise UsageError(
            f"mode.record: worker {worker} would write {total_bytes / 1e9:,.1f} GB, and the disk of {home} has "
            f"{free_bytes / 1e9:,.1f} GB; raise mode.record.every, or lower mode.record.workers"
        )
    log(
        f"records what it receives at intervals of {config.every:,} steps: "
        f"{total_bytes / 1e6:,.1f} MB in {home / FOLDER}"
    )
    return Recorder(home, config.every, rounds_per_step, log)


def recording_workers(settings: Experiment) -> set[int]:
    """The workers that record: all, or a seeded random sample of `mode.record.workers`."""
    count = settings.mode_as(Gossip).record.workers
    if count == "all":
        return set(range(settings.workers))
    random = np.random.default_rng(spawn_seed(settings.seed, "record"))
    return {int(worker) for worker in random.choice(settings.workers, count, replace=False)}


class Recording(NamedTuple):
    """A file of recordings: what `recipient` received in `round`."""

    round: int
    recipient: int
    path: Path

    def step(self, settings: Experiment) -> int:
        """The step to which the round belongs, in a run with these settings. Raises as `read`."""
        try:
            with safe_open(self.path, "numpy") as file:
                step = (file.metadata() or {}).get(STEP)
                return step_of(self.round, settings) if step is None else int(step)
        except (OSError, SafetensorError, ValueError) as error:
            raise self._invalid(error) from None

    def _invalid(self, error: Exception) -> UsageError:
        return UsageError(f"{self.path} is not a recording: {error}; remove this file")

    def read(self) -> dict[int, tuple[np.ndarray, np.ndarray | None]]:
        """Read each sender's weights, float32 (size,), and running statistics, if any.

        Raises:
            UsageError: the file is damaged.
        """
        try:
            arrays = load_file(self.path)
            if self.path.parent.name == BUNDLES:
                return {int(self.path.stem): _extract_model(arrays)}
            return {int(name): (arrays[name], arrays.get(name + STATISTICS)) for name in arrays if name.isdecimal()}
        except (OSError, SafetensorError, KeyError) as error:
            raise self._invalid(error) from None


def _extract_model(bundle: Mapping[str, np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """The weights and running statistics in a bundle. Raises KeyError if it has no complete model."""
    for weights, statistics in MODELS:
        if bundle.keys() >= {*weights, *statistics}:
            return np.concatenate([bundle[name] for name in weights]), np.concatenate([bundle[n] for n in statistics])
    raise KeyError("it has no complete model")


def recordings(run: Path) -> list[Recording]:
    """All recordings of a run folder by round and recipient."""
    worker_dirs = worker_folders(run).items()
    rounds = [
        (worker, path) for worker, worker_dir in worker_dirs for path in (worker_dir / FOLDER).glob("*.safetensors")
    ]
    bundles = [
        (worker, path) for worker, worker_dir in worker_dirs for path in (worker_dir / BUNDLES).glob("*.safetensors")
    ]
    return sorted(
        [Recording(int(path.stem), worker, path) for worker, path in rounds if path.stem.isdecimal()]
        + [Recording(1, worker, path) for worker, path in bundles if path.stem.isdecimal() and int(path.stem) != worker]
    )
