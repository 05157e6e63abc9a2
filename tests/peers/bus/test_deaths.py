"""What the peers know for certain: a process that has ended has no lease, and a Redis in memory has lost its data."""

import contextlib
import signal
import subprocess
import sys

import pytest

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.lease_watcher import WatchedLease
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.tls import Access
from peers.errors import BusError, NodeEndedError
from tests.peers.bus.test_bus import lease
from tests.support.servers import redis_server
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

# Its fork outlives it, as a data loader may.
HOLDER = """
import os, sys
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.tls import Access
from peers.types import Lease

secret = RunSecret("secret")
bus = RedisBus("deaths", 0, sys.argv[1:] * 2, "a0", [1], access=Access(secret=secret), run_key=secret.run_key)
bus.acquire_lease(Lease(0, "a0", "another host", 1, ""), 3600, lambda old: False)
bus.release_lease_at_death()
if os.fork():
    print(flush=True)
sys.stdin.read()
"""


def test_a_lease_ends_with_its_process_and_not_before(redis_url):
    reader = RedisBus("deaths", 1, [redis_url] * 2, "a1", [0], run_key=RunSecret("secret").run_key)
    command = [sys.executable, "-W", "ignore", "-c", HOLDER, redis_url]
    with contextlib.closing(reader), subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout.readline()
            holder.send_signal(signal.SIGSTOP)
            assert reader.get_leases(0)[0].incarnation == "a0"
        finally:
            holder.kill()
        wait_for(lambda: reader.get_leases(0) == {0: None}, "the release of the lease")


def test_a_late_watcher_leaves_the_lease_of_a_successor(redis_url):
    with contextlib.closing(RedisBus("successor", 0, [redis_url] * 2, "new", [1])) as bus:
        bus.acquire_lease(lease(bus), 3600, lambda old: False)
        WatchedLease(redis_url, Access(), None, "successor", 0, "old").release()
        assert bus.renew_lease(lease(bus), 3600, may_restore=False) == "held"
        WatchedLease(redis_url, Access(), None, "successor", 0, "new").release()
        assert bus.renew_lease(lease(bus), 3600, may_restore=False) == "expired"


@pytest.mark.parametrize(
    ("options", "is_own", "kind"),
    [((), False, NodeEndedError), (("--appendonly", "yes"), False, BusError), ((), True, BusError)],
    ids=["in memory", "with a file", "shared"],
)
def test_only_a_peers_redis_that_kept_its_data_in_memory_has_ended(redis_url, options, is_own, kind):
    with redis_server(options=options) as url:
        bus = RedisBus("ended", 1, [url, url if is_own else redis_url], "a1", [0])
        assert bus.get_leases(0) == {0: None}

    with contextlib.closing(bus):
        # The first poll may still meet the old connection.
        with pytest.raises(BusError):
            bus.get_leases(0)
        with pytest.raises(BusError) as raised:
            bus.get_leases(0)
    assert type(raised.value) is kind
