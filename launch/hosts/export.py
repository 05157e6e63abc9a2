"""Selects the files of a run folder that may be copied off a host (`degan.storage.runs.outgoing`), and logs them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.features.script.files import writers
from degan.features.secure_sum import identities
from degan.settings import parse, project_copy, relative_paths
from degan.storage.runs.audit_log import AuditLog
from degan.storage.runs.folder import ELSEWHERE, FILE_NOTES, FILES, OUT, SENT, SETTINGS, WITHOUT_PEERS, YIELDED
from degan.storage.runs.model_names import PER_WORKER
from degan.storage.runs.outgoing import kind_of_file
from degan.storage.runs.outgoing_kinds import BY_NAME

HOST_FOLDERS = (identities.FOLDER, writers.FOLDER, project_copy.FOLDER)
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


def _has_own_data(folder: Path) -> bool:
    """Whether the run has the split `own`; also true if its settings are unreadable."""
    with contextlib.suppress(OSError, UsageError, ValueError, KeyError, TypeError):
        return bool(parse((folder / SETTINGS).read_text(encoding="utf-8"))["data"]["split"]["kind"] == "own")
    return True


def record(folder: Path, names: Sequence[Path]) -> None:
    """Add the files to the first worker's audit log, if any. If this raises OSError, they must not be sent."""
    path = min(folder.glob(f"w*/{SENT}"), default=None)
    if path is None:
        return
    with contextlib.closing(AuditLog(path, f"copy-{os.urandom(4).hex()}")) as audit_log:
        for name in names:
            try:
                content = (folder / name).read_bytes()
            except (FileNotFoundError, IsADirectoryError):
                continue
            kind = kind_of_file(name)
            audit_log.note(kind, "launcher", BY_NAME[kind].what, content)
