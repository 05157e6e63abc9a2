"""Runs the sessions of a draw, with one thread for each worker, and records the input and output of each round."""

import contextlib
import itertools
import math
import os
import sys
import threading
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from peers import averaging
from peers.all_reduce import boards, layout, rules, transfer
from peers.bus.redis.bus import RedisBus
from peers.errors import PeersError
from peers.exchange import exchange, parameters
from peers.session.reader import ServerReader
from tests.peers.draws.callers import AveragingCaller, ExchangeCaller, Output
from tests.peers.draws.reference import repaired, rounded
from tests.support.blocks import tiny_blocks
from tests.support.fleets import HANG_S, in_threads
from tests.support.memory_bus import still_hub

POLL_S = 0.005
# The methods of a bus that write to its node, apart from the lease.
WRITES = ("publish", "send", "post", "put_chunks")


class Join(NamedTuple):
    """The worker has adopted these values, and takes part in the rounds after `round`."""

    worker: int
    round: int
    values: np.ndarray


@dataclass
class Record:
    """One session, which runs the rounds after `first` up to `last`. Inputs and outputs are by round and worker."""

    first: int
    last: float
    starts: dict[int, np.ndarray] = field(default_factory=dict)
    inputs: dict[int, dict[int, np.ndarray]] = field(default_factory=lambda: defaultdict(dict))
    outputs: dict[int, dict[int, Output]] = field(default_factory=lambda: defaultdict(dict))
    join: Join | None = None
    finals: dict[int, Output] = field(default_factory=dict)


class KilledError(PeersError):
    """The scripted end of a worker."""


def patch_product(monkeypatch, draw):
    """Shorten all intervals between polls; a dying worker releases its lease, so none has to expire."""
    for name, module in list(sys.modules.items()):
        if name.startswith("peers."):
            for constant in [one for one in vars(module) if one.endswith(("POLL_S", "RETRY_DELAY_S"))]:
                monkeypatch.setattr(module, constant, POLL_S)
    serve = ServerReader.serve

    def serve_eagerly(reader, timeout_s):
        reader.poll_s = 0.0
        return serve(reader, 10 * POLL_S)

    monkeypatch.setattr(ServerReader, "serve", serve_eagerly)
    if draw.is_large:
        monkeypatch.setattr(rules, "BATCH_CHUNKS", 2)
        monkeypatch.setattr(boards, "MAX_BATCH_ENTRIES", 2)
        monkeypatch.setattr(transfer, "BATCH_ENTRIES", 2)
        # Each worker owns two chunks of a part.
        monkeypatch.setattr(layout, "MAX_CHUNK_VALUES", 600)
        monkeypatch.setattr(exchange, "FLUSH_VALUES", 5)
        monkeypatch.setattr(parameters, "MAX_DECODED_VALUES", 5)


def run(draw, monkeypatch, redis_url=None):
    """Return the record of each session. The bus is in memory, unless a Redis is given."""
    patch_product(monkeypatch, draw)
    records, saved = [], {}
    for session in draw.sessions:
        fleet = Fleet(draw, session, records[-1].last if records else 0, saved, redis_url)
        monkeypatch.setattr(averaging, "RedisBus", fleet.bus)
        # Even a worker's share of a part is longer than a slice.
        with tiny_blocks("peers", max(1, draw.size // (3 * draw.parts * draw.workers))):
            in_threads([lambda worker=worker, fleet=fleet: fleet.work(worker) for worker in range(draw.workers)])
        records.append(fleet.record)
    return records


class Fleet:
    """The workers of one session.

    Args:
        first: the round after which it begins.
        saved: each worker's checkpoint; replaced at the end.
    """

    def __init__(self, draw, session, first, saved, redis_url):
        self._draw, self._session, self._saved = draw, session, saved
        self._hub = None if redis_url else still_hub()
        self.run, self.urls = os.urandom(6).hex(), [redis_url or "redis://memory"] * draw.workers
        self._death = death = session.death
        self._is_last = session is draw.sessions[-1]
        self.record = Record(first, math.inf if death and death.rejoins else first + session.rounds)
        # On the direct route, a joiner does not read what its previous incarnation has in flight.
        self._join_round = death and death.rejoins and first + death.round + 2 + draw.slack * (draw.route == "direct")
        self._lock = threading.Lock()
        self._barrier = threading.Barrier(draw.workers, timeout=HANG_S)
        self._has_asked, self._has_joined = threading.Event(), threading.Event()
        self._writes_left = math.inf
        self._buses, self._errors = [], []

    def log(self, line):
        if "asking worker" in line:
            self._wake_readers()
            self._has_asked.set()

    def _wake_readers(self):
        """A lease has changed."""
        for bus in self._buses if self._hub else ():
            bus.disconnect(0)

    def bus(self, run, worker, urls, incarnation, *arguments, **keywords):
        """Takes the arguments of `RedisBus`."""
        peers = tuple(peer for peer in range(self._draw.workers) if peer != worker)
        if self._hub:
            bus = self._hub.bus(worker, peers, incarnation)
        else:
            bus = RedisBus(run, worker, urls, incarnation, peers, 10, 10)
        if self._death and self._death.worker == worker:
            for name in WRITES:
                setattr(bus, name, self._mortal(getattr(bus, name)))
        self._buses.append(bus)
        return bus

    def _mortal(self, write):
        def write_or_die(*arguments, **keywords):
            self._writes_left -= 1
            if self._writes_left < 0:
                raise KilledError("killed")
            return write(*arguments, **keywords)

        return write_or_die

    def work(self, worker):
        """Raises the first error of any worker, and ends the others' waits."""
        try:
            self._live(worker)
        except BaseException as error:
            self._errors.append(error)
            self.record.last = 0
            self._barrier.abort()
            self._has_asked.set()
            raise self._errors[0] from None

    def _open(self, worker, saved):
        caller = AveragingCaller if self._draw.exchange == "values" else ExchangeCaller
        return contextlib.closing(caller(self._draw, worker, self, saved))

    def _live(self, worker):
        with self._open(worker, self._saved.get(worker)) as caller:
            assert caller.round == self.record.first
            self.record.starts[worker] = caller.first_values
            self._barrier.wait()
            if not self._death or worker != self._death.worker:
                self._train(worker, caller, self._join_round)
                return
            self._die(worker, caller)
        self._wake_readers()
        if not self._death.rejoins:
            return

        self._writes_left = math.inf
        self._barrier.wait()
        with self._open(worker, None) as caller:
            with self._lock:
                self.record.join = Join(worker, caller.round, caller.first_values)
                self.record.last = max(self.record.inputs) + self._draw.slack + 2
            self._has_joined.set()
            self._train(worker, caller, None)

    def _die(self, worker, caller):
        while caller.round + 1 < self.record.first + self._death.round:
            self._step(worker, caller)
        if self._death.writes is not None:
            self._writes_left = self._death.writes
        try:
            self._step(worker, caller)
            self._step(worker, caller)
            if self._death.writes is None:
                caller.leave()
        except PeersError:
            if self._writes_left >= 0:
                raise
        self._writes_left = 0

    def _train(self, worker, caller, join_round):
        for round in itertools.count(caller.round + 1):
            if round == join_round:
                self._barrier.wait()
                assert self._has_asked.wait(HANG_S)
            if join_round and round > join_round + self._draw.slack + 2:
                # Slow down for a slow joiner, or the record grows by hundreds of rounds.
                self._has_joined.wait(0.2)
            if round > self.record.last:
                break
            self._step(worker, caller)

        if self._is_last:
            self.record.finals[worker] = caller.finish()
        else:
            self._saved[worker] = caller.checkpoint()
            self._barrier.wait()

    def _step(self, worker, caller):
        draw, round = self._draw, caller.round + 1
        values = draw.update(worker, round)
        if draw.exchange != "gradients":
            weights = caller.read()
            values += repaired(weights) if draw.is_repaired else weights
        poisoned_round, poisoned = self._session.poisoned
        if round == self.record.first + poisoned_round and worker in poisoned:
            values[round * 7919 % draw.size] = np.nan
        values = rounded(draw, values)

        with self._lock:
            self.record.inputs[round][worker] = values
            outputs = self.record.outputs[round]
        rounds_left = self.record.last - round if self._is_last else math.inf
        survivor = (self._death.worker + 1) % draw.workers if self._death else 0
        outputs[worker] = caller.step(values, not rounds_left, worker == survivor and rounds_left == draw.slack + 1)
