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
from launch.hosts.ssh import Host, LostError

FILE = "hosts.json"
MAX_NAMED = 4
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


def folders_of(run: Path) -> dict[str, str]:
    """Return the run's folder on each host, by target; empty if no host has one. Raises UsageError."""
    return {target: str(place["folder"]) for target, place in _read(run).items()}


def _hosts_of(run: Path) -> Iterator[tuple[Host, str, list[int]]]:
    for target, place in _read(run).items():
        host = Host(target, place["address"], place["python"], tuple(place["ssh"]), packages=place["packages"])
        try:
            yield host, place["folder"], place["workers"]
        finally:
            host.close()


def ask_to_stop(run: Path) -> bool:
    """Ask one host's workers, which inform all others, to save and stop together. False if no worker is running.

    Raises:
        UsageError: a host is unreachable, or `hosts.json` is invalid.
    """
    for host, folder, workers in _hosts_of(run):
        words = {"folder": folder, "signal_number": int(signal.SIGUSR2)}
        try:
            if any([host.ask("send", number=number, **words)["was_there"] for number in workers]):
                return True
        except LostError as error:
            raise UsageError(str(error)) from None
    return False


def fetch(host: Host, folder: str, target: Path, log: Log) -> None:
    """Copy the run folder from a host's `folder`, and log the files that are withheld. Raises UsageError."""
    host.fetch(f"{folder}/run", target)
    if kept := host.kept_images:
        files = ", ".join(kept[:MAX_NAMED]) + (f" and {len(kept) - MAX_NAMED} more" if kept[MAX_NAMED:] else "")
        log.log(f"real images stay on {host.target} (no --real-images), in {folder}/run: {files}")


@contextlib.contextmanager
def fetched(runs: Sequence[str], real_images: bool, log: Log) -> Iterator[list[str]]:
    """Yield the folders to merge, replacing each run that has folders on hosts by temporary local copies.

    Args:
        real_images: see `Host.gives_real_images`.

    Raises:
        UsageError: a host is unreachable, or `hosts.json` is invalid.
    """
    copies = Path(tempfile.mkdtemp(prefix="degan-"))
    try:
        folders: list[str] = []
        for place, run in enumerate(runs):
            parts: list[Path] = []
            for host, folder, _ in _hosts_of(Path(run)):
                parts.append(copies / f"{place}-{len(parts)}")
                host.gives_real_images = real_images
                fetch(host, folder, parts[-1], log)
            folders += [str(part) for part in parts] or [run]
        yield folders
    finally:
        shutil.rmtree(copies, ignore_errors=True)
