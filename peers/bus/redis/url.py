"""Parsing of a node's Redis URL.

    redis://[USER]:[PASSWORD]@HOST:PORT/DATABASE?socket=PATH#SEAT      rediss:// with TLS
    unix://[USER]:[PASSWORD]@/PATH?db=DATABASE

Only the node's own worker uses the socket; all others use host and port. A rediss:// URL may also have options whose
names begin with `ssl`; see `peers.bus.redis.tls`.
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit, urlunsplit

from peers.errors import UnreachableError

PORT = 6379


class DatabaseAddress(NamedTuple):
    """One database on one server. Different spellings of a node's URL give equal values.

    Attributes:
        host: the host name, or the path of a Unix socket.
        port: 0 for a unix socket.
    """

    host: str
    port: int
    database: int

    def __str__(self) -> str:
        if not self.port:
            return self.host + (f"?db={self.database}" if self.database else "")
        return f"{self.host}:{self.port}" + (f"/{self.database}" if self.database else "")


@dataclass(frozen=True)
class RedisUrl:
    """The parsed URL of a node. `str` gives the address without the password.

    Attributes:
        place: the address as the other workers see it.
        has_login: whether it has a user or a password.
        far: the URL through which the other workers connect, without the `socket` option.
        near: the URL through which the node's own worker connects: the Unix socket if there is one, else `far`.
        tls_options: the options of a rediss:// URL whose names begin with `ssl`.
        bare: the URL without the TLS options, for redis-py.
    """

    place: DatabaseAddress
    is_tls: bool
    has_login: bool
    far: str = field(repr=False)
    near: str = field(repr=False)
    tls_options: Mapping[str, str] = field(repr=False, compare=False)
    bare: str = field(repr=False)

    def __str__(self) -> str:
        return f"{self.place.host}:{self.place.port}" if self.place.port else self.place.host

    @property
    def login(self) -> str:
        """The user and password as the URL has them, with their `@`; empty for none."""
        return "".join(urlsplit(self.far).netloc.rpartition("@")[:2])

    @property
    def is_local(self) -> bool:
        """Whether only its own machine can reach the node at this address."""
        return not self.place.port or self.place.host in ("localhost", "::1") or self.place.host.startswith("127.")

    @property
    def takes_secret(self) -> bool:
        """Whether a run's secret is the login here: the URL has a port, and no credentials of its own."""
        return bool(self.place.port) and not self.has_login and not self.tls_options

    def at(self, place: DatabaseAddress) -> str:
        """The URL of another node, with this one's login and TLS."""
        if not place.port:
            return f"unix://{self.login}{quote(place.host)}" + (f"?db={place.database}" if place.database else "")
        host = quote(place.host, safe=":")
        netloc = f"{self.login}{f'[{host}]' if ':' in host else host}:{place.port}"
        path = f"/{place.database}" if place.database else ""
        return urlunsplit(("rediss" if self.is_tls else "redis", netloc, path, urlencode(self.tls_options), ""))

    @staticmethod
    @functools.cache
    def of(url: str) -> RedisUrl:
        """Parse a URL.

        Raises:
            UnreachableError: the URL is invalid.
        """
        # Drop the fragment, which is the name of a seat.
        url = url.partition("#")[0]
        try:
            parts = urlsplit(url)
            port = parts.port or PORT
        except ValueError:
            raise invalid_url_error(url) from None
        options = dict(parse_qsl(parts.query))
        has_login = "@" in parts.netloc
        if parts.scheme == "unix":
            address = DatabaseAddress(unquote(parts.path), 0, _parse_database(options.get("db", "")))
            return RedisUrl(address, is_tls=False, has_login=has_login, far=url, near=url, tls_options={}, bare=url)
        address = DatabaseAddress(parts.hostname or "localhost", port, _parse_database(parts.path.strip("/")))
        is_tls = parts.scheme == "rediss"
        tls_options = {name: options.pop(name) for name in list(options) if is_tls and name.startswith("ssl")}
        far = near = url
        bare = _with_options(parts, options) if tls_options else url
        if socket := options.pop("socket", ""):
            far = _with_options(parts, options | tls_options)
            near = _unix_socket_url(parts, socket, options)
        return RedisUrl(address, is_tls, has_login, far, near, tls_options, bare)


def invalid_url_error(url: str) -> UnreachableError:
    """Build the error for an invalid URL, omitting any part that could be a password."""
    scheme, _, rest = url.partition("://")
    shown = f"{scheme}://{rest.rpartition('@')[2]}"
    return UnreachableError(
        shown, "that is not a Redis URL", "write redis://:PASSWORD@host:port, percent-encoded", code="invalid_url"
    )


def _with_options(parts: SplitResult, options: dict[str, str]) -> str:
    return urlunsplit(parts._replace(query=urlencode(options)))


def _unix_socket_url(parts: SplitResult, socket: str, options: dict[str, str]) -> str:
    """Return the URL of the same database through a Unix socket."""
    database = parts.path.strip("/")
    if database:
        options = {"db": database, **options}
    login, at, _ = parts.netloc.rpartition("@")
    return f"unix://{login}{at}{quote(socket)}" + ("?" + urlencode(options) if options else "")


def _parse_database(database: str) -> int:
    return int(database) if database.isdecimal() else 0
