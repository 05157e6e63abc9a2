"""The route to a relay: which proxy the environment names, and what its refusals mean."""

import datetime
import socket
import ssl

import pytest

from launch.hosts.certificates import Authority
from peers.bus.redis.client import connect
from peers.bus.redis.proxy import Proxy, ProxyError, Route
from peers.bus.redis.tls import Access
from peers.errors import UnreachableError
from tests.support.http_proxy import VARIABLES, HttpProxy
from tests.support.servers import free_port

NOW = datetime.datetime.now(datetime.UTC)


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, None),
        ({"HTTP_PROXY": "http://p:1", "ALL_PROXY": "http://p:1"}, None),
        ({"HTTPS_PROXY": "http://p:3128/"}, Proxy("p", 3128)),
        ({"https_proxy": "p:1", "HTTPS_PROXY": "q:2"}, Proxy("p", 1)),
        ({"https_proxy": "", "HTTPS_PROXY": " HTTP://[::1] "}, Proxy("::1", 80)),
        ({"HTTPS_PROXY": "http://AD%5Cann:a%40b@p:1"}, Proxy("p", 1, b"AD\\ann:a@b")),
        ({"HTTPS_PROXY": "http://ann:a@b#c/d@p:1"}, Proxy("p", 1, b"ann:a@b#c/d")),
    ],
)
def test_the_proxy_of_an_environment(environment, expected):
    assert Proxy.of("relay.example.org", 443, environment) == expected


@pytest.mark.parametrize("name", ["no_proxy", "NO_PROXY"])
@pytest.mark.parametrize(
    ("host", "listed", "is_exempt"),
    [
        *(("relay.example.org", one, True) for one in ("*", "a, Example.org", ".example.org", "*.example.org")),
        ("relay.example.org", "relay.example.org:443", True),
        *(("relay.example.org", one, False) for one in ("ample.org", "example.org:80", ",", "10.0.0.0/8")),
        ("10.1.2.3", "localhost,10.0.0.0/8", True),
        ("11.1.2.3", "10.0.0.0/8", False),
        ("::1", "[::1]:443", True),
    ],
)
def test_no_proxy(name, host, listed, is_exempt):
    assert (Proxy.of(host, 443, {"HTTPS_PROXY": "p:1", name: listed}) is None) == is_exempt


@pytest.mark.parametrize(
    "url", ["socks5://ann:secret@p:1", "http://ann:secret@p:port", "http://ann:secret", "ann:secret@"]
)
def test_an_unusable_variable_is_named_without_its_password(url):
    with pytest.raises(ProxyError, match="HTTPS_PROXY") as caught:
        Proxy.of("relay", 443, {"HTTPS_PROXY": url})
    assert "secret" not in f"{caught.value} {caught.value.fix}"


@pytest.fixture
def proxy(monkeypatch):
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    with socket.create_server(("127.0.0.1", 0)) as target, HttpProxy(target.getsockname(), "ann:secret") as made:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ann:secret@{made.address}")
        yield made


def refused():
    raise ConnectionRefusedError


def test_a_direct_route_comes_first_and_then_the_one_that_worked_last(proxy):
    route, tried = Route("relay", 443), []

    def secure(plain):
        plain.close()
        return plain

    def direct():
        tried.append("direct")
        return socket.socket()

    route.open(direct, secure, 5)
    assert (tried, proxy.requests, route.proxy) == (["direct"], [], None)
    route.open(refused, secure, 5)
    route.open(direct, secure, 5)
    assert (tried, proxy.requests) == (["direct"], ["CONNECT relay:443 HTTP/1.1"] * 2)

    proxy.login = "ann:changed"
    route.open(direct, secure, 5)
    assert route.proxy is None
    # A relay that restarts is no reason to end with the proxy's refusal.
    with pytest.raises(ConnectionRefusedError):
        route.open(refused, secure, 5)


def failure(access, timeout_s=0.0):
    with pytest.raises(UnreachableError) as caught:
        connect(f"rediss://127.0.0.1:{free_port()}", timeout_s, access=access)
    assert "secret" not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize("host", ["relay", "::1"])
def test_a_tunnel_carries_bytes_both_ways(host):
    with socket.create_server(("127.0.0.1", 0)) as target, HttpProxy(target.getsockname(), "änn:€") as server:
        link = Proxy(*server.server_address, "änn:€".encode()).tunnel(host, 443, 30)
        with link, target.accept()[0] as relay:
            link.sendall(b"?")
            relay.sendall(relay.recv(1) + b"!")
            assert link.recv(2) == b"?!" and link.gettimeout() == 30
            assert link.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            assert link.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert server.requests == [f"CONNECT {'[::1]' if host == '::1' else host}:443 HTTP/1.1"]


def test_a_silent_proxy_is_given_up(monkeypatch):
    monkeypatch.setattr("peers.bus.redis.proxy.REPLY_TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(ProxyError, match="does not answer"):
        Proxy(*silent.getsockname()).tunnel("relay", 443, None)


def test_only_a_relay_is_sought_through_the_proxy(proxy):
    assert "refused" in failure(Access()) and not proxy.requests


def test_a_wrong_password_is_not_waited_for(proxy):
    proxy.login = "ann:other"
    assert "refuses the user or the password" in failure(Access(is_for_relay=True), timeout_s=1e6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", "443"),
        (b"HTTP/1.0 503 Unavailable\n\n", "cannot reach"),
        (b"HTTP/1.1 407 Login\r\nProxy-Authenticate: NTLM\r\n\r\n", "ntlm"),
        (b"SSH-2.0\r\n", "HTTPS_PROXY"),
        (b"HTTP/1.1 200 OK\r\n\r\n", "TLS handshake"),
    ],
)
def test_a_refusal_names_the_proxy(proxy, answer, words):
    proxy.refusal = answer
    said = failure(Access(is_for_relay=True))
    assert words in said and proxy.address in said


@pytest.mark.parametrize(("issuer", "is_named"), [("Clinic Firewall", True), ("degan another-study", False)])
def test_tls_inspection_is_named_and_gets_no_login(proxy, tmp_path, issuer, is_named):
    (tmp_path / "ca").write_bytes(Authority("degan ours", 2, NOW).certificate)
    (tmp_path / "pem").write_bytes(b"".join(Authority(issuer, 2, NOW).issue("relay", ["127.0.0.1"])))
    proxy.inspects_with = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    proxy.inspects_with.load_cert_chain(tmp_path / "pem")
    said = failure(Access("worker-0", "secret", str(tmp_path / "ca"), is_for_relay=True), timeout_s=1e6)
    assert ("TLS inspection" in said, issuer in said, proxy.inspected) == (is_named, is_named, b"")
