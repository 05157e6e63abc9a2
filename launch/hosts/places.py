"""`hosts.json`: the hosts that still have folders of a `degan hosts` run, recorded in the local run folder.

A host's folder belongs to one run folder, so the file also names that owner. A copy of the run folder has no places.
"""

import contextlib
import json
import shlex
import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from degan.errors import DiskFullError, UsageError, is_out_of_space
from degan.migrations.hosts import owner_of
from degan.storage.runs.lines import read_object
from degan.utils.atomic import write_atomically
from degan.utils.command_names import program
from launch.hosts.ssh import Host

FILE = "hosts.json"
HOST_KEYS = ("address", "python", "ssh", "packages", "has_address", "port", "publishes_on")
KEYS = ("folder", "workers", "is_ended", "url", "words", "code", "resume")


@dataclass(eq=False)
class Place:
    """A run's folder on a host.

    Attributes:
        workers: those whose files there belong to the run; empty once it has continued without this host.
        is_ended: whether its processes were ended, and its files fetched.
        url, words: the Redis of its workers, without a password, and their arguments.
        code: the digest of what they were started with, beside the settings.
        resume: the launcher's working directory, and the command that resumes the run from there.
        problem: why it has not answered in this command; it is not asked again.
        states, checkpoints, snapshots: as of the last poll and fetch.
    """

    host: Host
    folder: str
    workers: list[int]
    is_ended: bool = False
    url: str = ""
    words: Sequence[str] = ()
    code: str = ""
    resume: Sequence[str] = ()
    problem: str = ""
    states: dict[int, dict[str, Any]] = field(default_factory=dict)
    checkpoints: Sequence[str] = ()
    snapshots: Sequence[str] = ()

    @property
    def is_active(self) -> bool:
        """Whether workers may run there."""
        return bool(self.workers) and not self.is_ended

    @property
    def live(self) -> list[int]:
        """The workers that are known to start or train, also after a restart by hand."""
        states = {} if self.problem else self.states
        return [number for number, state in states.items() if state["code"] is None or state["pid"]]

    def ask(self, do: str, **words: Any) -> dict[str, Any]:
        """See `Host.ask`."""
        return self.host.ask(do, folder=self.folder, **words)


class Owner(NamedTuple):
    """The run folder that has written the file. A move within a file system keeps its inode, and a copy does not."""

    path: str
    file_system: str = ""
    inode: int = 0

    @classmethod
    def of(cls, run: Path) -> Owner:
        status = run.stat()
        return cls(str(run.resolve()), f"{socket.gethostname()}:{status.st_dev}", status.st_ino)


def original_of(run: Path) -> Path | None:
    """The run folder of which this one is a copy, if the hosts' folders belong to that one."""
    with contextlib.suppress(OSError, LookupError, TypeError, ValueError):
        records = list(read_object(run / FILE).values())
        owner, here = Owner(*owner_of(records[0])), Owner.of(run)
        if owner[1:] == here[1:]:
            return None
        # The original may have been renamed, and the copy may have taken its name.
        for other in [file.parent for file in Path(owner.path).parent.glob(f"*/{FILE}")]:
            found = Owner.of(other)
            if (
                found != here
                and (found[1:] == owner[1:] or found.path == owner.path)
                and _folders(other) & _folders(run)
            ):
                return other
        if owner.file_system == here.file_system and owner.path != here.path:
            return Path(owner.path)
    return None


def _folders(run: Path) -> set[str]:
    return {record["folder"] for record in read_object(run / FILE).values()}


def copy_notice(run: Path) -> str:
    """Says that a run folder is a copy; "" if it is none."""
    if (original := original_of(run)) is None:
        return ""
    fix = "" if original.exists() else f"; if that folder is gone, move this one to {original}"
    return f"{run} is a copy of {original}, whose workers and folders on the hosts it leaves alone{fix}"


def disk_full_error(run: Path) -> DiskFullError:
    command = shlex.join([*program(), "collect", str(run)])
    return DiskFullError(
        f"the local disk of {run} is too full for its checkpoints, which stay on the hosts; "
        f"free some space, then run: {command}"
    )


def write(run: Path, places: Sequence[Place]) -> None:
    """Raises UsageError."""
    records = {
        one.host.target: {key: vars(one.host)[key] for key in HOST_KEYS} | {key: vars(one)[key] for key in KEYS}
        for one in places
    }
    try:
        if records:
            run.mkdir(parents=True, exist_ok=True)
            owned = {target: record | {"owner": Owner.of(run)} for target, record in records.items()}
            write_atomically(run / FILE, json.dumps(owned, indent=2))
        else:
            (run / FILE).unlink(missing_ok=True)
    except OSError as error:
        if is_out_of_space(error) and (run / FILE).exists():
            raise disk_full_error(run) from None
        fix = "free some space" if is_out_of_space(error) else "choose another --out"
        raise UsageError(f"cannot write to {run}: {error.strerror or error}; {fix}") from None


def read(run: Path) -> list[Place]:
    """Empty if no host has a folder of this run. Raises UsageError."""
    try:
        return [
            Place(
                Host(target, **{key: record[key] for key in record.keys() & HOST_KEYS}),
                **{key: record[key] for key in record.keys() - {*HOST_KEYS, "owner"}},
            )
            for target, record in ({} if original_of(run) else read_object(run / FILE)).items()
        ]
    except AttributeError, KeyError, TypeError:
        raise UsageError(
            f"{run / FILE} is damaged, or from another version of degan; delete it to keep only the local copy of the "
            "run"
        ) from None
