"""The encryption of `degan hosts`: which layers a run gets, and the secrets that each host receives.

Every start and every resume has new servers, so it gets new secrets. They reach a host through its SSH connection, and
are deleted when the run ends or stops. The launcher stores none, and the CA's key exists only in its memory.

TLS is all or nothing, because a worker logs in at every node with one password.
"""

import datetime
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace

from degan.errors import UsageError
from degan.settings import Experiment, changed, dump
from degan.settings.loading import FILE as SETTINGS
from degan.settings.security import NEWCOMER, PASSWORD, RUN_KEY, USER
from launch.hosts import nodes, secure
from launch.hosts.certificates import Authority
from launch.hosts.reach import candidates, on_all
from launch.hosts.ssh import Host


class Encryption(NamedTuple):
    """The layers of a run, and the line that reports them."""

    has_key: bool
    has_tls: bool
    line: str


def choose(option: str, experiment: Experiment, hosts: Sequence[Host], host_info: Mapping[str, Any]) -> Encryption:
    """Resolve `--encryption` with the results of `agent.describe`. Raises UsageError if a host cannot comply."""
    if option == "off":
        return Encryption(False, False, "encryption: none (--encryption off)")
    if lacking := ", ".join(host.target for host in hosts if not host_info[host.target]["has_cryptography"]):
        raise UsageError(f"the package cryptography is missing on {lacking}; install it there, or use --encryption off")

    key = "a run key" if experiment.security.folder is None else "the run key of security.folder"
    if option == "key":
        return Encryption(True, False, f"encryption: {key}, without TLS (--encryption key)")
    plain = [host.target for host in hosts if host.has_redis and host_info[host.target]["redis_with_tls"] is None]
    if not plain:
        return Encryption(True, True, f"encryption: {key} and TLS")

    raise UsageError(
        f"--encryption {option}: there is no Redis 7 or newer with TLS on {', '.join(plain)}; install one (apt install "
        "redis-server), or use --encryption key, which sends the Redis passwords in clear"
    )


def send_secrets(
    experiment: Experiment,
    workers: Sequence[Host],
    host_info: Mapping[str, Any],
    folders: Mapping[str, str],
    has_tls: bool,
) -> dict[str, str]:
    """Give each host the secrets of its own workers. `workers` has each worker's host. Raises UsageError.

    Returns:
        The newcomers' files; empty without TLS or `bus.max_workers`.
    """
    hosts = list({host.target: host for host in workers}.values())
    if has_tls:
        # The port is not known yet, and the address is one of the candidates.
        addresses = [nodes.NodeAddress(host.redis_host, 0) for host in workers]
        servers = {workers.index(host): candidates(host, hosts, host_info) for host in hosts if host.has_redis}
        now = datetime.datetime.now(datetime.UTC)
        authority = Authority(f"degan {experiment.name}", secure.MAX_DAYS, now)
        try:
            files, newcomer = secure.worker_files(experiment, authority, addresses, servers)
        except ValueError as error:
            raise UsageError(f"--hosts: a name is not valid in a certificate ({error}); set its address=") from None
    else:
        files, newcomer = [{RUN_KEY: secure.new_run_key()}] * len(workers), {}

    def send(host: Host) -> None:
        own_files = {number: files[number] for number, one in enumerate(workers) if one is host}
        host.ask("write_secrets", folder=folders[host.target], files=own_files, key_folder=experiment.security.folder)

    on_all(hosts, send)
    return newcomer


def without_login(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def invite(
    experiment: Experiment,
    host: Host,
    folder: str,
    urls: Sequence[str],
    files: Mapping[str, str],
    code: Mapping[str, str],
    words: Sequence[str],
) -> list[str]:
    """Put all that a new machine needs into one private folder on worker 0's host, and return the instructions.

    Args:
        folder, urls: the run's folder on that host, and each worker's Redis.
        files: the result of `send_secrets`.
        code, words: the project's files in Base64, and the arguments with which a newcomer runs them.
    """
    parts = urlsplit(urls[0])
    if parts.password:
        files = {USER: "default", PASSWORD: parts.password}
    else:
        # At these addresses a new machine refuses the newcomers' certificate.
        experiment = changed(experiment, peers=list(urls))
    settings = replace(experiment, security=replace(experiment.security, folder=NEWCOMER))
    place = host.ask("write_newcomer", folder=folder, files={**files, SETTINGS: dump(settings)}, code=code)["folder"]
    command = secure.join_command(without_login(urls[0]), ["--config", f"{NEWCOMER}/{SETTINGS}", *words])
    line = (
        f"to add a machine, run this command again with it in --hosts and with --resume; or copy the private folder "
        f"{place} from {host.target} to it, and run beside it: {command}"
    )
    return [line] if parts.password else [line, secure.OWN_REDIS]
