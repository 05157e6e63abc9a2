"""A server that refuses a worker in the middle of a run: a failover is waited out over new connections."""

import socket
import time

import pytest
import redis

from peers.bus.redis.bus import RedisBus
from peers.errors import BusError, UnreachableError
from peers.types import Lease
from tests.support.fleets import in_threads
from tests.support.servers import redis_server
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

LEASE = Lease(0, "a0", "here", 1, "")


class Name:
    """The name of a managed Redis, which points to another server after a failover."""

    url = "redis://primary.test:6379"

    def __init__(self, monkeypatch, url):
        self.port, self._look_up = port_of(url), socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self.look_up)

    def look_up(self, host, port, *more, **options):
        if host == "primary.test":
            host, port = "127.0.0.1", self.port
        return self._look_up(host, port, *more, **options)


def port_of(url):
    return int(url.rpartition(":")[2].partition("/")[0])


@pytest.fixture
def pair():
    """A primary and its replica, as clients and URLs."""
    with redis_server() as old, redis_server() as new:
        clients = [redis.Redis.from_url(url) for url in (old, new)]
        clients[1].replicaof("127.0.0.1", port_of(old))
        wait_for(lambda: clients[1].info("replication")["master_link_status"] == "up", "the replica")
        yield (old, new), clients
        for client in clients:
            client.close()


def fail_over(urls, clients):
    """The replica becomes the primary, and the primary its replica; no connection is closed."""
    clients[0].wait(1, 10_000)
    clients[1].replicaof("NO", "ONE")
    clients[0].replicaof("127.0.0.1", port_of(urls[1]))


def test_a_worker_goes_on_at_the_new_primary_of_the_same_name(pair, monkeypatch):
    urls, clients = pair
    name, lines = Name(monkeypatch, urls[0]), []

    def log(line):
        # The name changes after the servers have.
        lines.append(line)
        name.port = port_of(urls[1])

    writer = RedisBus("failover", 0, [name.url] * 2, "a0", [1], 10, 60.0, log)
    reader = RedisBus("failover", 1, [name.url] * 2, "a1", [0], 10, 60.0)
    reader.follow(0, "a0")
    writer.acquire_lease(LEASE, 60, lambda old: True)
    writer.publish([(b"h", b"1")])
    fail_over(urls, clients)
    writer.publish([(b"h", b"2")])
    writer.put_state({"hello": b"x"})
    assert len(lines) == 2 and "READONLY" in lines[0] and "answers again" in lines[1]
    assert writer.renew_lease(LEASE, 60) == "held"
    clients[1].wait(1, 10_000)
    assert clients[1].xlen("degan:failover:0:a0:out") == 2

    def entries():
        try:
            return reader.receive(0, 1.0)
        except BusError as error:
            # The servers that change their roles let nobody wait, and the new replica loads its data.
            assert any(word in str(error) for word in ("UNBLOCKED", "LOADING", "MASTERDOWN")), error
            return []

    found, deadline = [], time.monotonic() + 30
    while len(found) < 2:
        assert time.monotonic() < deadline
        found += [(entry.sequence, bytes(entry.payload)) for entry in entries()]
    assert found == [(1, b"1"), (2, b"2")]
    for bus in (writer, reader):
        bus.close()


def test_a_replica_that_lacks_something_ends_no_incarnation(pair):
    """It may be behind its primary, to which the name will point in a moment."""
    urls, clients = pair
    bus = RedisBus("behind", 0, [urls[0]], "a0", [], 10, 0.1)
    bus.acquire_lease(LEASE, 60, lambda old: True)
    bus.publish([(b"h", b"1")])
    clients[0].delete("degan:behind:0:lease", "degan:behind:0:a0:out")
    fail_over(urls, clients)
    for act in (lambda: bus.renew_lease(LEASE, 60, may_restore=False), lambda: bus.publish([(b"h", b"2")])):
        with pytest.raises(BusError, match="READONLY|LOADING|MASTERDOWN"):
            act()
    clients[0].replicaof("NO", "ONE")
    assert bus.renew_lease(LEASE, 60, may_restore=False) == "expired"
    bus.close()


def test_a_changed_password_is_not_waited_for():
    with redis_server() as url, redis.Redis.from_url(url) as client:
        client.config_set("requirepass", "before")
        lines = []
        url = url.replace("redis://", "redis://:before@")
        bus = RedisBus("password", 0, [url], "a0", [], 10, 600.0, lines.append)
        bus.acquire_lease(LEASE, 60, lambda old: True)
        client.config_set("requirepass", "after")
        client.client_kill_filter(_type="normal", skipme=True)
        for act in (lambda: bus.renew_lease(LEASE, 60), lambda: bus.publish([(b"h", b"1")])):
            with pytest.raises(UnreachableError, match="WRONGPASS.*`urls`") as it:
                act()
            assert "before" not in str(it.value) and "\n" not in str(it.value)
        # A connection that was cut is tried again once, and that is no outage to tell of.
        assert not any("trying for" in line and "password" in line for line in lines)
        bus.close()


def test_a_connection_that_finds_no_place_is_opened_later():
    """The connections of a network that was cut are still counted when the worker comes back."""
    with redis_server(options=("--maxclients", "5")) as url, redis.Redis.from_url(url) as client:
        client.ping()
        bus = RedisBus("crowded", 0, [url], "a0", [], 10, 60.0)
        bus.publish([(b"h", b"1")])
        client.client_kill_filter(_type="normal", skipme=True)
        others = [redis.Redis.from_url(url) for _ in range(5 - len(client.client_list()))]
        for one in others:
            one.ping()

        def make_room():
            wait_for(lambda: bus.retries > 2, "tries in vain")
            for one in others:
                one.close()

        in_threads([lambda: bus.publish([(b"h", b"2")]), make_room])
        assert client.xlen("degan:crowded:0:a0:out") == 2
        bus.close()
