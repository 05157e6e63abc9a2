"""The files that take the model of `init_from` to a machine that lacks it.

They keep the layout of the earlier run, so a worker reads them as it would read that run. A site's files leave it only
as `degan.outgoing.site_files` allows. The list of samples goes along only if both runs divide one dataset: all their
workers must then hold out the same images.
"""

import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import degan.settings
from degan.errors import UsageError, os_errors
from degan.outgoing.site_files import HISTORY, MANIFEST, Blocks, SiteFiles
from degan.settings import Experiment
from degan.storage.runs.folder import DATA, SETTINGS, worker_folders
from degan.storage.runs.initial_weights import copy_in, frozen_files, has_checkpoint, locate
from degan.storage.runs.lines import read_object
from degan.storage.runs.named_classes import CLASS_NAMES
from degan.storage.runs.ranking import CHECKPOINTS
from degan.storage.runs.snapshots import FOLDER as SNAPSHOTS
from degan.utils.paths import expand

# The name of the folder into which the files are written.
FOLDER = "initial-model"
_NETWORK_VALUES = ("sample_shape", "classes", CLASS_NAMES)


class InitialModel(NamedTuple):
    """The files by their relative paths, and the path among them that `init_from` must name."""

    entry: str
    files: dict[str, bytes]

    def path_in(self, folder: str | Path) -> str:
        """The value of `init_from` once the files are in this folder."""
        return str(PurePosixPath(folder, self.entry))

    def write(self, folder: Path) -> None:
        """Raises OSError."""
        for name, content in self.files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)


def pack(settings: Experiment, run: Path | None = None, workers: Iterable[int] = ()) -> InitialModel | None:
    """None if the experiment has no initial model, or this machine lacks it. Raises UsageError: it is unreadable.

    Args:
        run: the experiment's run folder. A worker's copy in it wins, because the earlier run may have changed.
        workers: the receivers, each of which also gets the local tensors of the earlier worker with its number.
    """
    if not settings.init_from:
        return None
    trains_alone = settings.mode.traits.trains_alone
    homes = worker_folders(run).values() if run is not None and not trains_alone else ()
    if copy := next(filter(None, map(copy_in, homes)), None):
        return _of_copy(settings, copy)

    given = Path(os.path.realpath(expand(settings.init_from, "init_from")))
    try:
        shared = locate(given)
    except UsageError:
        return None
    models = {shared}
    if settings.keep_local or trains_alone:
        models |= {locate(given, worker) for worker in workers}

    home = _home_of(shared)
    root = shared.parent if home is None else home.parent
    entry = given if given.is_relative_to(root) else shared
    files = _read(settings, root, {path for model in models for path in _files_of(model)})
    return InitialModel(entry.relative_to(root).as_posix(), files)


def _of_copy(settings: Experiment, copy: Path) -> InitialModel:
    """The copy becomes a checkpoint, so that the receiver finds the list of samples that belongs to it."""
    home = copy.parent
    files = _read(settings, home.parent, {copy, home / HISTORY, home / DATA})
    entry = f"{home.name}/{CHECKPOINTS}/000000/model.safetensors"
    return InitialModel(entry, {entry if name.endswith(copy.name) else name: files[name] for name in files})


def _home_of(model: Path) -> Path | None:
    """The worker's folder that holds a checkpoint's weights or a snapshot; None for a file by itself."""
    if model.parent.name == SNAPSHOTS:
        return model.parent.parent
    return model.parents[2] if model.parent.parent.name == CHECKPOINTS else None


def _files_of(model: Path) -> Iterator[Path]:
    """The files that a warm start from these weights may read."""
    yield from (model, model.with_name(MANIFEST))
    if (home := _home_of(model)) is None:
        return
    yield from (home / HISTORY, home / DATA)
    if model.parent.name != SNAPSHOTS:
        yield from frozen_files(model)
    elif has_checkpoint(home):
        # A snapshot has the classes of its worker's checkpoints.
        yield from _files_of(locate(home))


def _of_networks(manifest: Path) -> bytes:
    """A manifest without the values that describe a site's data or its training."""
    whole = read_object(manifest)
    values = {key: value for key, value in whole.get("values", {}).items() if key in _NETWORK_VALUES}
    return json.dumps({"agreed": whole.get("agreed", {}), "values": values}).encode()


def _read(settings: Experiment, root: Path, paths: set[Path]) -> dict[str, bytes]:
    """What may leave of those files that exist. Raises UsageError."""
    with os_errors(f"init_from: cannot read {root}"):
        # Weights outside of a run folder may be a site's too.
        has_settings = (root / SETTINGS).is_file() and bool(worker_folders(root))
        text = (root / SETTINGS).read_text(encoding="utf-8") if has_settings else degan.settings.dump(settings)
        site = SiteFiles(root, text, root)
        names = sorted(path.relative_to(root) for path in paths if path.is_file())
        if site.has_own_data or not settings.splits_one_dataset:
            names = [name for name in names if name.name not in (HISTORY, DATA)]

        contents: dict[Path, Blocks | None] = dict.fromkeys(names)
        if site.has_own_data:
            contents = site.contents([name for name in names if name.name != MANIFEST])
            contents |= {name: [_of_networks(root / name)] for name in names if name.name == MANIFEST}
        if damaged := [name for name in names if name.suffix == ".safetensors" and name not in contents]:
            raise UsageError(f"init_from: {root / damaged[0]} is not a readable .safetensors file; name a run folder")
        return {
            name.as_posix(): (root / name).read_bytes() if blocks is None else b"".join(blocks)
            for name, blocks in contents.items()
        }
