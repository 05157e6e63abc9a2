"""Workers of an all-reduce in threads, and buses that fail by script."""

import contextlib
import itertools
import threading
from dataclasses import replace

from peers.all_reduce.group import Group
from peers.all_reduce.layout import Plan, ReduceLayout, Segment
from peers.codecs.registry import CODECS
from peers.errors import BusError
from peers.exchange.options import Options
from peers.membership.rendezvous import Policy, Rendezvous
from peers.types import Slice
from peers.vectors.partition import Schedule
from peers.vectors.reduce import weighted_mean
from tests.support.fleets import HANG_S, in_threads
from tests.support.memory_bus import MemoryHub

LAYOUT = ReduceLayout(b"testtest")
OPTIONS = Options(slack=0, lease_s=20.0, timeout_s=20.0, stall_timeout_s=30.0)


def plan_of(size, seats, codec="raw"):
    return Plan([Segment(Slice(0, size), CODECS[codec])], seats)


def plans_of(size, seats, parts=1, codec="raw"):
    return [Plan([Segment(part, CODECS[codec])], seats) for part in Schedule(size, parts).slices]


class Cluster:
    """The seats of one run on a memory hub. `live` runs one incarnation of a worker."""

    def __init__(self, seats, **options):
        self.seats, self.options = seats, replace(OPTIONS, **options)
        self.hub, self.lines = MemoryHub(), []
        self._lives = itertools.count()

    def bus(self, worker):
        peers = tuple(peer for peer in range(self.seats) if peer != worker)
        return self.hub.bus(worker, peers, f"life-{next(self._lives)}")

    def group(self, bus, reduce=weighted_mean):
        return Group(bus, LAYOUT, reduce, self.options, self.lines.append)

    @contextlib.contextmanager
    def live(self, bus, pattern, checkpoints=()):
        """Meet the others; yields the start and the lease."""
        rendezvous = Rendezvous(bus, {}, self.options, self.lines.append, pattern.roster.fail, Policy(may_replay=False))
        with contextlib.ExitStack() as stack:
            stack.callback(bus.close)
            stack.callback(rendezvous.close)
            stack.callback(pattern.close)
            rendezvous.claim(list(checkpoints))
            yield rendezvous.meet(list(checkpoints), {}), rendezvous.lease

    def run(self, job, buses=None, make=None):
        """Run `job(worker, pattern)` at all seats after the start. The result of a worker that `die` ends is None.

        A job that returns without `finish` dies: its last vote may not be sent, and the others then decide without it.
        """
        buses = buses or [self.bus(worker) for worker in range(self.seats)]
        has_met = threading.Barrier(self.seats, timeout=HANG_S)

        def work(bus):
            pattern = (make or self.group)(bus)
            try:
                with self.live(bus, pattern) as (start, lease):
                    has_met.wait()
                    pattern.start(start, 0, {}, None)
                    return job(bus.worker, pattern)
            except DiedError:
                return None

        return in_threads([lambda bus=bus: work(bus) for bus in buses])

    def lose_node(self, worker):
        """Delete all that a worker has written."""
        with self.hub.changed:
            for keys in (self.hub.streams, self.hub.chunks, self.hub.boards):
                for key in [key for key in keys if key[0] == worker]:
                    del keys[key]


class DiedError(BusError):
    """The scripted end of a worker."""


def die_at_write(bus, count, before=lambda: None):
    """End a worker at its write number `count` of votes and single chunks, counted from 0 after its hello."""
    writes = itertools.count(-1)
    publish, put_chunks = bus.publish, bus.put_chunks

    def tick():
        if next(writes) >= count:
            before()
            raise DiedError("killed")

    def dying_publish(entries):
        tick()
        publish(entries)

    def dying_put(round, chunks, board):
        for chunk in chunks:
            tick()
            put_chunks(round, [chunk], board)

    bus.publish, bus.put_chunks = dying_publish, dying_put
    return bus
