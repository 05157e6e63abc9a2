"""Selects the files of a run folder that may be copied off a host (`degan.outgoing.site_files`), and logs them."""

import contextlib
import functools
import io
import os
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from degan.features.script.files import writers
from degan.features.secure_sum import identities
from degan.outgoing.kinds import BY_NAME
from degan.outgoing.policy import kind_of_file
from degan.outgoing.site_files import Blocks, SiteFiles
from degan.project import remote_copy
from degan.settings import relative_paths
from degan.storage.runs.audit_log import AuditLog
from degan.storage.runs.folder import (
    ELSEWHERE,
    FILE_NOTES,
    FILES,
    FORMER,
    METRICS,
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
from launch.placement import CHECKPOINTS, MANIFEST, checkpoints_of

HOST_FOLDERS = (identities.FOLDER, writers.FOLDER, remote_copy.FOLDER, FORMER)
SCRIPT_FOLDERS = (FILES, ELSEWHERE, WITHOUT_PEERS)


def site_of(folder: Path, real_images: bool = False) -> SiteFiles | None:
    """The filter for a run folder whose host has its own data; None if its files may leave as they are.

    Args:
        real_images: whether the user has asked for the host's files as they are.
    """
    settings = ""
    # On a host, the launcher's settings are beside the folder before a worker has written its own.
    for path in (folder / SETTINGS, folder.parent / SETTINGS):
        with contextlib.suppress(OSError, ValueError):
            settings = settings or path.read_text(encoding="utf-8")
    site = _site_files(folder, settings)
    return site if site.has_own_data and not real_images else None


@functools.lru_cache(maxsize=1)
def _site_files(folder: Path, settings: str) -> SiteFiles:
    return SiteFiles(folder, settings, folder.parent / remote_copy.FOLDER)


def choose(folder: Path, site: SiteFiles | None = None) -> list[Path]:
    """Return the files to send, relative to `folder`.

    A worker's lone model (trained without peers), personal and yielded models, its script's files outside of
    `degan.out()`, its keys and the host's paths are never sent.
    """
    sent = []
    for home, subfolders, names in os.walk(folder):
        if Path(home) == folder:
            subfolders[:] = [name for name in subfolders if name not in HOST_FOLDERS]
            names = [name for name in names if name != relative_paths.FILE]
        if Path(home).parent == folder:
            subfolders[:] = [name for name in subfolders if name not in (*PER_WORKER, YIELDED, *SCRIPT_FOLDERS)]
            names = [name for name in names if name != FILE_NOTES]
        sent += sorted(Path(home, name).relative_to(folder) for name in names)
    return sent if site is None else list(filter(site.allows, sent))


def contents(names: Sequence[Path], site: SiteFiles | None) -> dict[Path, Blocks | None]:
    """As `SiteFiles.contents`."""
    return dict.fromkeys(names) if site is None else site.contents(names)


class BlockReader(io.RawIOBase):
    """Reads blocks as one file."""

    def __init__(self, blocks: Blocks) -> None:
        self._blocks = deque(memoryview(block) for block in blocks if len(block))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._blocks:
            return 0
        block = self._blocks.popleft()
        size = min(len(buffer), len(block))
        buffer[:size] = block[:size]
        if size < len(block):
            self._blocks.appendleft(block[size:])
        return size


def open_content(path: Path, blocks: Blocks | None) -> IO[bytes]:
    """Open a value of `contents`."""
    return path.open("rb") if blocks is None else io.BufferedReader(BlockReader(blocks))


def stamps(folder: Path) -> dict[str, str]:
    """The size and time of each file that may be copied. A copy has the time of its original."""
    found = {}
    for name in choose(folder):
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


def changed(
    folder: Path, names: Sequence[Path], known: Mapping[str, str], is_backup: bool, site: SiteFiles | None
) -> list[Path]:
    """Those files whose stamps are not `known`. A checkpoint is sent whole or not at all."""

    def differs(name: str, stamp: str) -> bool:
        if site is not None and name.endswith((MANIFEST, ".safetensors")):
            # Their copies may lack the local tensors.
            return known.get(name, "").partition(" ")[2] != stamp.partition(" ")[2]
        return known.get(name) != stamp

    new = {name for name, stamp in stamps(folder).items() if differs(name, stamp)}
    checkpoints = {one for one in checkpoints_in(folder, int(is_backup)) if f"{one}/{MANIFEST}" in new}
    if is_backup:
        # The launcher polls these files.
        names = [name for name in names if name.name not in (METRICS, STATS, LOG, EVENTS)]
    return [
        one for one in names if (str(one.parent) in checkpoints if CHECKPOINTS in one.parts[1:2] else str(one) in new)
    ]


def record(folder: Path, names: Mapping[Path, Blocks | None]) -> None:
    """Add the files to the first worker's audit log, if any. If this raises OSError, they must not be sent."""
    path = min(folder.glob(f"w*/{SENT}"), default=None)
    if path is None or not names:
        return
    with contextlib.closing(AuditLog(path, f"copy-{os.urandom(4).hex()}")) as audit_log:
        for name, blocks in names.items():
            try:
                content = (folder / name).read_bytes() if blocks is None else b"".join(blocks)
            except FileNotFoundError, IsADirectoryError:
                continue
            kind = kind_of_file(name)
            audit_log.note(kind, "launcher", BY_NAME[kind].what, content)
