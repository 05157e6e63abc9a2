"""The runs on this machine that produced the weights of `init_from`, and the samples that they used.

A model file does not list its samples, and a study's organiser has no data. So a site looks for the run itself: the run
with a checkpoint that equals the file. It searches the run folder that contains the file, the siblings of the current
run folder, and `data.earlier_runs`. If that run was a warm start too, the search continues with its initial weights.
"""

import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

import degan.settings
from degan.data import history
from degan.data.history import History
from degan.errors import UsageError
from degan.settings.loading import FILE
from degan.settings.schema.data import Data, RunData
from degan.utils.paths import expand

_MODEL = "model.safetensors"
# The weights below a run folder: checkpoints, models trained alone, personal models, students, and snapshots.
_RUN_MODEL_GLOBS = f"w[0-9]*/*/[0-9]*/{_MODEL}", "w[0-9]*/student/*.safetensors", "w[0-9]*/snapshots/*.safetensors"
# The weights below a worker's folder, its checkpoints folder, and a single checkpoint.
_WORKER_MODEL_GLOBS = f"checkpoints/[0-9]*/{_MODEL}", f"[0-9]*/{_MODEL}", _MODEL


def used_by(histories: Iterable[History]) -> set[str]:
    """Return the digests of the samples on which these workers trained or validated."""
    return set().union(*(one.used for one in histories))


def load_for_initial_weights(data: Data) -> list[History]:
    """Return the histories of `runs_of_initial_weights`. Raises UsageError if a history is damaged."""
    return _load_histories(runs_of_initial_weights(data))


def runs_of_initial_weights(data: Data) -> list[Path]:
    """Return the folders of the runs that produced `init_from`, descendants first; [] if none is found."""
    if not isinstance(data, RunData) or not data.ancestor:
        return []
    listed = _listed_runs(data)
    siblings = _run_folders(history.run_of(Path(data.history).absolute()).parent.glob("*")) if data.history else []

    runs: list[Path] = []
    pending = [expand(data.ancestor, "init_from").absolute()]
    while pending:
        weights = pending.pop()
        if runs and not weights.exists():
            # The initial weights of an ancestor are gone, so any listed run may have produced them.
            producers = listed
        else:
            candidates = [*_run_folders([weights, *weights.parents[:4]]), *siblings, *listed]
            files = [weights] if weights.is_file() else _glob(weights, (*_RUN_MODEL_GLOBS, *_WORKER_MODEL_GLOBS))
            producers = [run for run in dict.fromkeys(candidates) if _has_matching_model(run, files)]
        for run in producers:
            if run not in runs:
                runs.append(run)
                pending += _initial_weights(run)
    return runs


def load_for_listed_runs(data: Data) -> list[History]:
    """Return the histories of all `data.earlier_runs`. Raises UsageError if a history is damaged."""
    return _load_histories(_listed_runs(data))


def _listed_runs(data: Data) -> list[Path]:
    paths = [expand(one, "data.earlier_runs").absolute() for one in data.earlier_runs]
    for path in paths:
        if not path.is_dir():
            raise UsageError(f"data.earlier_runs: expected run folders, but {path} is not a folder; correct the path")
    return _run_folders(map(history.run_of, paths))


def _load_histories(runs: Iterable[Path]) -> list[History]:
    worker_dirs = (worker_dir for run in runs for worker_dir in sorted(run.glob("w[0-9]*")))
    return [one for one in map(history.load_for_worker, worker_dirs) if one]


def _run_folders(paths: Iterable[Path]) -> list[Path]:
    return [path for path in paths if _glob(path, [f"w[0-9]*/{history.FILE}"])]


def _glob(folder: Path, patterns: Sequence[str]) -> list[Path]:
    """Return the files that match the patterns; [] if the folder is unreadable, as another user's may be."""
    with contextlib.suppress(OSError):
        return sorted(file for pattern in patterns for file in folder.glob(pattern))
    return []


def _initial_weights(run: Path) -> list[Path]:
    """Return the run's `init_from`, if it has one."""
    with contextlib.suppress(OSError, UsageError, UnicodeError, AttributeError):
        if init_from := degan.settings.parse((run / FILE).read_text(encoding="utf-8")).get("init_from"):
            return [expand(str(init_from), "init_from").absolute()]
    return []


def _has_matching_model(run: Path, files: Sequence[Path]) -> bool:
    return any(_is_same_model(stored, file) for stored in _glob(run, _RUN_MODEL_GLOBS) for file in files)


def _is_same_model(stored: Path, file: Path) -> bool:
    """Whether the file has all floating-point tensors of a checkpoint; an export drops their network's prefix."""
    if stored == file:
        return True
    try:
        with safe_open(stored, "pt") as ours, safe_open(file, "pt") as theirs:
            names, compared = set(theirs.keys()), 0
            for name in ours.keys():  # noqa: SIM118
                if not (tensor := ours.get_tensor(name)).is_floating_point():
                    continue
                other = name if name in names else name.partition(".")[2]
                if other not in names or not torch.equal(tensor, theirs.get_tensor(other).to(tensor.dtype)):
                    return False
                compared += 1
            return compared > 0
    except OSError, SafetensorError:
        return False
