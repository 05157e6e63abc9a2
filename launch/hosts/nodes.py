"""The Redis nodes of a multi-host run: their addresses, secrets, redis.conf and ACL users."""

import hashlib
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import quote

from degan.errors import UsageError
from degan.settings import Experiment, redis_urls
from degan.settings.schema.bus import MAX_SEATS
from degan.settings.security import CA, CERTIFICATE, KEY, NEWCOMER, user_of
from degan.utils.atomic import PRIVATE, write_atomically

CONF, USERS = "redis.conf", "users.acl"
CA_KEY = "ca.key"
# Where `degan hosts` keeps the workers' folders of secrets, inside a run's folder on a host.
SECRETS = "secrets"
PUBLIC_FILES = (CA, CERTIFICATE, CONF)
# For every Redis of a run. Nothing is persisted, because the workers have checkpoints. A full Redis must refuse writes,
# never evict keys.
SETTINGS = ('save ""', "appendonly no", "maxmemory-policy noeviction", "client-output-buffer-limit normal 64mb 32mb 5")
# All Redis commands that a worker needs, plus SELECT if its URL has a database. A test trains with only these. A
# starting worker uses INFO to check that the node has enough memory.
COMMANDS = (
    *("ping", "info", "get", "set", "mget", "del", "expire", "hset", "hmget", "hdel"),
    *("xadd", "xread", "xrange", "xrevrange", "xtrim", "watch", "unwatch", "multi", "exec"),
)


@dataclass(frozen=True)
class NodeAddress:
    """The address of a worker's Redis.

    Attributes:
        database: the database number; usually 0.
        socket: a Unix socket in addition to the port, for the node's own worker; empty for none.
    """

    host: str
    port: int
    database: int = 0
    socket: str = ""

    @property
    def place(self) -> tuple[str, int]:
        """The host and port, which are equal for workers that share a Redis."""
        return self.host, self.port

    @property
    def url(self) -> str:
        """The URL that all workers use."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        database = f"/{self.database}" if self.database else ""
        return f"rediss://{host}:{self.port}{database}" + (f"?socket={quote(self.socket)}" if self.socket else "")


def nodes_of(experiment: Experiment, hosts: Sequence[str] = ()) -> list[NodeAddress]:
    """Each worker's node.

    Args:
        hosts: a host or host:port for each worker, replacing the hosts in `peers`.

    Raises:
        UsageError: a worker has no host that the others can reach.
    """
    if isinstance(experiment.peers, int):
        if not hosts:
            raise UsageError(
                "peers: is a number, so it names no hosts; give --hosts host0,host1,... or list them in `peers`"
            )
        nodes = [_node(f"redis://{host}", f"--hosts {host}") for host in hosts]
    else:
        nodes = [_node(url, f"peers[{index}]") for index, url in enumerate(experiment.peers)]
        overrides = [_node(f"redis://{host}", f"--hosts {host}") for host in hosts]
        if overrides and len(overrides) == len(nodes):
            nodes = [
                replace(node, host=one.host, port=one.port if ":" in host.rpartition("]")[2] else node.port)
                for node, one, host in zip(nodes, overrides, hosts, strict=True)
            ]
    if hosts and len(hosts) != experiment.places:
        raise UsageError(f"--hosts: {len(hosts)} hosts for {experiment.places} workers; give one host per worker")
    return nodes


def _node(url: str, where: str) -> NodeAddress:
    address = redis_urls.parse(url, where)
    if not address.host:
        raise UsageError(f"{where}: a unix socket names no host that the others could reach; write redis://host:6379")
    return NodeAddress(address.host, address.port, address.database, address.socket)


def secrets_in(folder: str) -> str:
    """The `security.folder` of the workers of `degan hosts` whose host has the run in `folder`."""
    return f"{folder}/{SECRETS}/w{{worker}}"


def new_password() -> str:
    """Generate a URL-safe password for the nodes of a run."""
    return secrets.token_urlsafe(24)


def write_secrets(folder: Path, files: Mapping[str, str | bytes]) -> None:
    """Write new files into a folder, in order. A new folder is readable only by its owner. Raises OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in files.items():
        write_atomically(folder / name, content, mode=0o644 if name in PUBLIC_FILES else PRIVATE, may_replace=False)


def users(run: str, nodes: Sequence[NodeAddress], place: tuple[str, int], passwords: Sequence[str]) -> str:
    """Return the users.acl of the node at `place`: its workers may write their own keys, and all workers may read.

    Args:
        passwords: the workers' passwords, then that of the newcomers, if any; only their hashes are written.
    """
    commands = (*COMMANDS, "select") if any(node.database for node in nodes) else COMMANDS
    permissions = " ".join(["resetkeys", "resetchannels", "-@all", *(f"+{command}" for command in commands)])
    lines = ["user default off resetpass resetkeys resetchannels -@all"]
    rules = {user_of(k): key_rules(run, k if node.place == place else None) for k, node in enumerate(nodes)}
    if len(passwords) > len(nodes):
        rules[NEWCOMER] = _newcomer_rules(run, len(nodes))
    for (user, keys), password in zip(rules.items(), passwords, strict=True):
        digest = hashlib.sha256(password.encode()).hexdigest()
        lines.append(f"user {user} on resetpass #{digest} {permissions} {' '.join(keys)}")
    return "\n".join(lines) + "\n"


def key_rules(run: str, worker: int | None) -> list[str]:
    """Return the ACL rules for reading all keys of a run, and for writing those of `worker`, if given."""
    return [*([] if worker is None else [f"%RW~degan:{run}:{worker}:*"]), f"%R~degan:{run}:*"]


def _newcomer_rules(run: str, planned: int) -> list[str]:
    """Claims, and every number from `planned` on, because a run can resume with a larger `bus.max_workers`."""
    # One pattern for ten numbers, such as 1[0-9]: Redis tries them in turn for every command.
    numbers = [f"{tens or ''}[{max(0, planned - 10 * tens)}-9]" for tens in range(planned // 10, MAX_SEATS // 10 + 1)]
    return [*key_rules(run, None), *(f"%RW~degan:{run}:{one}:*" for one in (*numbers, "join"))]


def password_conf(port: int, password: str) -> str:
    """Return the redis.conf of a node with one password, which a command line would expose to the host's users.

    Without `bind` it listens at all addresses, IPv6 included, in every version of Redis.
    """
    return "\n".join([f"port {port}", f'requirepass "{password}"', *SETTINGS]) + "\n"


def conf(node: NodeAddress, is_local: bool) -> str:
    """The redis.conf of a secured node; its paths are relative to the folder in which redis-server is started."""
    lines = [
        "# Start it in this folder: redis-server redis.conf",
        f"bind {'127.0.0.1 -::1' if is_local else '* -::*'}",
        "protected-mode yes",
        "port 0",
        f"tls-port {node.port}",
        f"tls-cert-file {CERTIFICATE}",
        f"tls-key-file {KEY}",
        f"tls-ca-cert-file {CA}",
        "tls-auth-clients yes",
        'tls-protocols "TLSv1.2 TLSv1.3"',
        *([f'unixsocket "{node.socket}"', "unixsocketperm 700"] if node.socket else ()),
        f"aclfile {USERS}",
        "enable-protected-configs no",
        "enable-debug-command no",
        "enable-module-command no",
        *SETTINGS,
        "timeout 0",
        "tcp-keepalive 60",
    ]
    return "\n".join(lines) + "\n"
