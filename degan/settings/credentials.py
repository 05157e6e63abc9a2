"""The credentials with which a worker, or a command on its behalf, connects to the nodes of a run."""

import contextlib
import dataclasses
import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from degan.errors import UsageError
from degan.settings import Experiment, redis_urls
from degan.settings.security import NO_SECRET, SECRET_FILE, read_secret, read_secrets
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl

# Loopback hosts, for which traffic stays on the machine.
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")

if TYPE_CHECKING:
    from peers.membership.enrolment import Contact


def access_of(settings: Experiment, worker: int) -> tuple[Access, bytes | None]:
    """The credentials of a worker for every Redis, and the run's key.

    Raises:
        UsageError: a secret cannot be used.
    """
    if (file := secret_file(settings)) is not None:
        secret = load_secret(file)
        return Access(secret=secret), secret.run_key

    secrets = read_secrets(settings.security.folder, worker)
    for url in settings.peers if secrets.ca is not None and isinstance(settings.peers, list) else ():
        node = redis_urls.parse(url, "peers")
        if node.scheme == "redis" and node.host not in LOOPBACK_HOSTS:
            raise UsageError(
                f"peers: redis://{node.host} is not encrypted, but {settings.security.folder} has passwords and a CA; "
                "write rediss://, or use the experiment file that `degan secure` wrote"
            )
    is_site = settings.security.study is not None
    return Access(
        secrets.user, secrets.password, secrets.ca, secrets.certificate, secrets.key, is_site, planned_urls(settings)
    ), secrets.run_key


def secret_file(settings: Experiment) -> str | None:
    """The file of the one secret of all workers; None if the run uses none."""
    security = settings.security
    if security.folder is not None or security.secret == NO_SECRET:
        return None
    return security.secret


def load_secret(file: str) -> RunSecret:
    """Raises as `read_secret`."""
    return _derived(read_secret(file))


_derived = functools.lru_cache(maxsize=16)(RunSecret)


def check_closed(settings: Experiment, worker: int) -> None:
    """Refuse a run that anybody on the network could read and change, and a secret that cannot be used.

    Raises:
        UsageError: names the setting.
    """
    if isinstance(settings.peers, int) or settings.security.study or settings.security.secret == NO_SECRET:
        return
    access, run_key = access_of(settings, worker)
    if run_key or access.password or access.certificate:
        return
    for node in map(RedisUrl.of, settings.peers):
        if not (node.is_local or node.has_login or "ssl_certfile" in node.tls_options):
            raise UsageError(
                f"peers: {node} has no password, so anybody on the network could read and change the model; run "
                f"`(umask 77; openssl rand -hex 32 > {SECRET_FILE})`, copy that file to all hosts and set "
                f"security.secret: {SECRET_FILE}; or accept that with security.secret: {NO_SECRET}"
            )


def planned_urls(settings: Experiment) -> tuple[str, ...]:
    """The value of `Access.planned`; empty if the run takes no newcomers, or has no addresses."""
    return tuple(settings.peers) if settings.bus.max_workers and isinstance(settings.peers, list) else ()


def first_with_secrets(settings: Experiment, workers: Sequence[int]) -> int:
    """The first of these workers whose secrets this machine has; else the first, so that `access_of` says why."""
    for worker in workers:
        with contextlib.suppress(UsageError):
            read_secrets(settings.security.folder, worker)
            return worker
    return workers[0]


def contact_of(settings: Experiment, member: str, own: str | None, worker: int = 0) -> Contact:
    """How a newcomer reaches the run through a member's Redis. Raises as `access_of`."""
    from peers.membership.enrolment import Contact

    access, run_key = access_of(msgspec.structs.replace(settings, peers=[member]), worker)
    access = dataclasses.replace(access, planned=planned_urls(settings))
    return Contact(settings.name, member, own, access, run_key, settings.connect_timeout_s)
