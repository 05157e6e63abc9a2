"""`python -m launch secure`: certificates, users, passwords and a run key for an experiment's hosts, in one folder.

Each worker's subfolder holds its host's secrets. Only the run key is shared with other hosts, so an intruder on one
host gets that worker's permissions and the run key. The CA's private key stays on the machine that created it.
"""

from __future__ import annotations

import datetime
import os
import secrets
import shlex
from collections.abc import Sequence
from pathlib import Path

import degan.settings
from degan.errors import UsageError
from degan.settings.loading import FILE as SETTINGS
from degan.settings.security import CA, CERTIFICATE, KEY, PASSWORD, RUN_KEY
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from launch.hosts import nodes
from launch.hosts.certificates import Authority, is_local
from launch.hosts.nodes import CA_KEY
from launch.options import split_hosts

MAX_DAYS = 3650


def run(file: str, out: str, days: int, hosts: str, log: Log) -> int:
    """Write all files, and log which host gets each.

    Args:
        file: the experiment.
        out: the folder, which must not have secrets yet.
        days: how long the certificates are valid.
        hosts: `a,b,c` to replace the hosts in the experiment's `peers`; empty to keep them.

    Raises:
        UsageError: there are no hosts, or the folder already has secrets.
    """
    if not 1 <= days <= MAX_DAYS:
        raise UsageError(f"--days {days}: expected 1 to {MAX_DAYS}")
    experiment = degan.settings.load(file)
    addresses = nodes.nodes_of(experiment, split_hosts(hosts))
    folder = Path(out).absolute()
    if not str(folder).isprintable():
        raise UsageError(
            f"--out {folder}: this path appears in the commands to run, so it must be printable UTF-8; choose another"
        )
    _check_no_secrets(folder, len(addresses))
    # The settings are checked before anything is written.
    security = {"folder": f"{folder}/w{{worker}}"}
    settings = degan.settings.changed(experiment, peers=[node.url for node in addresses], security=security)
    authority = Authority(f"degan {experiment.name}", days, datetime.datetime.now(datetime.timezone.utc))
    passwords = [secrets.token_urlsafe(32) for _ in addresses]
    run_key = secrets.token_hex(32)
    try:
        nodes.write_secrets(folder, {CA: authority.certificate, CA_KEY: authority.key})
        folder.chmod(0o700)
        write_atomically(folder / SETTINGS, degan.settings.dump(settings), mode=0o644)
        for worker, node in enumerate(addresses):
            certificate, key = authority.issue(f"worker-{worker}", [node.host])
            files: dict[str, str | bytes] = {
                CA: authority.certificate,
                CERTIFICATE: certificate,
                KEY: key,
                PASSWORD: f"{passwords[worker]}\n",
                RUN_KEY: f"{run_key}\n",
            }
            if _is_first_on_server(addresses, worker):
                files[nodes.CONF] = nodes.conf(node, is_local(node.host))
                files[nodes.USERS] = nodes.users(experiment.name, addresses, node.place, passwords)
            nodes.write_secrets(folder / f"w{worker}", files)
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write {folder}: {error}") from None
    for line in _instructions(folder, addresses, authority.until):
        log.log(line)
    return 0


def _is_first_on_server(addresses: Sequence[nodes.NodeAddress], worker: int) -> bool:
    """Whether a worker is the first worker that uses its Redis, so that its folder gets the server's files."""
    return addresses[worker].place not in [node.place for node in addresses[:worker]]


def _check_no_secrets(folder: Path, workers: int) -> None:
    for name in (CA, CA_KEY, SETTINGS, *(f"w{worker}" for worker in range(workers))):
        if os.path.lexists(folder / name):
            raise UsageError(f"{folder} has {name} already; choose another --out, or remove the old folder")


def _instructions(folder: Path, addresses: Sequence[nodes.NodeAddress], until: datetime.datetime) -> list[str]:
    quoted = shlex.quote(str(folder))
    lines = [
        f"made {folder}, valid until {until:%Y-%m-%d}; make a new one before then",
        "copy to each host, and only there:",
    ]
    for worker, node in enumerate(addresses):
        if is_local(node.host):
            lines.append(f"  worker {worker}: {node.host} is this machine; nothing to copy")
        else:
            scp_host = f"[{node.host}]" if ":" in node.host else node.host
            lines.append(f"  worker {worker}: ssh {node.host} mkdir -p -m 700 {quoted} &&")
            lines.append(f"    scp -rp {quoted}/w{worker} {quoted}/{SETTINGS} {scp_host}:{quoted}/")
    lines.append("(to another path: set security.folder in experiment.yaml there.) Then, on each host:")
    for worker, _ in enumerate(addresses):
        server = (
            f"cd {quoted}/w{worker} && redis-server {nodes.CONF}"
            if _is_first_on_server(addresses, worker)
            else "(its Redis is started already)"
        )
        lines.append(f"  {server}")
        lines.append(f"  python -m degan.worker {worker} --config {quoted}/{SETTINGS}")
    lines.append(
        f"{folder / CA_KEY} can issue certificates for more workers: keep it here or delete it, and never copy it"
    )
    return lines
