"""The reader threads: each server has its own, so one that hangs holds no other up."""

import contextlib
import os
import queue
import signal
import threading
import time
from types import SimpleNamespace

import pytest
import redis

from peers.bus.redis import client
from peers.bus.redis.bus import RedisBus
from peers.errors import LeaseExpiredError, PeersError
from peers.membership.roster import Roster
from peers.options import Options
from peers.session.mailbox import Mailbox
from peers.session.reader import ReaderThreads, ServerReader
from peers.types import Lease
from tests.support.servers import redis_server

HANG_S = 30.0


class Peers:
    """Takes the entries of all peers, as a decoder, and the failures of the threads."""

    def __init__(self):
        self.changed = threading.Condition()
        self.senders, self.failures = [], []

    def feed(self, entry):
        with self.changed:
            self.senders.append(entry.sender)
            self.changed.notify_all()

    def fail(self, error):
        with self.changed:
            self.failures.append(error)
            self.changed.notify_all()

    def wait(self, is_done):
        with self.changed:
            assert self.changed.wait_for(is_done, HANG_S), "the readers hang"


@contextlib.contextmanager
def reading(urls):
    """Worker 0 reads the others, each of which has published an entry: the others' buses, and what has come."""
    run, others = f"threads{os.getpid()}-{time.monotonic_ns()}", range(1, len(urls))
    writers = {peer: RedisBus(run, peer, urls, "a", [], 10, 0.5) for peer in others}
    for peer, writer in writers.items():
        writer.acquire_lease(Lease(peer, "a", "host", 1, ""), 600.0, lambda old: True)
        writer.publish([(b"h", b"first")])
    bus, peers = RedisBus(run, 0, urls, "a", list(others), 10, 5), Peers()
    for peer in others:
        bus.follow(peer, "a")
    known = dict.fromkeys(others, "a")
    mailbox = Mailbox(Roster(others, Options()), lambda sender, incarnation: None)
    readers = [ServerReader(bus, server, peers, mailbox, 2.0, known, print) for server in range(len(bus.servers))]
    before = set(threading.enumerate())
    threads = ReaderThreads(readers, peers.fail)
    mine = set(threading.enumerate()) - before
    try:
        peers.wait(lambda: set(peers.senders) == set(others))
        assert len(mine) == len(others)
        yield writers, peers
    finally:
        threads.close(HANG_S)
        assert not any(thread.is_alive() for thread in mine)
        for one in (bus, *writers.values()):
            one.close()


@pytest.mark.slow
def test_a_frozen_redis_holds_no_other_up(redis_url, monkeypatch):
    monkeypatch.setattr(client, "SOCKET_TIMEOUT_S", 2 * HANG_S)
    with redis_server() as frozen_url:
        with redis.Redis.from_url(frozen_url) as frozen:
            pid = frozen.info("server")["process_id"]
        with reading([redis_url, redis_url, frozen_url]) as (writers, peers):
            os.kill(pid, signal.SIGSTOP)
            try:
                for count in range(2, 10):
                    writers[1].publish([(b"h", b"more")])
                    peers.wait(lambda count=count: peers.senders.count(1) == count)
            finally:
                os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
def test_threads_that_wait_for_their_servers_end_at_once(redis_url, monkeypatch):
    monkeypatch.setattr(client, "BLOCK_S", 3 * HANG_S)
    monkeypatch.setattr(client, "SOCKET_TIMEOUT_S", 4 * HANG_S)
    monkeypatch.setattr(ServerReader, "idle_poll_s", property(lambda self: 3 * HANG_S, lambda self, value: None), False)
    with reading([f"{redis_url.rpartition('/')[0]}/{number}" for number in range(4)]):
        pass


@pytest.mark.parametrize(
    ("error", "told"),
    [(LeaseExpiredError("over"), "over"), (ZeroDivisionError("no"), "reading: ZeroDivisionError: no")],
)
def test_a_failure_in_a_thread_is_told(error, told):
    class Failing:
        idle_poll_s = 0.0

        def serve(self, timeout_s):
            raise error

        def stop(self):
            pass

    peers = Peers()
    threads = ReaderThreads([Failing()], peers.fail)
    peers.wait(lambda: peers.failures)
    threads.close()
    (found,) = peers.failures
    assert isinstance(found, PeersError) and str(found) == told


def test_a_vacant_server_gets_its_thread_when_it_is_located():
    served, vacant, closing = queue.Queue(), set(range(1, 20)), threading.Event()

    def reader(server):
        return SimpleNamespace(idle_poll_s=0, serve=lambda _: served.put(server) or closing.wait(20), stop=closing.set)

    before = set(threading.enumerate())
    threads = ReaderThreads([reader(server) for server in range(20)], served.put, vacant.__contains__)
    assert served.get(timeout=20) == 0 and len(set(threading.enumerate()) - before) == 2
    vacant.remove(7)
    assert served.get(timeout=20) == 7
    threads.close()
