"""The files of a script's run of a release in which each worker had a working folder of links.

    RUN/wN/mirror/A/B      the working folder for the start folder /A/B; it remains if the launcher was killed
    RUN/wN/files           then a link to that folder; otherwise the worker's own versions, as today
    RUN/published.json     the files that the launcher has put at their places, and the versions that equal them
    RUN/claims/HASH        the worker that has written a file outside the working folder in place
    HOST/files/wN          on a host of `degan hosts`, the worker's working folder, which it keeps

`adopt` brings the others into the places of `degan.features.script.files.layout`.
"""

import contextlib
import filecmp
import hashlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec


class _Entry(msgspec.Struct):
    place: bytes
    size: int
    written_ns: int
    versions: list[bytes]


class _Published(msgspec.Struct):
    files: list[_Entry] = []


def on_host(folder: Path) -> dict[str, Path]:
    """The working folders in a host's folder of a run, by worker, as in `w0`."""
    return {path.name: path for path in sorted(folder.glob("files/w*/"))}


def copy_digests(record: Any) -> dict[str, str]:
    """The digests in the record of a project's copy; "" for the files of 0.4.0, which listed only their names."""
    return record if isinstance(record, dict) else dict.fromkeys(record, "")


def adopt(home: Path, own_path: Callable[[str], str], claim: Callable[[str], None]) -> None:
    """Give a worker its files back. Does nothing the second time.

    Args:
        own_path: where the worker keeps its version of a place.
        claim: records the worker as the writer of a place.
    """
    with contextlib.suppress(OSError):
        _empty_mirror(home, own_path)
    with contextlib.suppress(OSError, msgspec.DecodeError):
        published = msgspec.json.decode((home.parent / "published.json").read_bytes(), type=_Published)
        (home / "adopted").touch(exist_ok=False)
        for entry in published.files:
            with contextlib.suppress(OSError):
                _adopt_file(home, entry, own_path, claim)


def _adopt_file(home: Path, entry: _Entry, own_path: Callable[[str], str], claim: Callable[[str], None]) -> None:
    place, status = os.fsdecode(entry.place), os.stat(entry.place)
    if entry.versions:
        owner = os.fsdecode(entry.versions[0]).partition("/")[0]
    else:
        owner = "w" + (home.parent / "claims" / hashlib.sha256(entry.place).hexdigest()[:32]).read_text()
    if owner == home.name and (status.st_size, status.st_mtime_ns) == (entry.size, entry.written_ns):
        claim(place)
        if filecmp.cmp(place, own_path(place), shallow=False):
            os.unlink(own_path(place))


def _empty_mirror(home: Path, own_path: Callable[[str], str]) -> None:
    mirror = home / "mirror"
    if (home / "files").is_symlink():
        (home / "files").unlink()
    for folder, _, names in os.walk(mirror):
        for path in (Path(folder, name) for name in names if not Path(folder, name).is_symlink()):
            place = Path("/") / path.relative_to(mirror)
            if place.is_symlink() and place.readlink() == path:
                place.unlink()
                shutil.copy2(path, place)
            own = Path(own_path(str(place)))
            own.parent.mkdir(parents=True, exist_ok=True)
            path.replace(own)
    shutil.rmtree(mirror)
