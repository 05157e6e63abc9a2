"""`rediss://` URLs with the `ssl_` options of redis-py, against a server whose CA the system does not know."""

import datetime

import pytest

from degan.settings import redis_urls
from launch.hosts.certificates import Authority
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.client import connect, disconnect
from peers.bus.redis.tls import Access
from peers.errors import SetupError, UnreachableError
from tests.support.secured import tls_server
from tests.support.servers import free_port, process


@pytest.fixture(scope="module")
def provider(tmp_path_factory):
    """A Redis on 127.0.0.1 with a certificate for another name; yields its TLS port and the folder of its files."""
    if tls_server() is None:
        pytest.skip("no redis-server >= 7 with TLS on PATH")
    folder, plain, port = tmp_path_factory.mktemp("provider"), free_port(), free_port()
    authority = Authority("provider", 1, datetime.datetime.now(datetime.UTC))
    (folder / "ca.pem").write_bytes(authority.certificate)
    for name, content in zip(("own.crt", "own.key"), authority.issue("redis", ["redis.example"]), strict=True):
        (folder / name).write_bytes(content)
    words = [tls_server(), "--port", str(plain), "--bind", "127.0.0.1", "--save", "", "--dir", str(folder)]
    words += ["--tls-port", str(port), "--tls-cert-file", "own.crt", "--tls-key-file", "own.key"]
    words += ["--tls-ca-cert-file", "ca.pem", "--tls-auth-clients", "yes", "--unixsocket", f"{folder}/s"]
    with process(words, plain):
        yield port, folder


def url_of(provider, options):
    port, folder = provider
    options = f"{options}&ssl_certfile=DIR/own.crt&ssl_keyfile=DIR/own.key".replace("DIR", str(folder))
    return redis_urls.normalise_url(f"rediss://127.0.0.1:{port}/1?{options}#seat", "peers[0]")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        ("ssl_cert_reqs=none", 2),
        ("ssl=True&ssl_cert_reqs=CERT_NONE&ssl_check_hostname=true", 2),
        ("ssl_cert_reqs=required&ssl_ca_certs=DIR/ca.pem&ssl_check_hostname=False", 0),
        ("ssl_ca_certs=DIR/ca.pem&ssl_check_hostname=0&socket=DIR/s", 0),
    ],
)
def test_a_worker_writes_and_another_one_reads(provider, options, warnings, request):
    lines, urls = [], [url_of(provider, options), url_of(provider, options.partition("&socket")[0])]
    run = f"tls{request.node.callspec.indices['options']}"
    writer, reader = RedisBus(run, 0, urls, "a", [], 0), RedisBus(run, 1, urls, "a", [0], 0, log=lines.append)
    try:
        writer.publish([(b"header", b"payload")])
        reader.follow(0, "a")
        assert [bytes(entry.payload) for entry in reader.receive(0, 1.0)] == [b"payload"]
    finally:
        writer.close()
        reader.close()
    assert sum("is not checked" in line for line in lines) == warnings


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("ssl_cert_reqs=required&ssl_check_hostname=false", "this system.*ssl_ca_certs=FILE"),
        ("ssl_cert_reqs=CERT_OPTIONAL&ssl_check_hostname=false", "this system"),
        ("ssl_ca_certs=DIR/ca.pem", "different address"),
    ],
)
def test_what_is_not_switched_off_is_checked(provider, options, cause):
    with pytest.raises(UnreachableError, match=cause):
        disconnect(connect(url_of(provider, options), 0.0))


@pytest.mark.parametrize(
    "option",
    ["ssl_cert_reqs=none", "ssl_check_hostname=no", "ssl_ca_certs=other.pem", "ssl_ca_path=/", "ssl_certfile=other"],
)
def test_a_url_cannot_weaken_or_replace_the_files_of_a_run(option):
    access = Access(ca="ca.crt", certificate="worker.crt", key="worker.key")
    assert access.tls("rediss://h?ssl_cert_reqs=required") == access.tls("rediss://h")
    with pytest.raises(SetupError, match="remove"):
        access.options(f"rediss://h?{option}")


@pytest.mark.parametrize(
    "option", ["ssl_cert_reqs=maybe", "ssl=false", "ssl_password=x", "ssl_ca_certs=/missing", "ssl_keyfile=k"]
)
def test_an_unusable_option_is_refused_without_the_password(option):
    with pytest.raises(SetupError) as refusal:
        Access().options(f"rediss://:sEcret@h?{option}")
    assert "sEcret" not in str(refusal.value)
