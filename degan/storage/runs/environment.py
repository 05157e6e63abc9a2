"""Records the host, the device and the software versions at each start, in environment.json.

The launcher writes this file into the run folder, and each worker writes one into `wN`, because a run's workers may
be on different hosts.
"""

import contextlib
import functools
import importlib.metadata
import json
import math
import os
import platform
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from degan.errors import without_passwords
from degan.storage.runs.folder import ENVIRONMENT
from degan.storage.runs.lines import read_object
from degan.utils import cgroups
from degan.utils.atomic import write_atomically

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = (
    "degan",
    "torch",
    "torchvision",
    "numpy",
    "scipy",
    "redis",
    "hiredis",
    "msgpack",
    "msgspec",
    "PyYAML",
    "safetensors",
    "rich",
    "fakeredis",
    "scikit-learn",
)
GIT_TIMEOUT_S = 5.0


def describe(command_line: Sequence[str], redis: Mapping[str, Any], device: str | None = None) -> str:
    """Describe this start as JSON, without passwords. It reads package versions without importing them.

    Args:
        command_line: the arguments that the user typed.
        redis: the servers' metadata: `kind`, `version`, `urls`, and more.
        device: where the worker trains. The launcher learns that later; see `add_devices`.
    """
    info = {
        "started": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        "command": list(command_line),
        "host": socket.gethostname(),
        "platform": platform.platform(),
        "cores": usable_cores(),
        "device": device,
        "python": platform.python_version(),
        "packages": {name: version for name in PACKAGES if (version := version_of(name)) is not None},
        "git": _git_state(),
        "redis": dict(redis),
    }
    return without_passwords(json.dumps(info, indent=2)) + "\n"


def devices_of(hosts: Mapping[int, Mapping[str, Any]]) -> str:
    """The devices in the workers' records: the one of all, or each with its workers; "" if none names one."""
    workers: dict[str, list[str]] = {}
    for worker, record in sorted(hosts.items()):
        if record.get("device"):
            workers.setdefault(str(record["device"]), []).append(f"w{worker}")
    if len(workers) == 1:
        return next(iter(workers))
    return "; ".join(f"{', '.join(names)}: {device}" for device, names in workers.items())


def add_devices(folder: Path) -> str:
    """Copy the devices of a run folder's workers into the launcher's record; returns them as `devices_of` does."""
    homes = {int(path.name[1:]): path for path in folder.glob("w*") if path.name[1:].isdecimal()}
    devices = devices_of({worker: read_object(home / ENVIRONMENT) for worker, home in homes.items()})
    if devices and (record := read_object(folder / ENVIRONMENT)):
        with contextlib.suppress(OSError):
            write_atomically(folder / ENVIRONMENT, json.dumps(record | {"device": devices}, indent=2) + "\n")
    return devices


@functools.cache
def version_of(name: str) -> str | None:
    """The version of a package; None if it is not installed."""
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


@functools.cache
def _git_state() -> dict[str, Any] | None:
    """The commit of degan's own repository; None for an installation without a repository."""
    if not (ROOT / ".git").exists():
        return None
    try:
        commit = _run_git("rev-parse", "HEAD")
        return {"commit": commit, "changed": bool(_run_git("status", "--porcelain"))}
    except OSError, subprocess.SubprocessError:
        return None


def _run_git(*args: str) -> str:
    result = subprocess.run(
        ["git", "-C", str(ROOT), *args], capture_output=True, text=True, timeout=GIT_TIMEOUT_S, check=True
    )
    return result.stdout.strip()


def usable_cores() -> int:
    """The cores that this process may use: its CPU affinity, capped by the quota of its container or job."""
    limits = cgroups.limits("cpu", "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
    quotas = [math.ceil(quota_us / period_us) for quota_us, period_us in limits]
    return min([os.process_cpu_count() or 1, *quotas])
