"""Fleets of workers that average plain vectors on a graph, in threads."""

import threading
from collections.abc import Callable

import numpy as np

from peers.bus.interface import Bus
from peers.bus.redis.bus import RedisBus
from peers.codecs.registry import CODECS
from peers.graphs.graph import Graph
from peers.membership.rendezvous import Policy, Rendezvous
from peers.neighbours.layout import StateLayout
from peers.neighbours.neighbours import Neighbours
from peers.neighbours.options import Options
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub

SIZE = 5


def layout(size: int = SIZE, codec: str = "raw") -> StateLayout:
    return StateLayout(b"testtest", {"model": (size, CODECS[codec])})


def vector(worker: int, size: int = SIZE) -> np.ndarray:
    """The first state of a worker."""
    return np.random.default_rng(worker).normal(size=size).astype(np.float32)


def memory_bus(hub: MemoryHub, graph: Graph, worker: int, incarnation: str = "a") -> Bus:
    peers = sorted({*graph.rendezvous_peers(worker), *graph.all_neighbours(worker)})
    return hub.bus(worker, tuple(peers), f"{incarnation}{worker}")


def redis_bus(run: str, urls: list[str], graph: Graph, worker: int, incarnation: str = "a", **more) -> Bus:
    near = graph.rendezvous_peers(worker)
    later = [peer for peer in graph.all_neighbours(worker) if peer not in near]
    return RedisBus(run, worker, urls, f"{incarnation}{worker}", near, 10, 10, later=later, **more)


class Member:
    """One worker: it meets the others, and averages in each round.

    Args:
        bus: its door; closed by `close`.
        graph: of all workers.
        before: called before each round with the worker and the round.
        size: number of values of a state.
        meet_timeout_s: how long it waits for the others at the start.
        more: options of `Neighbours`.
    """

    def __init__(
        self,
        bus: Bus,
        graph: Graph,
        before: Callable[[int, int], None] = lambda worker, round: None,
        size: int = SIZE,
        meet_timeout_s: float = 30.0,
        **more,
    ):
        self.bus, self.graph, self.before, self.worker = bus, graph, before, bus.worker
        self.lines: list[str] = []
        times = {"lease_s": 20.0, "timeout_s": meet_timeout_s, "stall_timeout_s": 60.0, "finish_timeout_s": 10.0}
        options = {**times, "norm_gate": 0.0} | more
        self.options, self.layout = Options(**options), layout(size)
        self.meeting = Rendezvous(
            *(bus, {"graph": graph.digest}, self.options, self.lines.append, self._fail),
            Policy(workers=graph.workers, peers=graph.rendezvous_peers(bus.worker)),
        )
        self.states: Neighbours | None = None
        self.values = vector(bus.worker, size)
        self.round = 0
        self.trace: dict[int, np.ndarray] = {}

    def _fail(self, error: BaseException) -> None:
        if self.states is not None:
            self.states.roster.fail(error)

    def begin(self, checkpoint: int = 0) -> int:
        steps = [checkpoint] if checkpoint else []
        self.meeting.claim(steps)
        start = self.meeting.meet(steps, {})
        self.states = Neighbours(self.bus, self.layout, self.graph, self.options, self.meeting.lease, self.lines.append)
        self.round = self.states.start(start, checkpoint, {"model": self.values.size}, self._load)
        return self.round

    def _load(self, vectors, values) -> None:
        self.values = vectors["model"]

    def average(self, rounds: int) -> np.ndarray:
        """Take part until after round `rounds`."""
        states = self.states
        while self.round < rounds and (states.roster.stop_at is None or self.round < states.roster.stop_at):
            self.round += 1
            self.before(self.worker, self.round)
            states.post(self.round, {"model": self.values})
            self.values = states.mix(states.take(self.round, self.values), self.values)
            self.trace[self.round] = self.values
            states.serve(lambda: ({"model": self.values.copy()}, {}))
            self.meeting.lease.progress(self.round)
        return self.values

    def end(self) -> np.ndarray:
        self.meeting.lease.leaving()
        self.states.finish(self.round)
        return self.values

    def die(self) -> None:
        """End as a killed process does: no goodbye, and the lease stays until it expires."""
        self.bus.release_lease = lambda: None
        self.close()

    def close(self) -> None:
        if self.states is not None:
            self.states.close()
        self.meeting.close()
        self.bus.close()


def run(members: list[Member], rounds: int, timeout_s: float = 60.0) -> np.ndarray:
    """All members from start to end; their last values, float32 (workers, size)."""

    def live(member: Member) -> np.ndarray:
        member.begin()
        member.average(rounds)
        return member.end()

    try:
        return np.stack(in_threads([lambda m=m: live(m) for m in members], timeout_s))
    finally:
        in_threads([member.close for member in members])


def threads_of(members: list[Member]) -> int:
    return threading.active_count() // len(members)
