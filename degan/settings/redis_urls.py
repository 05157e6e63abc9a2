"""Parses and validates the URL of a node's Redis, for the settings, the launcher and the workers alike.

    redis://[USER]:[PASSWORD]@HOST:PORT/DATABASE?socket=PATH#SEAT      rediss:// with TLS
    unix://[USER]:[PASSWORD]@/PATH?db=DATABASE

A rediss:// URL may also have the TLS options of redis-py that `_TLS_OPTIONS` lists; `peers.bus.redis.tls` applies them.

`urllib` and redis-py ignore malformed parts: a "#" in a password truncates the URL, and a non-numeric database becomes
database 0. This module refuses both. No message quotes a part of the URL that may belong to a password.
"""

import ipaddress
import re
import string
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import quote, unquote

from degan.errors import SettingsError
from degan.settings.seats import NAME

PORT = 6379
_ENCODING_HINT = "# as %23, / as %2F, ? as %3F, @ as %40, [ as %5B, ] as %5D, % as %25, a space as %20"
# Characters that truncate the credentials, or that decode to something else.
_UNENCODED = re.compile(r"[@\[\]\s]|%(?![0-9A-Fa-f]{2})")
_ONLY_SOCKET = re.compile(r"/?[0-9]*\?socket=[^#?]*")
_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,252})")
Refuse = Callable[[str], SettingsError]
# Unsupported options of redis-py, each with its equivalent.
_OPTION_HINTS = {
    "db": "the database goes after the port: redis://host:6379/1",
    "username": "the user goes before the host: redis://USER:PASSWORD@host:6379",
    "password": "the password goes before the host: redis://:PASSWORD@host:6379",
}
_FILE = r"[^\0]+", "a path"
# For each TLS option, the pattern of its values and their description.
_TLS_OPTIONS = {
    "ssl": ("true|yes|1", "true"),
    "ssl_cert_reqs": ("(cert_)?(required|optional|none)", "required, optional or none"),
    "ssl_check_hostname": ("true|yes|1|false|no|0", "true or false"),
    **dict.fromkeys(("ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile"), _FILE),
}
_OPTION_HINTS |= dict.fromkeys(_TLS_OPTIONS, "rediss:// is Redis with TLS")


@dataclass(frozen=True)
class Address:
    """The parts of a URL.

    Attributes:
        scheme: redis, rediss or unix.
        host: without brackets; empty for unix.
        socket: the path of a unix socket, decoded; empty for none.
        seat: the name of its worker's seat; empty for none.
    """

    scheme: str
    host: str
    port: int
    database: int
    socket: str
    seat: str = ""


def normalise_url(url: str, where: str) -> str:
    """The normalised URL: stripped, with a lower-case scheme, and percent-encoded to ASCII.

    Raises:
        SettingsError: as `parse`.
    """
    parse(url, where)
    scheme, _, rest = url.strip().partition("://")
    return f"{scheme.lower()}://{quote(rest, safe=string.punctuation)}"


def parse(url: str, where: str) -> Address:
    """The parts of a URL.

    Args:
        where: the setting that holds the URL, such as `peers[0]`; it prefixes error messages.

    Raises:
        SettingsError: the URL is invalid, or has an unsupported part.
    """

    def refuse(problem: str) -> SettingsError:
        return SettingsError(f"{where}: {problem}")

    scheme, mark, rest = url.strip().partition("://")
    scheme = scheme.lower()
    if not mark or scheme not in ("redis", "rediss", "unix"):
        raise refuse(
            "not a Redis URL; write redis://host:6379, rediss://host:6379 for TLS, or unix:///path of a socket"
        )
    authority, tail = _split_authority(rest)
    tail, hash, seat = tail.partition("#")
    login, _, host_port = authority.rpartition("@")
    # The path of a socket may have a "@". Any other "@" after the host means that the password was cut short.
    has_path = not host_port if scheme == "unix" else _ONLY_SOCKET.fullmatch(tail)
    if _UNENCODED.search(login) or ("@" in tail and not has_path) or "@" in seat:
        raise refuse(f"its user or password has a character that must be percent-encoded: {_ENCODING_HINT}")
    if re.search(r"\s", rest) or not rest.isprintable():
        raise refuse("a URL must not contain spaces or control characters")
    if hash and not NAME.fullmatch(seat):
        raise refuse("the part after # is not a valid seat name; in a user, a password or a path, write # as %23")
    path, _, query = tail.partition("?")
    if scheme == "unix":
        if host_port or path.strip("/") == "":
            raise refuse("the socket path is missing; write three slashes: unix:///run/redis.sock")
        options = _parse_options(query, ("db",), refuse)
        return Address(scheme, "", 0, _parse_database(options.get("db", ""), refuse), unquote(path), seat)
    host, port = _parse_host_and_port(host_port, refuse)
    options = _parse_options(query, ("socket", *_TLS_OPTIONS) if scheme == "rediss" else ("socket",), refuse)
    _check_tls(options, refuse)
    socket = unquote(options.get("socket", ""))
    if "socket" in options and not (socket.startswith("/") and socket.isprintable() and not set(socket) & set('"\\')):
        raise refuse("the option socket must be an absolute path: ?socket=/run/redis.sock")
    return Address(scheme, host, port, _parse_database(path.strip("/"), refuse), socket, seat)


def _check_tls(options: dict[str, str], refuse: Refuse) -> None:
    for name, (pattern, expected) in _TLS_OPTIONS.items():
        if name in options and not re.fullmatch(pattern, unquote(options[name]), re.IGNORECASE):
            raise refuse(f"the option {name} of a rediss:// URL must be {expected}")
    if "ssl_keyfile" in options and "ssl_certfile" not in options:
        raise refuse("the option ssl_keyfile needs ssl_certfile, the certificate of that key")


def _split_authority(rest: str) -> tuple[str, str]:
    """Split a URL after its credentials and host."""
    end = re.search(r"[/?#]|\Z", rest)
    assert end is not None, "every text has an end"
    return rest[: end.start()], rest[end.start() :]


def _parse_host_and_port(host_port: str, refuse: Refuse) -> tuple[str, int]:
    bracketed = re.fullmatch(r"\[([^\[\]]*)\](.*)", host_port)
    host, colon, port = (bracketed[1], *bracketed[2].partition(":")[1:]) if bracketed else host_port.partition(":")
    if bracketed and (not _is_ipv6(host) or not re.fullmatch("(:.*)?", bracketed[2])):
        raise refuse("no IPv6 address in the brackets; write redis://[::1]:6379")
    if not bracketed and host_port.count(":") > 1:
        raise refuse("more than one colon in its host; put an IPv6 address in brackets: redis://[::1]:6379")
    if not host:
        raise refuse("no host; write redis://host:6379")
    if not bracketed and not _HOST.fullmatch(host):
        raise refuse("the host is missing or invalid; write redis://host:6379")
    if colon and not (re.fullmatch("[0-9]{1,5}", port) and 1 <= int(port) <= 65535):
        raise refuse("its port is not a number from 1 to 65535; write redis://host:6379")
    return host, int(port or PORT)


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    # A zone ("%eth0") names a network interface of a single host.
    return "%" not in text


def _parse_database(text: str, refuse: Refuse) -> int:
    if not re.fullmatch("[0-9]{0,9}", text):
        raise refuse("its database is not a number; write redis://host:6379/1")
    return int(text or 0)


def _parse_options(query: str, known: tuple[str, ...], refuse: Refuse) -> dict[str, str]:
    """Parse the query options. An item without "=" may belong to a password, so no message quotes it."""
    options: dict[str, str] = {}
    for option in filter(None, query.split("&")):
        name, equals, value = option.partition("=")
        if name not in known:
            shown = f"unknown option {name!r}" if equals else "an option without a value"
            hint = f"; {_OPTION_HINTS[name]}" if name in _OPTION_HINTS else ""
            raise refuse(f"{shown}; known: {', '.join(known)}{hint}")
        if name in options:
            raise refuse(f"the option {name} is given twice; remove one")
        options[name] = value
    return options
