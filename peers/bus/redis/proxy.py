"""The route to a relay: direct, or through an HTTP proxy (CONNECT) as set by `HTTPS_PROXY` and `NO_PROXY`.

The direct route is tried first, so a proxy configured for other programs does not affect a host with direct access.
After that, a process prefers the route that worked last. TLS is end-to-end inside the tunnel.

No message contains the value of `HTTPS_PROXY`, which may hold a password.
"""

import base64
import contextlib
import functools
import http.client
import ipaddress
import os
import re
import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

# A proxy may query a directory service for the password, and DNS for the relay, before it replies.
REPLY_TIMEOUT_S = 15.0
_FORMAT_HINT = "write HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT"


class ProxyError(OSError):
    """The proxy did not open a tunnel. For the attributes, see `peers.bus.redis.diagnosis.Cause`."""

    def __init__(self, seen: str, fix: str, may_pass: bool = True):
        super().__init__(seen)
        self.seen = seen
        self.fix = fix
        self.may_pass = may_pass


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy; `login` is `user:password`, or empty."""

    host: str
    port: int
    login: bytes = field(default=b"", repr=False)

    def __str__(self) -> str:
        return _format_address(self.host, self.port)

    @staticmethod
    def of(host: str, port: int, environment: Mapping[str, str]) -> Proxy | None:
        """Return the proxy for an address, or None. Raises ProxyError if `HTTPS_PROXY` is invalid."""
        url = _getenv("https_proxy", environment)
        if not url or _is_exempt(host, port, _getenv("no_proxy", environment)):
            return None

        scheme = re.match(r"([A-Za-z][A-Za-z0-9]{0,9})://", url)
        if scheme and scheme[1].lower() != "http":
            raise ProxyError(
                f"there is no direct route, and HTTPS_PROXY uses the unsupported scheme {scheme[1]}", _FORMAT_HINT
            )
        # Users paste passwords without percent-encoding, so the login is split off before the URL is parsed.
        login, _, address = url[scheme.end() if scheme else 0 :].rpartition("@")
        with contextlib.suppress(ValueError):
            parts = urlsplit(f"//{address}")
            if parts.hostname:
                return Proxy(parts.hostname, parts.port or 80, unquote_to_bytes(os.fsencode(login)))
        raise ProxyError("there is no direct route, and HTTPS_PROXY is not the address of a proxy", _FORMAT_HINT)

    def tunnel(self, host: str, port: int, timeout_s: float | None) -> socket.socket:
        """Return a socket tunnelled to an address, with the timeout `timeout_s`. Raises ProxyError."""
        target = _format_address(host, port)
        headers = {"Host": target}
        if self.login:
            login = self.login if b":" in self.login else self.login + b":"
            headers["Proxy-Authorization"] = f"Basic {base64.b64encode(login).decode()}"

        with contextlib.ExitStack() as on_failure:
            try:
                # Not `set_tunnel`, which has the status of a refusal only in the text of its error.
                with contextlib.closing(http.client.HTTPConnection(self.host, self.port, timeout_s)) as connection:
                    connection.request("CONNECT", target, headers=headers)
                    connection.sock.settimeout(REPLY_TIMEOUT_S)
                    # The response closes the connection's own socket.
                    link: socket.socket = on_failure.enter_context(connection.sock.dup())
                    with connection.getresponse() as response:
                        challenges = response.headers.get_all("Proxy-Authenticate", [])
            except (OSError, UnicodeError, http.client.InvalidURL) as error:
                why = getattr(error, "strerror", None) or error
                raise ProxyError(f"the proxy {self} does not answer: {why}", "check HTTPS_PROXY") from None
            except http.client.HTTPException:
                raise ProxyError(f"the proxy {self} does not answer in HTTP", "check HTTPS_PROXY") from None
            self._check(response.status, challenges, target)
            link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            link.settimeout(timeout_s)
            on_failure.pop_all()
        return link

    def _check(self, status: int, challenges: list[str], target: str) -> None:
        """Raise ProxyError unless the response to CONNECT is a success."""
        if status == 407:
            raise ProxyError(*self._explain_auth_failure(challenges), may_pass=False)
        if status >= 500:
            raise ProxyError(
                f"the proxy {self} cannot reach {target}: HTTP {status}", "check that the relay is running"
            )
        if status // 100 != 2:
            # A host with a direct route also gets this response while its relay is not running yet.
            raise ProxyError(
                f"the proxy {self} forbids {target}: HTTP {status}; many proxies allow only port 443",
                "ask its administrator to allow that address, or the study's organiser for a relay on port 443",
            )

    def _explain_auth_failure(self, challenges: list[str]) -> tuple[str, str]:
        schemes = {name[0].lower() for one in challenges if (name := re.match(r"[A-Za-z0-9]{1,20}", one))}
        if schemes and "basic" not in schemes:
            return (
                f"the proxy {self} requires {', '.join(sorted(schemes))} authentication, but degan supports only "
                "Basic: HTTP 407",
                "set HTTPS_PROXY to a local forwarder that logs in for you, such as px or cntlm",
            )
        what = "refuses the user or the password" if self.login else "requires a user and a password"
        return f"the proxy {self} {what}: HTTP 407", _FORMAT_HINT


class Route:
    """How this process reaches one relay. Thread-safe.

    Attributes:
        proxy: the proxy of the latest successful connection; None if it was direct, or before the first.
    """

    def __init__(self, host: str, port: int):
        self.host = host
        self.port = port
        self.proxy: Proxy | None = None
        self._was_direct = False

    def open(
        self,
        connect: Callable[[], socket.socket],
        secure: Callable[[socket.socket], ssl.SSLSocket],
        timeout_s: float | None,
    ) -> ssl.SSLSocket:
        """Open a TLS connection on the first route that works.

        Args:
            connect: opens a direct connection.
            secure: performs the TLS handshake, and closes the socket if that fails.

        Raises:
            OSError: no route works. This is the most informative of the routes' errors.
        """

        def direct() -> ssl.SSLSocket:
            link = secure(connect())
            self.proxy = None
            self._was_direct = True
            return link

        def tunnelled() -> ssl.SSLSocket | None:
            proxy = Proxy.of(self.host, self.port, os.environ)
            if proxy is None:
                return None
            raw_socket = proxy.tunnel(self.host, self.port, timeout_s)
            try:
                link = secure(raw_socket)
            except OSError as error:
                if _is_tls_error(error):
                    raise
                raise ProxyError(
                    f"the proxy {proxy} opened a tunnel, but the TLS handshake through it failed",
                    "check that the relay is running, and that the proxy allows protocols other than HTTPS",
                ) from None
            self.proxy = proxy
            self._was_direct = False
            return link

        errors: dict[object, OSError] = {}
        for open_route in (tunnelled, direct) if self.proxy else (direct, tunnelled):
            try:
                if (link := open_route()) is not None:
                    return link
            except OSError as error:
                errors[open_route] = error
        is_direct = self._was_direct or tunnelled not in errors or _is_tls_error(errors[direct])
        raise errors[direct if is_direct else tunnelled]


@functools.cache
def route_to(host: str, port: int) -> Route:
    """Return this process's cached route to a relay."""
    return Route(host, port)


def _is_tls_error(error: OSError) -> bool:
    """Whether the error shows that a TLS server responded."""
    return isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError)


def _getenv(name: str, environment: Mapping[str, str]) -> str:
    """Read an environment variable. As in curl, the lower-case name takes precedence."""
    return (environment.get(name) or environment.get(name.upper()) or "").strip()


def _is_exempt(host: str, port: int, no_proxy: str) -> bool:
    """Whether an entry of NO_PROXY matches: `*`, a host or a domain, each with or without a port, or a network."""
    host = host.lower().rstrip(".")
    for entry in re.split(r"[\s,;]+", no_proxy.lower()):
        name = entry.removesuffix(f":{port}").lstrip("*.").strip("[]").rstrip(".")
        if entry == "*" or (name and f".{host}".endswith(f".{name}")):
            return True
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False):
                return True
    return False


def _format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
