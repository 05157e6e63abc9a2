"""Nodes are asked at once, and a silent one costs a timeout once, not for each query."""

import contextlib
import os
import signal
import threading

import pytest
import redis

from peers.board import Wait
from peers.bus.parallel import ask_all
from peers.bus.redis import client, node_client
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.tls import Access
from peers.errors import BusError
from peers.membership.lease import live_leases
from peers.membership.rendezvous import Rendezvous
from peers.options import Options
from peers.types import Lease
from tests.support.fleets import in_threads
from tests.support.servers import redis_server

HANG_S = 30.0


@pytest.fixture
def timeouts(monkeypatch):
    """The names of the threads, other than the probes, in which a reply has timed out."""
    monkeypatch.setattr(client, "SOCKET_TIMEOUT_S", 0.3)
    monkeypatch.setattr(node_client, "SLOW_FAILURE_S", 0.25)
    monkeypatch.setattr("peers.bus.redis.diagnosis.PROBE_TIMEOUT_S", 0.01)
    names, read_response = [], redis.Connection.read_response

    def counted(self, *arguments, **options):
        try:
            return read_response(self, *arguments, **options)
        except redis.TimeoutError:
            if (name := threading.current_thread().name) != "degan-probe":
                names.append(name)
            raise

    monkeypatch.setattr(redis.Connection, "read_response", counted)
    return names


@pytest.fixture(scope="module")
def node():
    """The URL of a Redis, and a context in which it is frozen."""
    with redis_server() as url:
        with redis.Redis.from_url(url) as direct:
            pid = direct.info("server")["process_id"]

        @contextlib.contextmanager
        def frozen():
            os.kill(pid, signal.SIGSTOP)
            try:
                yield
            finally:
                os.kill(pid, signal.SIGCONT)

        yield url, frozen


def databases(url, count):
    return [f"{url.rpartition('/')[0]}/{number}" for number in range(count)]


@pytest.mark.slow
def test_nodes_that_are_silent_from_the_start_cost_one_timeout_each_and_are_found_again(node, timeouts):
    url, frozen = node
    with contextlib.ExitStack() as stack:
        # On a shared server, other tests' leases would be sightings.
        urls = [stack.enter_context(redis_server()), *databases(url, 3)]
        peer = stack.enter_context(contextlib.closing(RedisBus("silent", 2, urls, "a", [])))
        peer.acquire_lease(Lease(2, "a", "host", 1, ""), 600.0, lambda old: True)
        with frozen():
            bus = stack.enter_context(contextlib.closing(RedisBus("silent", 0, urls, "a", [1, 2, 3], needs_all=False)))
            for _ in range(3):
                assert not live_leases(bus) and not bus.get_finish_marks() and not bus.misplacement_warnings([1, 2, 3])
                with pytest.raises(BusError, match="Timeout"):
                    bus.latest_incarnation(2)
            assert len(timeouts) == 3
        assert any(2 in live_leases(bus) for _ in Wait(HANG_S, 0.01))


@pytest.mark.slow
@pytest.mark.parametrize(("fails_fast", "counts"), [(True, {2, 3}), (False, {4})])
def test_a_node_that_has_answered_gets_a_second_chance_and_the_own_one_every_chance(node, timeouts, fails_fast, counts):
    url, frozen = node
    with client.make_client(url, Access(), fails_fast) as one:
        one.ping()
        with frozen():
            for _ in range(4):
                with pytest.raises(redis.TimeoutError):
                    one.ping()
    # The third query may begin just before the first probe has timed out.
    assert len(timeouts) in counts


@pytest.mark.slow
def test_a_start_asks_all_nodes_at_once(redis_url, monkeypatch):
    """Each query to a peer's node waits until the two other nodes have been asked as well."""
    urls = databases(redis_url, 4)
    barriers = {name: threading.Barrier(3, timeout=HANG_S) for name in ("PING", "MGET", "HMGET", "SCAN")}
    execute = node_client.NodeClient.execute_command
    with contextlib.ExitStack() as stack:

        def come(worker):
            bus = RedisBus("at-once", worker, urls, "a", [peer for peer in range(4) if peer != worker])
            stack.callback(bus.close)
            meeting = Rendezvous(bus, {}, Options(), print, print)
            stack.callback(meeting.close)
            meeting.claim([])
            return bus, meeting

        others = [come(worker) for worker in (1, 2, 3)]
        peers_clients = {id(client) for bus, _ in others for client in bus._nodes.values()}

        def together(self, name, *arguments, **options):
            if self.fails_fast and id(self) not in peers_clients and name in barriers:
                barriers[name].wait()
            return execute(self, name, *arguments, **options)

        monkeypatch.setattr(node_client.NodeClient, "execute_command", together)
        bus, meeting = come(0)
        bus.get_finish_marks()
        bus.misplacement_warnings([])
        starts = in_threads([lambda one=one: one.meet([], {}) for one in (meeting, *(one for _, one in others))])
        assert {start.kind for start in starts} == {"together"}


def test_answers_keep_their_order_and_the_first_items_error_is_raised():
    last_has_failed = threading.Event()

    def fail(item):
        assert item or last_has_failed.wait(HANG_S)
        last_has_failed.set()
        raise KeyError(item)

    assert ask_all(str, range(3)) == ["0", "1", "2"]
    with pytest.raises(KeyError, match="0"):
        ask_all(fail, range(2))
