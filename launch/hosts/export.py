"""Selects the files of a run folder that may be copied off a host (`degan.outgoing.policy`), and logs them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.features.script.files import writers
from degan.features.secure_sum import identities
from degan.outgoing.kinds import BY_NAME
from degan.outgoing.policy import kind_of_file
from degan.project import remote_copy
from degan.settings import parse, relative_paths
from degan.storage.runs.audit_log import AuditLog
from degan.storage.runs.folder import (
    ELSEWHERE,
    FILE_NOTES,
    FILES,
    METRICS,
    OUT,
    SENT,
    SETTINGS,
    STATS,
    WITHOUT_PEERS,
    YIELDED,
    worker_folders,
)
from degan.storage.runs.model_names import PER_WORKER
from degan.storage.runs.snapshots import snapshots_of
from degan.utils.logs import EVENTS, LOG
from launch.placement import CHECKPOINTS, FORMER, MANIFEST, checkpoints_of

HOST_FOLDERS = (identities.FOLDER, writers.FOLDER, remote_copy.FOLDER, FORMER)
SCRIPT_FOLDERS = (OUT, FILES, ELSEWHERE, WITHOUT_PEERS)


def choose(folder: Path, real_images: bool) -> tuple[list[Path], list[Path]]:
    """Return the files and folders to send, and the withheld real images, all relative to `folder`.

    A worker's lone model (trained without peers), personal and yielded models, its script's files, its keys
    and the host's paths are never sent.

    Args:
        real_images: whether the user has asked for the real images of the host's own data.
    """
    withholds_images = not real_images and _has_own_data(folder)
    sent, withheld = list[Path](), list[Path]()
    for home, subfolders, names in os.walk(folder):
        if Path(home) == folder:
            subfolders[:] = [name for name in subfolders if name not in HOST_FOLDERS]
            names = [name for name in names if name != relative_paths.FILE]
        if Path(home).parent == folder:
            subfolders[:] = [name for name in subfolders if name not in (*PER_WORKER, YIELDED, *SCRIPT_FOLDERS)]
            names = [name for name in names if name != FILE_NOTES]
        sent.append(Path(home).relative_to(folder))
        for name in sorted(Path(home, name).relative_to(folder) for name in names):
            (withheld if withholds_images and kind_of_file(name) == "real_images" else sent).append(name)
    return sent, withheld


def stamps(folder: Path) -> dict[str, str]:
    """The size and time of each file that may be copied. A copy has those of its original."""
    found = {}
    for name in choose(folder, real_images=True)[0]:
        with contextlib.suppress(OSError):
            status = (folder / name).stat()
            found[str(name)] = f"{status.st_size} {status.st_mtime:.2f}"
    return found


def checkpoints_in(folder: Path, newest: int = 0) -> list[str]:
    """The checkpoints of all workers, relative to `folder`: so many newest of each, or all."""
    saved = (list(checkpoints_of(home).values()) for home in worker_folders(folder).values())
    return [str(one.relative_to(folder)) for some in saved for one in some[-newest:]]


def snapshots_in(folder: Path) -> list[str]:
    """The snapshots of all workers, relative to `folder`."""
    homes = worker_folders(folder).values()
    return [str(one.relative_to(folder)) for home in homes for one in snapshots_of(home).values()]


def changed(folder: Path, names: Sequence[Path], known: Mapping[str, str], is_backup: bool) -> list[Path]:
    """Those files whose stamps are not `known`. A checkpoint is sent whole or not at all."""
    new = {name for name, stamp in stamps(folder).items() if known.get(name) != stamp}
    checkpoints = {one for one in checkpoints_in(folder, int(is_backup)) if f"{one}/{MANIFEST}" in new}
    if is_backup:
        # The launcher polls these files.
        names = [name for name in names if name.name not in (METRICS, STATS, LOG, EVENTS)]
    return [
        one for one in names if (str(one.parent) in checkpoints if CHECKPOINTS in one.parts[1:2] else str(one) in new)
    ]


def _has_own_data(folder: Path) -> bool:
    """Whether the run has the split `own`; also true if its settings are unreadable."""
    with contextlib.suppress(OSError, UsageError, ValueError, KeyError, TypeError):
        return bool(parse((folder / SETTINGS).read_text(encoding="utf-8"))["data"]["split"]["kind"] == "own")
    return True


def record(folder: Path, names: Sequence[Path]) -> None:
    """Add the files to the first worker's audit log, if any. If this raises OSError, they must not be sent."""
    path = min(folder.glob(f"w*/{SENT}"), default=None)
    if path is None or not names:
        return
    with contextlib.closing(AuditLog(path, f"copy-{os.urandom(4).hex()}")) as audit_log:
        for name in names:
            try:
                content = (folder / name).read_bytes()
            except FileNotFoundError, IsADirectoryError:
                continue
            kind = kind_of_file(name)
            audit_log.note(kind, "launcher", BY_NAME[kind].what, content)
