"""`degan secure`: certificates, users, passwords and a run key for an experiment's hosts, in one folder.

Each worker's subfolder holds its host's secrets. Only the run key is shared with other hosts, so an intruder on one
host gets that worker's permissions and the run key. The CA's private key stays on the machine that created it.
"""

import datetime
import os
import re
import secrets
import shlex
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import degan.settings
from degan.errors import UsageError
from degan.settings.loading import FILE as SETTINGS
from degan.settings.security import CA, CERTIFICATE, KEY, NEWCOMER, PASSWORD, RUN_KEY, USER, user_of
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from launch.hosts import nodes
from launch.hosts.certificates import Authority, is_local
from launch.hosts.listing import check_redis_host
from launch.hosts.nodes import CA_KEY
from launch.options import split_hosts
from peers.bus.redis.tls import NEWCOMER_HOST, password_at_newcomers

MAX_DAYS = 3650
# Not 6379, where a Redis that a package manager has installed is listening already.
NEWCOMER_NODE = nodes.NodeAddress(NEWCOMER_HOST, 6380)
OWN_REDIS = (
    f"to give it its own Redis, first run in another terminal there `cd {NEWCOMER} && redis-server {nodes.CONF}`, "
    f"and add `--redis rediss://ITS_ADDRESS:{NEWCOMER_NODE.port}`"
)


def run(file: str, out: str, days: int, hosts: str, log: Log) -> int:
    """Write all files, and log which host gets each.

    Args:
        out: the folder, which must not have secrets yet.
        hosts: `a,b,c` to replace the hosts in the experiment's `peers`; empty to keep them. A worker with the
            entry `c redis=a` runs on c, and publishes on the Redis of a.

    Raises:
        UsageError: there are no hosts, or the folder already has secrets.
    """
    if not 1 <= days <= MAX_DAYS:
        raise UsageError(f"--days {days}: expected 1 to {MAX_DAYS}")
    experiment = degan.settings.load(file)
    addresses, guests = _parse_hosts(experiment, split_hosts(hosts))
    # The first worker on a Redis's own host starts it.
    residents = [worker for worker in range(len(addresses)) if worker not in guests]
    first_workers = {addresses[worker].place: worker for worker in reversed(residents)}
    servers = {worker: [host] for (host, _), worker in first_workers.items()}
    folder = Path(out).absolute()
    if not str(folder).isprintable():
        raise UsageError(
            f"--out {folder}: this path appears in the commands to run, so it must be printable UTF-8; choose another"
        )
    _check_no_secrets(folder, len(addresses))
    # The settings are checked before anything is written.
    security = {"folder": f"{folder}/w{{worker}}"}
    settings = degan.settings.changed(experiment, peers=[node.url for node in addresses], security=security)
    authority = Authority(f"degan {experiment.name}", days, datetime.datetime.now(datetime.UTC))
    try:
        nodes.write_secrets(folder, {CA: authority.certificate, CA_KEY: authority.key})
        folder.chmod(0o700)
        write_atomically(folder / SETTINGS, degan.settings.dump(settings), mode=0o644)
        folders, newcomer = worker_files(experiment, authority, addresses, servers)
        if newcomer:
            nodes.write_secrets(folder / NEWCOMER, newcomer)
        for worker, files in enumerate(folders):
            if worker in servers:
                files[nodes.CONF] = nodes.conf(addresses[worker], is_local(addresses[worker].host))
            nodes.write_secrets(folder / f"w{worker}", files)
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write {folder}: {error}") from None
    machines = [guests.get(worker, node.host) for worker, node in enumerate(addresses)]
    for line in _instructions(folder, machines, servers, authority.until):
        log.log(line)
    if newcomer:
        words = ["--config", SETTINGS, "--set", f"security.folder={NEWCOMER}"]
        command = join_command(replace(addresses[0], socket="").url, words)
        log.log(f"to add a machine, copy {folder / NEWCOMER} and {folder / SETTINGS} to it, and run there: {command}")
        log.log(OWN_REDIS)
    return 0


def join_command(member_url: str, words: Sequence[str]) -> str:
    """The command that starts a worker that was not planned. The URL must have no password."""
    return shlex.join(["degan", "worker", "--join", member_url, *words])


def _parse_hosts(
    experiment: degan.settings.Experiment, entries: Sequence[str]
) -> tuple[list[nodes.NodeAddress], dict[int, str]]:
    """Return each worker's node, and the hosts of the workers that have `redis=`. Raises UsageError."""
    guests = {
        worker: match for worker, one in enumerate(entries) if (match := re.fullmatch(r"(\S+)\s+redis=(\S+)", one))
    }
    with_redis = [entry for worker, entry in enumerate(entries) if worker not in guests]
    for match in guests.values():
        check_redis_host(match[1], match[2], with_redis)
    hosts = [guests[worker][2] if worker in guests else entry for worker, entry in enumerate(entries)]
    addresses = nodes.nodes_of(experiment, hosts)
    for worker, match in guests.items():
        addresses[worker] = replace(addresses[entries.index(match[2])], socket="")
    return addresses, {worker: match[1] for worker, match in guests.items()}


def new_run_key() -> str:
    return f"{secrets.token_hex(32)}\n"


def worker_files(
    experiment: degan.settings.Experiment,
    authority: Authority,
    addresses: Sequence[nodes.NodeAddress],
    servers: Mapping[int, Sequence[str]],
) -> tuple[list[dict[str, str]], dict[str, str]]:
    """Generate the files of each worker's folder, except for redis.conf, and with `bus.max_workers` of the newcomers'.

    Args:
        servers: the workers that start a Redis, with its host names. Only their certificates are valid for these.

    Raises:
        ValueError: a host name is invalid.
    """
    users = [*map(user_of, range(len(addresses))), *([NEWCOMER] if experiment.bus.max_workers else [])]
    passwords = [secrets.token_urlsafe(32) for _ in users]
    shared = {CA: authority.certificate.decode(), RUN_KEY: new_run_key()}
    folders = []
    for worker, user in enumerate(users):
        certificate, key = authority.issue(user, [NEWCOMER_HOST] if user == NEWCOMER else servers.get(worker, ()))
        files = shared | {CERTIFICATE: certificate.decode(), KEY: key.decode(), PASSWORD: f"{passwords[worker]}\n"}
        if worker in servers:
            files[nodes.USERS] = nodes.users(experiment.name, addresses, addresses[worker].place, passwords)
        elif user == NEWCOMER:
            derived = [password_at_newcomers(password) for password in passwords]
            files[nodes.USERS] = nodes.users(experiment.name, addresses, NEWCOMER_NODE.place, derived)
            files |= {USER: f"{NEWCOMER}\n", nodes.CONF: nodes.conf(NEWCOMER_NODE, is_local=False)}
        folders.append(files)
    newcomer = folders.pop() if NEWCOMER in users else {}
    return folders, newcomer


def _check_no_secrets(folder: Path, workers: int) -> None:
    for name in (CA, CA_KEY, SETTINGS, NEWCOMER, *(f"w{worker}" for worker in range(workers))):
        if os.path.lexists(folder / name):
            raise UsageError(f"{folder} has {name} already; choose another --out, or remove the old folder")


def _instructions(folder: Path, hosts: Sequence[str], servers: Container[int], until: datetime.datetime) -> list[str]:
    quoted = shlex.quote(str(folder))
    lines = [
        f"made {folder}, valid until {until:%Y-%m-%d}; make a new one before then",
        "copy to each host, and only there:",
    ]
    for worker, host in enumerate(hosts):
        if is_local(host):
            lines.append(f"  worker {worker}: {host} is this machine; nothing to copy")
        else:
            scp_host = f"[{host}]" if ":" in host else host
            lines.append(f"  worker {worker}: ssh {host} mkdir -p -m 700 {quoted} &&")
            lines.append(f"    scp -rp {quoted}/w{worker} {quoted}/{SETTINGS} {scp_host}:{quoted}/")
    lines.append("(to another path: set security.folder in experiment.yaml there.) Then, on each host:")
    for worker in range(len(hosts)):
        server = (
            f"cd {quoted}/w{worker} && redis-server {nodes.CONF}"
            if worker in servers
            else "(it uses the Redis of another worker)"
        )
        lines.append(f"  {server}")
        lines.append(f"  degan worker {worker} --config {quoted}/{SETTINGS}")
    lines.append(
        f"{folder / CA_KEY} can issue certificates for more workers: keep it here or delete it, and never copy it"
    )
    return lines
