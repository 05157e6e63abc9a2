"""A node that cannot serve the run is refused when a worker starts, by its cause and fix, and by the doctor alike."""

import os
import subprocess

import pytest
import redis

from launch.local.servers import find
from peers.bus.redis.client import connect, connect_all, disconnect
from peers.doctor.checkup import admit, look
from peers.doctor.findings import FAIL
from peers.doctor.node import NodeRequirements
from peers.errors import UnreachableError
from tests.support import servers
from tests.support.checkups import LEASE_S, closed_port, http, listener, nonsense, silence
from tests.support.clocks import count_pauses_only
from tests.support.unfit import KINDS, greeter

NEEDED_BYTES = 8 * 2**20


def visit_of(url: str, is_own: bool = True) -> NodeRequirements:
    return NodeRequirements(url, "r", (0,), is_own, NEEDED_BYTES, 1000, LEASE_S, 5.0, lambda lease: False)


def start(url: str, is_own: bool = True, timeout_s: float = 60.0) -> list[str]:
    """Connect as a worker that starts; returns the lines of waiting. Raises UnreachableError."""
    lines: list[str] = []
    clients = connect_all(
        [url], timeout_s, lines.append, admit=lambda url, client: admit(client, visit_of(url, is_own))
    )
    for client in clients:
        disconnect(client)
    return lines


def refusal(url: str, is_own: bool = True) -> UnreachableError:
    """The error of a start, which must come without waiting."""
    with pytest.raises(UnreachableError) as caught:
        start(url, is_own)
    assert not str(caught.value).startswith("no Redis answers"), "it was waited for in vain"
    return caught.value


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_node_that_cannot_serve_is_refused_at_once(kind):
    with kind.start() as url:
        error = refusal(url)
        failed = [finding for finding in look(visit_of(url)) if finding.state == FAIL]
        if kind.is_seen_by_peers:
            assert kind.seen in str(refusal(url, is_own=False))
        else:
            assert start(url, is_own=False) == []
    text = str(error)
    assert kind.seen in error.seen and kind.fix in error.fix, text
    assert text.isprintable() and "b'" not in text and "secret" not in text and len(text) < 600
    # The doctor's first failed line is the same.
    assert kind.seen in failed[0].seen and kind.fix in failed[0].fix


@pytest.mark.slow
@pytest.mark.parametrize("url", ["redis_url", "fake_url"])
@pytest.mark.parametrize("is_own", [True, False])
def test_a_plain_server_is_admitted_and_keeps_nothing(url, is_own, request):
    url = request.getfixturevalue(url)
    assert start(url, is_own) == []
    with redis.Redis.from_url(url) as client:
        assert client.keys("degan:r:0:doctor:*") == []


def test_a_server_that_hides_its_facts_is_admitted():
    with listener(nonsense) as port:
        assert start(f"redis://127.0.0.1:{port}") == []


def test_another_server_is_named_in_either_kind_of_url():
    with listener(http) as port:
        assert "an HTTP server answers there" in refusal(f"redis://:word@127.0.0.1:{port}").seen
        assert "TLS" in refusal(f"rediss://127.0.0.1:{port}").seen
    with greeter(b"\x00\x1b[2J\nwhat") as url:
        assert "the server that answers is not Redis" in refusal(url).seen


@pytest.mark.slow
def test_a_redis_without_tls_is_named_by_its_url_with_tls(redis_url):
    error = refusal(redis_url.replace("redis:", "rediss:"))
    assert "does not speak TLS" in error.seen and "redis:// in `urls`" in error.fix


@pytest.mark.slow
def test_keys_of_the_run_are_its_own_when_memory_is_scarce():
    """A worker that comes back finds the entries of its last incarnation there."""
    with servers.redis_server(options=("--maxmemory", "15mb")) as url, redis.Redis.from_url(url) as client:
        for number in range(7):
            client.set(f"degan:r:0:old:{number}", bytes(2**20), ex=100)
        assert start(url) == []
        for number in range(7):
            client.rename(f"degan:r:0:old:{number}", f"other{number}")
        assert "this run needs 8.0 MiB, others hold" in refusal(url).seen


@pytest.mark.slow
def test_a_server_that_loads_its_data_is_awaited_until_the_deadline(tmp_path):
    port, options = servers.free_port(), ("--dir", str(tmp_path), "--dbfilename", "d.rdb")
    with servers.redis_server(port, options) as url, redis.Redis.from_url(url) as client:
        client.mset({f"key{number}": os.urandom(2000) for number in range(20)})
        client.save()
    # Loading takes 2 s, a tenth of a second for each key, and clients are answered between two keys.
    slow = ("--key-load-delay", "100000", "--loading-process-events-interval-bytes", "1024")
    command = [find("redis").path, "--port", str(port), "--save", "", *options, *slow]
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        with pytest.raises(UnreachableError, match=r"LOADING.* 0\.6 s"):
            _after_it_listens(url, 0.6)
        lines: list[str] = []
        disconnect(connect(url, 60.0, lines.append))
        assert len(lines) == 1 and "still loading its data" in lines[0]
    finally:
        child.kill()
        child.wait(10)


@pytest.mark.slow
def test_a_server_full_of_clients_is_awaited_and_then_named(monkeypatch):
    """Workers that are refused make room for one that then sees the limit."""
    with servers.redis_server(options=("--maxclients", "2")) as url, redis.Redis.from_url(url) as client:
        client.ping()
        lines: list[str] = []
        with (
            monkeypatch.context() as patch,
            pytest.raises(UnreachableError, match=r" 0\.3 s.*maxclients"),
        ):
            count_pauses_only(patch, "peers.bus.redis.client")
            connect(url, 0.3, lines.append)
        assert len(lines) == 1

        def leave(line: str) -> None:
            client.connection_pool.disconnect()

        disconnect(connect(url, 60.0, leave))


def _after_it_listens(url: str, timeout_s: float) -> None:
    while True:
        try:
            disconnect(connect(url, timeout_s))
            return
        except UnreachableError as error:
            if "nothing listens" not in error.seen:
                raise


@pytest.mark.timeout(40)
def test_a_wrong_node_is_noticed_while_another_one_is_awaited():
    with (
        closed_port() as port,
        greeter(b"SSH-2.0-x\r\n") as wrong,
        pytest.raises(UnreachableError, match="an SSH server"),
    ):
        connect_all([f"redis://127.0.0.1:{port}", wrong], 60.0)


@pytest.mark.costly
@pytest.mark.timeout(40)
def test_a_silent_server_is_awaited():
    with listener(silence) as port, pytest.raises(UnreachableError, match="not answer.* 0.1 s"):
        connect(f"redis://127.0.0.1:{port}", 0.1)


@pytest.mark.parametrize("url", ["redis://:p%ss@127.0.0.1?ssl=true", "redis://me:p%ss@h?decode_responses=no&x=1"])
def test_an_unknown_option_of_a_url_is_one_line_without_the_password(url):
    with pytest.raises(UnreachableError, match="Redis URL") as caught:
        connect(url, 0.1)
    assert "p%ss" not in str(caught.value)
