"""Diagnosis of an unreachable or refusing Redis: the cause, its fix, and whether retrying helps.

There are three sources: the server's error reply, the connection error, and the bytes that the port sends. A client
library only knows that a reply is not valid Redis. A second, plain connection shows which kind of server is listening
and whether it expects TLS, so that the user gets the cause instead of futile retries.

redis-py strips the code from an error (`OOM command not allowed` becomes `command not allowed`), and a pipeline
prefixes the error with the raw bytes of its command. `quote` restores the server's original text.
"""

import contextlib
import errno
import re
import socket
import ssl
from typing import NamedTuple

import redis

from peers.bus.redis.proxy import ProxyError, Route
from peers.bus.redis.tls import Access, Tls
from peers.bus.redis.url import RedisUrl
from peers.errors import BusError
from peers.wording import fill_template, fix_for, term

MAX_CHARACTERS = 200
# The connections that a worker keeps to its own node, and to each node that it reads. All count against maxclients.
WRITING_CONNECTIONS, READING_CONNECTIONS = 3, 3
_PIPELINE_ERROR_MARKER = "of pipeline caused error: "
# The exceptions that parsing an invalid reply can raise.
PARSE_ERRORS = (ValueError, TypeError, KeyError, IndexError, AttributeError)

# The common prefix of the names of all study CAs.
STUDY_CA_PREFIX = "CN=degan "

PROBE_TIMEOUT_S = 1.0
# Two line endings, so that an HTTP server replies too.
_PROBE = b"PING\r\n\r\n"
_TLS_RECORDS = (b"\x15\x03", b"\x16\x03")
_GREETINGS = ((b"HTTP/", "an HTTP server"), (b"SSH-", "an SSH server"), (b"220", "a mail or FTP server"))


class Cause(NamedTuple):
    """Why a Redis refuses a command or does not respond.

    Attributes:
        seen: the cause, for the user.
        fix: what the user must do. In the tables below it is a template for `peers.wording`.
        may_pass: whether the cause can be transient, so that retrying at startup helps.
        is_final: whether retrying is futile even if the server has served this worker before. Other causes can clear in
            mid-run, such as a demotion to replica by a failover, or a full disk.
        code: see `PeersError.code`.
    """

    seen: str
    fix: str
    may_pass: bool = False
    is_final: bool = False
    code: str = "unreachable"

    def with_wording(self) -> Cause:
        return self._replace(fix=fix_for(self.code, self.fix))


# Keyed by a regular expression over the server's error. The first match wins.
SERVER_ERRORS = {
    "^DENIED|protected mode": Cause(
        "it is in protected mode: without a password it accepts only local connections",
        "run redis-cli CONFIG SET requirepass PASSWORD there, and write redis://:PASSWORD@host:port in {urls}",
        is_final=True,
        code="protected_mode",
    ),
    "without any password configured|no password is set": Cause(
        "the URL has a password, but the server requires none",
        "remove it from {urls}, or set requirepass on the server",
        is_final=True,
        code="needless_password",
    ),
    "^NOAUTH|Authentication required|wrong number of arguments for 'auth'": Cause(
        "the server requires a password, but the URL has none for this user",
        "write redis://:PASSWORD@host:port in {urls}",
        is_final=True,
        code="no_password",
    ),
    "^WRONGPASS|username-password pair|invalid password": Cause(
        "wrong password or user",
        "correct the password in {urls}, or the server's users (ACL LIST)",
        is_final=True,
        code="wrong_password",
    ),
    "^NOPERM.*'ping'|no permissions to run the 'ping'": Cause(
        "this Redis user is not allowed to run PING",
        "run ACL SETUSER NAME +ping on the server",
        is_final=True,
        code="no_ping",
    ),
    "^NOPERM|no permissions": Cause(
        "this Redis user lacks a permission",
        "ACL LOG on the server names the command or the key; allow it with ACL SETUSER, or {own_users}",
        is_final=True,
        code="no_permission",
    ),
    "^MOVED |^ASK |^CROSSSLOT|^CLUSTERDOWN|cluster mode": Cause(
        "it is a node of a Redis Cluster, which spreads its keys over several nodes",
        "use a standalone server in {urls} (cluster-enabled no)",
        code="cluster",
    ),
    "^READONLY|read only replica|^UNBLOCKED": Cause(
        "it is a read-only replica",
        "use its primary in {urls}, or run redis-cli REPLICAOF NO ONE",
        code="replica",
    ),
    "^MASTERDOWN|Link with MASTER is down": Cause(
        "it is a replica that has lost its primary",
        "use the primary in {urls}",
        code="lost_primary",
    ),
    "^MISCONF.*AOF": Cause(
        "it cannot write its append-only file, and so refuses writes",
        "free disk space there",
        code="aof_failed",
    ),
    "^MISCONF": Cause(
        "it cannot save to its disk, and so refuses writes",
        'free disk space there, or run redis-cli CONFIG SET save ""',
        code="save_failed",
    ),
    "^OOM|'maxmemory'": Cause(
        "it is full",
        "raise maxmemory, or delete the keys of other programs",
        code="full",
    ),
    "^NOREPLICAS": Cause(
        "it refuses writes without replicas", "run redis-cli CONFIG SET min-replicas-to-write 0", code="no_replicas"
    ),
    "^LOADING|loading the dataset": Cause(
        "it is still loading its data",
        "wait until it has finished, or raise {timeout_s}",
        may_pass=True,
        code="loading",
    ),
    "^BUSY ": Cause("a script keeps it busy", "run redis-cli SCRIPT KILL", may_pass=True, code="busy"),
    "^TRYAGAIN": Cause(
        "it is moving keys to another node", "use a standalone server in {urls}", may_pass=True, code="moving_keys"
    ),
    "max number of clients": Cause(
        "it has reached its client limit",
        f"raise maxclients there, or end other clients: a worker needs {WRITING_CONNECTIONS} connections to its own "
        f"node and {READING_CONNECTIONS} to each that it reads",
        may_pass=True,
        code="max_clients",
    ),
    "DB index|SELECT is not allowed": Cause(
        "it has no database with that number",
        "write a lower number in {urls} (redis://host:6379/0), or raise `databases` in its redis.conf",
        is_final=True,
        code="no_database",
    ),
    "unknown command": Cause(
        "it lacks a command that training needs",
        "remove rename-command from its redis.conf, or install Redis 7 or newer",
        is_final=True,
        code="missing_command",
    ),
    "^WRONGTYPE": Cause(
        "another program has written under this run's keys", "choose another {run}", is_final=True, code="foreign_keys"
    ),
}

_NO_TLS = Cause("it does not speak TLS there", "{start_with_tls}, or write redis:// in {urls}", code="no_tls")
# The node of an earlier run stays until that host's new worker replaces it.
OTHER_SECRET = Cause(
    "it has another secret than this worker",
    "give all hosts the same {secret}, and start that host's worker",
    may_pass=True,
    code="other_secret",
)
_OTHER_CA_FIX = "{new_files}, all of one CA"
# Keyed by a regular expression over the error's type, errno name and text, including OpenSSL's alert name.
CONNECTION_ERRORS = {
    "CERTIFICATE_REQUIRED": Cause(
        "it requires a client certificate, and this worker has none",
        "put a certificate and its key into {access}",
        code="no_certificate",
    ),
    "UNKNOWN_CA": Cause("it does not know the CA of this worker's certificate", _OTHER_CA_FIX, code="other_ca"),
    "CERTIFICATE_EXPIRED": Cause("this worker's certificate has expired", "{new_files}", code="certificate_expired"),
    "BAD_CERTIFICATE": Cause("it rejects this worker's certificate", _OTHER_CA_FIX, code="other_ca"),
    "WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE": _NO_TLS,
    r"\bgaierror|\bUnicode\w*Error": Cause(
        "the host name cannot be resolved",
        "correct the host in {urls}, or this host's DNS or /etc/hosts",
        may_pass=True,
        code="unknown_host",
    ),
    "ConnectionRefusedError": Cause(
        "connection refused: the host is up, but nothing listens on that port",
        "start a redis-server there (with --bind for this network), or correct {urls}",
        may_pass=True,
        code="refused",
    ),
    "FileNotFoundError|PermissionError": Cause(
        "the socket is missing or not accessible",
        "start redis-server --unixsocket, or correct {urls}",
        may_pass=True,
        code="no_socket",
    ),
    "EHOSTUNREACH|ENETUNREACH|EADDRNOTAVAIL": Cause(
        "no route to that host",
        "check the network, or correct the address in {urls}",
        may_pass=True,
        code="no_route",
    ),
    "ETIMEDOUT|Timeout connecting": Cause(
        "no answer in time",
        "check that the host is up and that no firewall blocks this port",
        may_pass=True,
        code="timeout",
    ),
}
# Why a server's certificate is rejected, by OpenSSL's verification code.
_CERTIFICATE_ERRORS = {
    9: "it is not valid yet, so the clock of this host, or of the host that issued it, is wrong",
    10: "it has expired",
    62: "it was issued for a different host name than the one in {urls}",
    64: "it was issued for a different address than the one in {urls}",
}


def printable(text: str | bytes, most: int = 0) -> str:
    """Sanitise untrusted text from a server or peer into one printable line.

    Args:
        most: the maximum length; 0 for no limit.
    """
    if isinstance(text, bytes):
        text = text.decode("utf-8", "replace")
    line = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in " ".join(text.split()))
    return line if not most or len(line) <= most else line[: most - 3] + "..."


def quote(error: BaseException | str) -> str:
    """Return the server's error text, starting with its code, as one short printable line."""
    text = str(error).rpartition(_PIPELINE_ERROR_MARKER)[2]
    code = getattr(error, "status_code", None)
    if code and code != "ERR" and not text.startswith(code):
        text = f"{code} {text}"
    return printable(text, MAX_CHARACTERS) or type(error).__name__


def known_cause(error: BaseException | str) -> Cause | None:
    """Return the cause of a server's error, or None if it is not in `SERVER_ERRORS`."""
    error_text = quote(error)
    return next(
        (cause.with_wording() for pattern, cause in SERVER_ERRORS.items() if re.search(pattern, error_text)), None
    )


def is_retryable(error: redis.RedisError) -> bool:
    """Whether to retry after this error from a server that has already served this worker."""
    known = known_cause(error)
    if known is not None:
        return not known.is_final
    return isinstance(error, redis.ConnectionError | redis.TimeoutError)


def is_refused(error: BaseException) -> bool:
    """Whether a host has answered that nothing listens on the port."""
    return any(isinstance(chained, ConnectionRefusedError) for chained in _exception_chain(error))


def explain_error(error: BaseException | str) -> str:
    """Return the server's error text, followed by its cause and fix if they are known."""
    if isinstance(error, PARSE_ERRORS):
        return f"its reply is not valid Redis ({type(error).__name__})"
    known, error_text = known_cause(error), quote(error)
    return error_text if known is None else f"{error_text.rstrip('.')}: {known.seen}; {known.fix}"


def bus_error(what: str, error: BaseException) -> BusError:
    """Build the error for a failed command, with the code of its cause if that is known."""
    known = known_cause(error)
    return BusError(f"{what}: {explain_error(error)}", known.code if known else None)


def diagnose(error: BaseException, url: str, access: Access) -> Cause:
    """Diagnose a failed connection. Probes the port if the error does not show the cause."""
    known = known_cause(error)
    if known is not None:
        return known._replace(seen=f"{known.seen} ({printable(quote(error), 80).rstrip('.')})")
    if isinstance(error, redis.ResponseError | redis.AuthenticationError):
        return Cause(f"it refuses this worker ({quote(error)})", "check the server's log")
    errors = _exception_chain(error)
    for chained in errors:
        if isinstance(chained, ProxyError):
            return Cause(chained.seen, chained.fix, chained.may_pass)
        if isinstance(chained, ssl.SSLCertVerificationError):
            if access.has_secret_for(url):
                return OTHER_SECRET.with_wording()
            if access.is_for_relay and (inspection := _detect_tls_inspection(RedisUrl.of(url), access)):
                return inspection
            tls = access.tls(url)
            why = fill_template(_CERTIFICATE_ERRORS.get(chained.verify_code, ""))
            why = why or f"it was not issued by the CA in {tls.ca or tls.ca_folder or 'this system'}"
            fix = fix_for("other_ca", _OTHER_CA_FIX)
            if access.ca is None:
                fix = f"for a provider's Redis, use its host name and add its CA: ?ssl_ca_certs=FILE; else {fix}"
            return Cause(f"its certificate is refused: {why} ({chained.verify_message})", fix, code="other_ca")
    error_text = " ".join(map(_describe, errors))
    for pattern, cause in CONNECTION_ERRORS.items():
        if re.search(pattern, error_text):
            if cause.code == "refused" and access.has_secret_for(url):
                cause = cause._replace(fix="start that host's worker and open the port, or correct {urls}")
            return cause.with_wording()
    if access.has_secret_for(url):
        # The connection has probed the port itself. A node that ends breaks off the handshake.
        fix = f"check that no other program has that port, or correct {term('urls')}"
        return Cause(quote(errors[-1]), fix, may_pass=True)
    if any(isinstance(chained, ssl.SSLError) and not isinstance(chained, ssl.SSLEOFError) for chained in errors):
        return Cause(f"the TLS handshake failed: {quote(error)}", fix_for("other_ca", _OTHER_CA_FIX), code="other_ca")
    if url.startswith("unix:"):
        return Cause(quote(error), "check that this socket belongs to a Redis", may_pass=True)
    fix = f"check that Redis listens on that port, or correct {term('urls')}"
    return _diagnose_port(RedisUrl.of(url)) or Cause(quote(errors[-1]), fix, may_pass=True)


def _detect_tls_inspection(url: RedisUrl, access: Access) -> Cause | None:
    """Detect TLS inspection: a relay certificate that no study CA issued. Sends no application data."""
    from cryptography import x509

    context = Tls(certificate=access.certificate, key=access.key, verifies=False).context()
    host, port = url.place.host, url.place.port

    def secure(raw_socket: socket.socket) -> ssl.SSLSocket:
        with raw_socket:
            return context.wrap_socket(raw_socket, server_hostname=host)

    try:
        # Use a separate Route, because an unverified connection must not decide which route is preferred.
        with Route(host, port).open(
            lambda: socket.create_connection((host, port), PROBE_TIMEOUT_S), secure, PROBE_TIMEOUT_S
        ) as link:
            issuer = x509.load_der_x509_certificate(link.getpeercert(binary_form=True) or b"").issuer.rfc4514_string()
    except OSError, ValueError:
        return None
    if issuer.startswith(STUDY_CA_PREFIX):
        return None
    return Cause(
        f"its certificate is issued by {printable(issuer, 100)}, not by the study: a proxy or a firewall does TLS "
        "inspection, or another server has this address",
        f"ask your network's administrator to exempt {url} from TLS inspection; nothing was sent",
    )


def _describe(error: BaseException) -> str:
    """Return the error's type, errno name and text."""
    number = getattr(error, "errno", None) or 0
    return f"{type(error).__name__} {errno.errorcode.get(number, '')} {error}"


def _exception_chain(error: BaseException) -> list[BaseException]:
    chain: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in chain:
        chain.append(current)
        current = current.__cause__ or current.__context__
    return chain


def _diagnose_port(url: RedisUrl) -> Cause | None:
    """Diagnose by probing the port. Returns None if a Redis responds, or if the probe is inconclusive."""
    address = url.place.host, url.place.port
    reply = _probe_port(address)
    if reply is None:
        seen = "the TLS handshake timed out" if url.is_tls else "the server accepted the connection but does not answer"
        return Cause(seen, "check that Redis listens on that port and is not frozen", may_pass=True)
    for greeting, name in _GREETINGS:
        if reply.startswith(greeting):
            return Cause(f"{name} answers there ({printable(reply, 60)})", fill_template("correct the port in {urls}"))
    if reply.startswith(_TLS_RECORDS) or (not reply and _speaks_tls(address)):
        if url.is_tls:
            return None
        return Cause("it expects TLS", fill_template("write rediss:// in {urls}, and name the files in {access}"))
    if url.is_tls and reply.startswith((b"+PONG", b"-NOAUTH")):
        return _NO_TLS.with_wording()
    if reply.startswith(b"-") and (known := known_cause(printable(reply[1:]))) is not None:
        return known._replace(seen=f"{known.seen} ({printable(reply[1:], 80)})")
    if reply and not reply.startswith((b"+", b"-")):
        return Cause(
            f"the server that answers is not Redis ({printable(reply, 60)})",
            fill_template("correct the port in {urls}"),
        )
    return None


def _probe_port(address: tuple[str, int]) -> bytes | None:
    """Return the first bytes of the port's reply to a PING, or None on a timeout."""
    try:
        with socket.create_connection(address, PROBE_TIMEOUT_S) as raw_socket:
            with contextlib.suppress(OSError):
                raw_socket.sendall(_PROBE)
            return raw_socket.recv(1024)
    except TimeoutError:
        return None
    except OSError:
        return b""


def _speaks_tls(address: tuple[str, int]) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with socket.create_connection(address, PROBE_TIMEOUT_S) as raw_socket, context.wrap_socket(raw_socket):
            return True
    except ssl.SSLEOFError:
        return False
    except ssl.SSLError as error:
        return "WRONG_VERSION" not in str(error) and "RECORD_LAYER" not in str(error)
    except OSError:
        return False
