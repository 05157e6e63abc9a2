"""Mutual authentication of a worker and a Redis: user, password, certificates, and TLS for `rediss://`.

This module builds its own SSL context, because redis-py's would also trust every system CA. It accepts only a
certificate that the run's own CA issued for the host in the URL or, at an unplanned address, for `NEWCOMER_HOST`.

A run without its own CA may use redis-py's `ssl_` options in its URLs, as hosted Redis providers supply them. These
options can neither replace nor weaken the run's own CA and certificate.

A run with one secret for all workers needs no files; see `SecretConnection`.
"""

import contextlib
import functools
import hmac
import os
import socket
import ssl
import tempfile
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import redis

from peers.bus.redis.proxy import route_to
from peers.bus.redis.secret import USER, RunSecret
from peers.bus.redis.url import RedisUrl
from peers.errors import SetupError

# Smaller buffers are concatenated before sending, because TLS makes one record per send.
SMALL_BYTES = 8 * 1024
# The name in the certificate of every newcomer's Redis, whose address is unknown when that is issued.
NEWCOMER_HOST = "newcomer.degan.invalid"
_FILE_OPTIONS = {"ssl_ca_certs": "ca", "ssl_ca_path": "ca_folder", "ssl_certfile": "certificate", "ssl_keyfile": "key"}
_TRUE_VALUES = dict.fromkeys(("true", "yes", "1"), True)
# For a client "optional" means "required".
_CERT_REQS_VALUES = {
    f"{cert}{word}": word != "none" for cert in ("", "cert_") for word in ("required", "optional", "none")
}
_BOOL_OPTIONS = {
    "ssl_cert_reqs": ("verifies", _CERT_REQS_VALUES),
    "ssl_check_hostname": ("checks_host", _TRUE_VALUES | dict.fromkeys(("false", "no", "0"), False)),
}


class Tls(NamedTuple):
    """The TLS settings for one server: how it is verified, and the client certificate.

    Attributes:
        ca, ca_folder: the only trusted CAs; if both are None, the system's CAs.
        verifies: whether the server's certificate is checked at all.
    """

    ca: str | None = None
    ca_folder: str | None = None
    certificate: str | None = None
    key: str | None = None
    verifies: bool = True
    checks_host: bool = True

    @staticmethod
    def of(url: RedisUrl) -> Tls:
        """Parse the TLS options of a URL. Raises SetupError for an unknown option or value."""
        settings: dict[str, Any] = {}
        for name, value in url.tls_options.items():
            if name in _FILE_OPTIONS:
                settings[_FILE_OPTIONS[name]] = os.path.expanduser(value)
            elif name in _BOOL_OPTIONS:
                attribute, values = _BOOL_OPTIONS[name]
                if value.lower() not in values:
                    raise SetupError(f"the URL of {url}: {name} must be one of {', '.join(values)}")
                settings[attribute] = values[value.lower()]
            elif name != "ssl" or value.lower() not in _TRUE_VALUES:
                known = ", ".join(["ssl=true", *_BOOL_OPTIONS, *_FILE_OPTIONS])
                raise SetupError(f"the URL of {url}: the option {name} is not supported; supported options: {known}")
        if "key" in settings and "certificate" not in settings:
            raise SetupError(f"the URL of {url}: ssl_keyfile needs ssl_certfile, the certificate of that key")
        return Tls(**settings)

    def context(self) -> ssl.SSLContext:
        """Build the SSL context. Raises SetupError if a file cannot be used."""
        if self.ca_folder is not None and not os.path.isdir(self.ca_folder):
            raise SetupError(f"ssl_ca_path: {self.ca_folder} is not a folder; use ssl_ca_certs for a file")
        try:
            # If a CA is given, the context does not load the system's CAs.
            context = ssl.create_default_context(cafile=self.ca, capath=self.ca_folder)
        except OSError as error:
            raise SetupError(f"cannot read the certificate authority {self.ca}: {error}") from None
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.check_hostname = self.verifies and self.checks_host
        if not self.verifies:
            context.verify_mode = ssl.CERT_NONE
        if self.certificate is not None:
            try:
                context.load_cert_chain(self.certificate, self.key)
            except OSError as error:
                raise SetupError(f"cannot use {self.certificate} with {self.key}: {error}") from None
        return context


@dataclass(frozen=True)
class Access:
    """A worker's credentials, and the CA that it trusts.

    Attributes:
        user, password: used for every Redis whose URL has no login. Without a password, no login is sent.
        ca: the file of the only trusted CA; None for the system's CAs.
        certificate, key: the files of the client certificate; None to send none.
        is_for_relay: whether the Redis is a study's relay. Only relays fall back to an HTTP proxy when there is no
            direct route (`peers.bus.redis.proxy`).
        planned: the planned workers' URLs. With them and `ca`, any other address may have the newcomers' certificate.
        secret: replaces all of these at every Redis whose URL has no credentials of its own.
    """

    user: str = ""
    password: str | None = field(default=None, repr=False)
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    is_for_relay: bool = False
    planned: Sequence[str] = field(default=(), repr=False)
    secret: RunSecret | None = field(default=None, repr=False)

    def has_secret_for(self, url: str) -> bool:
        return self.secret is not None and RedisUrl.of(url).takes_secret

    def is_used_for(self, url: str) -> bool:
        """Whether these credentials, which have only a worker's permissions, are used to log in at `url`."""
        return self.password is not None and not RedisUrl.of(url).has_login

    def options(self, url: str) -> dict[str, Any]:
        """Return the keyword arguments for redis-py, in addition to the URL.

        Raises:
            SetupError: a file or an option of the URL cannot be used.
        """
        if self.secret is not None and self.has_secret_for(url):
            needs_tls = threading.Event()
            if RedisUrl.of(url).is_tls:
                needs_tls.set()
            return {"connection_class": SecretConnection, "secret": self.secret, "needs_tls": needs_tls}
        login = {} if self.password is None else {"username": self.user, "password": self.password}
        if not url.startswith("rediss:"):
            return login
        connection_class = RelayConnection if self.is_for_relay else TlsConnection
        if self.ca and self.planned and str(RedisUrl.of(url)) not in map(str, map(RedisUrl.of, self.planned)):
            connection_class = UnplannedConnection
        return {**login, "connection_class": connection_class, "context": self.tls(url).context()}

    def tls(self, url: str) -> Tls:
        """Combine this object's CA and certificate files with the TLS options of a URL.

        Raises:
            SetupError: an option is unknown, or would replace or weaken these files.
        """
        node = RedisUrl.of(url)
        settings = Tls.of(node)
        if self.ca is not None:
            if settings.ca or settings.ca_folder or not (settings.verifies and settings.checks_host):
                raise SetupError(f"the URL of {node}: this run trusts only {self.ca}; remove the URL's ssl_ options")
            settings = settings._replace(ca=self.ca)
        if self.certificate is not None:
            if settings.certificate:
                raise SetupError(
                    f"the URL of {node}: this worker already has the certificate {self.certificate}; remove "
                    "ssl_certfile"
                )
            settings = settings._replace(certificate=self.certificate, key=self.key)
        return settings


class TlsConnection(redis.Connection):
    """A redis-py connection whose socket is wrapped by the given SSL context."""

    def __init__(self, *, context: ssl.SSLContext, **options: Any):
        self._context = context
        self._own_password = options.get("password")
        super().__init__(**options)  # type: ignore[no-untyped-call]

    def _connect(self) -> ssl.SSLSocket:
        return self._secure(self._connect_directly())

    def _connect_directly(self) -> socket.socket:
        raw_socket: socket.socket = super()._connect()  # type: ignore[no-untyped-call]
        return raw_socket

    def _secure(self, raw_socket: socket.socket, name: str = "") -> ssl.SSLSocket:
        try:
            return self._context.wrap_socket(raw_socket, server_hostname=name or self.host)
        except TimeoutError:
            raw_socket.close()
            raise OSError("it does not answer in TLS") from None
        except OSError:
            raw_socket.close()
            raise


class RelayConnection(TlsConnection):
    """A `TlsConnection` that goes through the proxy in `HTTPS_PROXY` if there is no direct route."""

    def _connect(self) -> ssl.SSLSocket:
        return route_to(self.host, self.port).open(self._connect_directly, self._secure, self.socket_timeout)


class UnplannedConnection(TlsConnection):
    """A `TlsConnection` to a server whose certificate names either `NEWCOMER_HOST` or its own host."""

    def _connect(self) -> ssl.SSLSocket:
        with contextlib.suppress(ssl.SSLError):
            self.password = self._own_password and password_at_newcomers(self._own_password)
            return self._secure(self._connect_directly(), NEWCOMER_HOST)
        self.password = self._own_password
        return super()._connect()


class SecretConnection(TlsConnection):
    """A connection that sends the password only inside TLS, to a server that has proved that it has the run's secret.

    A user's own server may answer without TLS. It gets no password, and the run key protects the messages there.

    Args:
        needs_tls: shared by a client's connections; set for `rediss://`, and once the server has had the secret.
    """

    def __init__(self, *, secret: RunSecret, needs_tls: threading.Event, **options: Any):
        self._secret, self._needs_tls = secret, needs_tls
        super().__init__(context=_context_of(secret), **options)

    def _connect(self) -> Any:
        self.username = self.password = None
        if not self._needs_tls.is_set() and answers_without_tls(self._connect_directly()):
            return self._connect_directly()
        secured = super()._connect()
        self._needs_tls.set()
        self.username, self.password = USER, self._secret.password
        return secured


def answers_without_tls(probe: socket.socket) -> bool:
    """Whether a Redis answers in clear on this connection, which is closed afterwards. Raises TimeoutError.

    A server with TLS hangs up at once, whereas one without would let a handshake time out.
    """
    with probe, contextlib.suppress(ConnectionError):
        probe.sendall(b"*1\r\n$4\r\nPING\r\n")
        return probe.recv(1024)[:1] in (b"+", b"-")
    return False


@functools.lru_cache(maxsize=16)
def _context_of(secret: RunSecret) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    # OpenSSL reads a key only from a file. This one is private.
    with tempfile.NamedTemporaryFile("w", encoding="ascii") as file:
        file.write(secret.pem)
        file.flush()
        context.load_verify_locations(file.name)
        context.load_cert_chain(file.name)
    return context


def password_at_newcomers(password: str) -> str:
    """A server sees the passwords of its clients, so a newcomer's gets one that opens no planned node."""
    return hmac.new(password.encode(), NEWCOMER_HOST.encode(), "sha256").hexdigest()


class TlsLink:
    """A TLS socket with the methods of a plain one, for `resp.Connection`."""

    def __init__(self, connected: ssl.SSLSocket):
        self._socket = connected
        self.sendall, self.close = connected.sendall, connected.close

    def fileno(self) -> int:
        return self._socket.fileno()

    def pending(self) -> int:
        """The decrypted bytes that have not been read, which `poll` does not show."""
        return self._socket.pending()

    def recv_into(self, view: memoryview) -> int:
        try:
            return self._socket.recv_into(view)
        except ValueError:
            # Another thread has closed the socket meanwhile.
            raise ConnectionError("the connection has been closed") from None

    def sendmsg(self, views: Sequence[memoryview]) -> int:
        """Send all views. Only small ones are copied before encryption."""
        small: list[memoryview] = []
        for view in views:
            if len(view) < SMALL_BYTES:
                small.append(view)
                continue
            if small:
                self._socket.sendall(b"".join(small))
                small = []
            self._socket.sendall(view)
        if small:
            self._socket.sendall(b"".join(small))
        return sum(map(len, views))

    def shutdown(self, how: int) -> None:
        """Shut down without TLS's close_notify, which could block. A reading thread gets an error."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._socket, how)
