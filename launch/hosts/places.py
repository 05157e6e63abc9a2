"""`hosts.json`: the hosts that still have folders of a `degan hosts` run, recorded in the local run folder."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from degan.errors import UsageError, os_errors
from degan.storage.runs.lines import read_object
from degan.utils.atomic import write_atomically
from launch.hosts.ssh import Host

FILE = "hosts.json"
HOST_KEYS = ("address", "python", "ssh", "packages", "has_address", "port", "publishes_on")
KEYS = ("folder", "workers", "is_ended", "url", "words", "code", "resume")


@dataclass(eq=False)
class Place:
    """A run's folder on a host. Up to degan 0.4.0 only `folder` and `workers` were recorded.

    Attributes:
        workers: those whose files there belong to the run; empty once it has continued without this host.
        is_ended: whether its processes were ended, and its files fetched.
        url, words: the Redis of its workers, without a password, and their arguments.
        code: the digest of what they were started with, beside the settings.
        resume: the launcher's working directory, and the command that resumes the run from there.
        problem: why it has not answered in this command; it is not asked again.
        states, checkpoints: as of the last poll and fetch.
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


def write(run: Path, places: Sequence[Place]) -> None:
    """Raises UsageError."""
    records = {
        one.host.target: {key: vars(one.host)[key] for key in HOST_KEYS} | {key: vars(one)[key] for key in KEYS}
        for one in places
    }
    with os_errors(f"cannot write to {run}", "choose another --out"):
        if records:
            run.mkdir(parents=True, exist_ok=True)
            write_atomically(run / FILE, json.dumps(records, indent=2))
        else:
            (run / FILE).unlink(missing_ok=True)


def read(run: Path) -> list[Place]:
    """Empty if no host has a folder. Raises UsageError."""
    try:
        return [
            Place(Host(target, **{key: record.pop(key) for key in record.keys() & HOST_KEYS}), **record)
            for target, record in read_object(run / FILE).items()
        ]
    except (AttributeError, KeyError, TypeError):
        raise UsageError(
            f"{run / FILE} is damaged, or from another version of degan; delete it to keep only the local copy of the "
            "run"
        ) from None
