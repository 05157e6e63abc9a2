"""Where a worker keeps its own versions of shared files, and its notes on files. No torch.

    HOME/files/f          its version of `f` in the start folder
    HOME/elsewhere/C/f    its version of any other file /C/f
    RUN/wN/files.jsonl    the notes

HOME is RUN/wN, or a folder in it for a run without peers. A file's *place* is the real path at which the plain script
would have it. Places are strings, because a data loader looks one up for each sample.
"""

import contextlib
import functools
import json
import os
from pathlib import Path
from typing import Literal

import msgspec

from degan.storage.runs.folder import ELSEWHERE, FILE_NOTES, FILES
from degan.storage.runs.lines import read_lines

ADVICE = "write a worker's own files to {out} or degan.out()"
# A data loader pays for these with each sample, so they are the functions as they are before any patch.
exists = functools.partial(os.access, mode=os.F_OK, follow_symlinks=False)
lstat = os.lstat

Kind = Literal[
    "began", "kept", "took", "trained", "read", "foreign", "mixed", "updated", "made", "left", "handed", "joint"
]


class OwnVersions:
    """The own versions in the folder `home`, of a script that has started in the folder `start`."""

    def __init__(self, home: Path, start: Path):
        self._start = os.path.join(start, "")
        self._files, self._elsewhere = f"{home / FILES}/", str(home / ELSEWHERE)

    def path(self, place: str) -> str:
        is_inside = f"{place}/".startswith(self._start)
        return self._files + place[len(self._start) :] if is_inside else self._elsewhere + place

    def place(self, path: str) -> str:
        """The inverse of `path`; any other path is its own place."""
        if path.startswith(self._files):
            return self._start + path.removeprefix(self._files)
        return path.removeprefix(self._elsewhere) if path.startswith(f"{self._elsewhere}/") else path


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a worker's script has done with a place.

    | kind | the script has |
    | --- | --- |
    | `began` | begun its loop at `time_s`, when all workers of the run folder had reached theirs |
    | `kept`, `took` | begun the run with its own initial weights, or with different ones from a peer |
    | `trained` | ended its first pass at `time_s` |
    | `read`, `foreign` | read a file that `writer` wrote; `foreign` if with another `data.root` |
    | `mixed` | read a file to which several workers have added |
    | `updated` | read the file only to write it again |
    | `made` | made the folder in a run without peers |
    | `left` | removed or renamed the folder, which another worker was using |
    | `handed` | given the path to another program, although it has its own version |
    | `joint` | saved the joint model of `round` to `path`, which then had this `stamp` |

    `is_late` marks a read after the loop.
    """

    kind: Kind
    place: str = ""
    writer: str = ""
    time_s: float = 0.0
    round: int = 0
    path: str = ""
    stamp: tuple[int, int] | None = None
    is_late: bool = False


def stamp_of(path: str) -> tuple[int, int] | None:
    """The size and the time of a file, which show whether it has changed; None if it is missing."""
    try:
        return (status := os.stat(path)).st_size, status.st_mtime_ns
    except OSError:
        return None


def add_note(home: Path, note: Note) -> None:
    """Any process of the worker may call this. Unlike msgspec, `json` takes names that are not UTF-8."""
    with contextlib.suppress(OSError):
        home.mkdir(parents=True, exist_ok=True)
        with (home / FILE_NOTES).open("a") as log:
            log.write(json.dumps(msgspec.to_builtins(note)) + "\n")


def notes(home: Path, *kinds: Kind) -> list[Note]:
    lines = read_lines(home / FILE_NOTES) if (home / FILE_NOTES).exists() else []
    return list(dict.fromkeys(msgspec.convert(line, Note) for line in lines if line.get("kind") in kinds))
