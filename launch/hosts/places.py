"""`hosts.json`: the hosts that still have folders of a `launch hosts` run, recorded in the local run folder."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from degan.errors import UsageError
from degan.storage.runs.lines import read_object
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from launch.hosts.ssh import ConnectionLostError, Host

FILE = "hosts.json"
MAX_LISTED_FILES = 4
KEYS = {"folder", "address", "python", "ssh", "packages", "workers"}


def write(run: Path, hosts: Sequence[Host], folders: Mapping[str, str]) -> None:
    """Record the hosts, given one per worker, and the run's folder on each, by target."""
    by_target = {
        host.target: {
            "folder": folders[host.target],
            "address": host.address,
            "python": host.python,
            "ssh": host.ssh,
            "packages": host.packages,
            "workers": [number for number, one in enumerate(hosts) if one is host],
        }
        for host in hosts
    }
    write_atomically(run / FILE, json.dumps(by_target, indent=2))


def _read(run: Path) -> dict[str, Any]:
    by_target = read_object(run / FILE)
    if not all(isinstance(one, dict) and one.keys() == KEYS for one in by_target.values()):
        raise UsageError(
            f"{run / FILE} is damaged, or from another version of degan; delete it to keep only the local copy of the "
            "run"
        )
    return by_target


def remote_folders(run: Path) -> dict[str, str]:
    """Return the run's folder on each host, by target; empty if no host has one. Raises UsageError."""
    return {target: str(record["folder"]) for target, record in _read(run).items()}


def _recorded_hosts(run: Path) -> Iterator[tuple[Host, str, list[int]]]:
    for target, record in _read(run).items():
        host = Host(target, record["address"], record["python"], tuple(record["ssh"]), packages=record["packages"])
        try:
            yield host, record["folder"], record["workers"]
        finally:
            host.close()


def ask_to_stop(run: Path) -> bool:
    """Ask one host's workers, which inform all others, to save and stop together. False if no worker is running.

    Raises:
        UsageError: a host is unreachable, or `hosts.json` is invalid.
    """
    for host, folder, workers in _recorded_hosts(run):
        request = {"folder": folder, "signal_number": int(signal.SIGUSR2)}
        try:
            if any([host.ask("send", number=number, **request)["was_there"] for number in workers]):
                return True
        except ConnectionLostError as error:
            raise UsageError(str(error)) from None
    return False


def fetch(host: Host, folder: str, target: Path, log: Log) -> None:
    """Copy the run folder from a host's `folder`, and log the files that are withheld. Raises UsageError."""
    host.fetch(f"{folder}/run", target)
    if withheld := host.kept_images:
        files = ", ".join(withheld[:MAX_LISTED_FILES]) + (
            f" and {len(withheld) - MAX_LISTED_FILES} more" if withheld[MAX_LISTED_FILES:] else ""
        )
        log.log(f"real images stay on {host.target} (no --real-images), in {folder}/run: {files}")


@contextlib.contextmanager
def local_copies(runs: Sequence[str], real_images: bool, log: Log) -> Iterator[list[str]]:
    """Yield the folders to merge, replacing each run that has folders on hosts by temporary local copies.

    Args:
        real_images: see `Host.gives_real_images`.

    Raises:
        UsageError: a host is unreachable, or `hosts.json` is invalid.
    """
    copies = Path(tempfile.mkdtemp(prefix="degan-"))
    try:
        folders: list[str] = []
        for index, run in enumerate(runs):
            parts: list[Path] = []
            for host, folder, _ in _recorded_hosts(Path(run)):
                parts.append(copies / f"{index}-{len(parts)}")
                host.gives_real_images = real_images
                fetch(host, folder, parts[-1], log)
            folders += [str(part) for part in parts] or [run]
        yield folders
    finally:
        shutil.rmtree(copies, ignore_errors=True)
