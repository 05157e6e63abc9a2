"""Benchmark of the wire: a full exchange between two workers, against its rivals and its limit, in the same run.

Two workers, each with its own redis-server, on loopback. As the launcher starts them, a worker writes to its own
server through a unix socket and reads the other's over TCP, and so does the bare socket; with --tcp all of it is
TCP. ZeroMQ and Gloo have TCP: in a real deployment all their messages go from host to host. Only one of degan's two
hops does, and this hop is TCP here as well.

A round is over when every worker has the whole vector of the other (degan's: and the mean of both). A method runs in
blocks, the blocks of all methods take turns, a block's figure is the median of its rounds, and a ratio is the median
of the ratios of blocks of one turn. Every block has two worker processes of its own. Where its memory lies makes a
process up to a tenth faster or slower for as long as it lives, and so does its former work (after Gloo ZeroMQ takes a
third less: its messages lie in memory that is there already).

The tables have the CPU of a round for both workers and for both servers. `off the wire` is the CPU of both workers
for the same round without sending: encoding with error feedback, checksums, decoding, norms for the gate and the mean,
in two processes at once, as in a round. The bare socket does nothing of that.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import redis
import torch

from benchmarks.rivals import BareSocket, Gloo, Rival, ZeroMq
from benchmarks.table import finish, show
from degan.training.codecs import build_codec
from peers.bus.redis.bus import RedisBus
from peers.codecs.exact import RAW_CHUNK_BYTES
from peers.exchange.exchange import Exchange, make_rule
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.membership.rendezvous import Rendezvous
from peers.types import Slice, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from peers.wire.assembler import Assembler
from tests.support.node_urls import split_socket
from tests.support.servers import free_port, redis_server

VALUES = 4_240_320  # DEGAN's model.
KEEP_ROUNDS = 8
# Of what is possible at best.
MARGIN = 1.1
BARE_COUNT = 4
TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")
# In the order of a turn: the two of a bar are neighbours where that is possible, because the machine's pace changes.
METHODS = (
    *("degan float16", "degan raw", "bare socket", "zeromq pickle", "gloo all_gather", "degan int8"),
    *("degan bfloat16", "degan topk", "degan sign", "gloo all_reduce"),
)


def _layout(codec: str, values: int) -> ExchangeLayout:
    return ExchangeLayout(Schedule(values, 1), build_codec(codec), 0, b"benchmrk")


def off_the_wire_s(codec: str, values: int, rounds: int = 11) -> float:
    """Median CPU seconds of one worker in a round, without sending and receiving."""
    layout, everything, buffers = _layout(codec, values), Slice(0, values), BufferPool()
    random, found = np.random.default_rng(0), []
    gradient, other = (random.standard_normal(values, np.float32) * np.float32(1e-3) for _ in range(2))
    rule, theirs = (make_rule(Options(slack=0), rank, layout, np.zeros(values, np.float32), buffers) for rank in (0, 1))
    said = [(header, bytes(payload)) for header, payload in theirs.encode(theirs.offer(1, everything, other), {})]
    assembler = Assembler(layout, buffers)
    for round in range(1, rounds + 1):
        began = time.process_time()
        # Until Redis has answered, all of it is kept, so that each payload has memory of its own.
        leaving = list(rule.encode(rule.offer(round, everything, gradient), {}))
        for number, (header, payload) in enumerate(said, 1):
            message = assembler.feed(StreamEntry(1, "incarnation", number, True, header, payload))
        message.round = round
        rule.collect(round, gradient, [message], 1)
        leaving.clear()
        found.append(time.process_time() - began)
        buffers.give(message.values)
    return statistics.median(found)


class Degan:
    """The exchange as `degan.modes.partial_exchange` builds it, with a gradient that costs nothing."""

    def __init__(self, rank: int, urls: list[str], run: str, codec: str, values: int, **secure: Any):
        self.values = values
        self._gradient = np.random.default_rng(rank).standard_normal(values, np.float32) * np.float32(1e-3)
        self._bus = RedisBus(run, rank, urls, f"life-{rank}", [1 - rank], **secure)
        layout = _layout(codec, values)
        rules = Options(slack=0, keep_rounds=KEEP_ROUNDS)
        self._rendezvous = Rendezvous(self._bus, {"codec": codec}, rules, _silent, _silent)
        self._rendezvous.claim([])
        start = self._rendezvous.meet([], {})
        self._exchange = Exchange(self._bus, layout, np.zeros(values, np.float32), rules, _silent)
        self._exchange.start(start, 0)

    def round(self) -> None:
        self._exchange.exchange(self._gradient)

    def close(self) -> None:
        self._exchange.finish(np.zeros_like(self._gradient))
        self._exchange.close()
        self._rendezvous.close()
        self._bus.close()


def _silent(_: object) -> None:
    pass


def _open(method: str, rank: int, urls: list[str], ports: list[int], values: int, run: str) -> Rival:
    if method == "bare socket":
        entries = KEEP_ROUNDS * -(-4 * values // RAW_CHUNK_BYTES)
        return BareSocket(rank, urls, values, entries, BARE_COUNT)
    if method.startswith("gloo"):
        return Gloo(rank, ports[0], values, method.endswith("reduce"))
    if method.startswith("zeromq"):
        return ZeroMq(rank, (ports[0], ports[1]), values)
    return Degan(rank, urls, run, method.removeprefix("degan "), values)


def _work(
    open_rival: Callable, method: str, rank: int, urls: list[str], ports: list[int], values: int, run: str,
    warm: int, rounds: int, pipe: Connection,
) -> None:  # fmt: skip
    """A worker process: opens a method, warms it up, and on request runs its rounds and sends the seconds of each."""
    torch.set_num_threads(1)
    with contextlib.suppress(EOFError):
        rival = open_rival(method, rank, urls, ports, values, run)
        for _ in range(warm):
            rival.round()
        pipe.send("warm")
        pipe.recv()
        times = [time.perf_counter()]
        for _ in range(rounds):
            rival.round()
            times.append(time.perf_counter())
        pipe.send([after - before for before, after in itertools.pairwise(times)])
        pipe.recv()
        rival.close()


def cpu_s(pid: int) -> float:
    """CPU seconds of a process so far, in all its threads."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_A_SECOND


class Figures(NamedTuple):
    """Figures of a block: median seconds a round, and CPU seconds a round of all, the workers, and the servers."""

    round_s: float
    cpu_s: float
    workers_cpu_s: float
    servers_cpu_s: float


def both_off_the_wire_s(method: str, values: int) -> float:
    """CPU seconds of both workers as of `off_the_wire_s`; 0 for a rival."""
    kind, _, codec = method.partition(" ")
    if kind != "degan":
        return 0.0
    # Two at once, as in a round: they share the caches and the way to the memory.
    with ProcessPoolExecutor(2, forked(), torch.set_num_threads, (1,)) as both:
        return sum(both.map(off_the_wire_s, [codec] * 2, [values] * 2))


def forked() -> ForkServerContext:
    """Starts processes that are forked from one that has imported everything."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["benchmarks.exchange"])
    return context


class Pair:
    """Two servers, and two new worker processes for each block.

    Args:
        urls: of the servers; after a comma may follow further text for `open_rival`.
        open_rival: called in a worker with a method's name; opens the measured method.
    """

    def __init__(self, urls: list[str], values: int, open_rival: Callable = _open):
        self._urls, self._values, self._open_rival = urls, values, open_rival
        self._clients = [redis.Redis.from_url(split_socket(url.split(",")[0])[0]) for url in urls]
        self._servers = [client.info("server")["process_id"] for client in self._clients]
        self._context, self._blocks = forked(), 0

    def block(self, method: str, warm: int, rounds: int) -> Figures:
        """Run a block of a method."""
        for client in self._clients:
            client.flushall()
        self._blocks += 1
        ports, run = [free_port(), free_port()], f"bench{self._blocks}"
        workers, pipes = [], []
        try:
            for rank in range(2):
                here, there = self._context.Pipe()
                task = self._open_rival, method, rank, self._urls, ports, self._values, run, warm, rounds, there
                workers.append(self._context.Process(target=_work, args=task, daemon=True))
                workers[-1].start()
                there.close()
                pipes.append(here)
            _hear(pipes)
            pids = [worker.pid for worker in workers], self._servers
            before = [sum(map(cpu_s, some)) for some in pids]
            _tell(pipes, "go")
            times = _hear(pipes)
            used_s = [sum(map(cpu_s, some)) - spent_s for some, spent_s in zip(pids, before, strict=True)]
            _tell(pipes, "close")
        finally:
            for pipe in pipes:
                pipe.close()
            for worker in workers:
                worker.join(10)
                worker.kill()
        round_s = statistics.median(max(both) for both in zip(*times, strict=True))
        return Figures(round_s, sum(used_s) / rounds, *(spent_s / rounds for spent_s in used_s))

    def close(self) -> None:
        for client in self._clients:
            client.close()


def _tell(pipes: Sequence[Connection], what: object) -> None:
    for pipe in pipes:
        pipe.send(what)


def _hear(pipes: Sequence[Connection]) -> list:
    heard = []
    for pipe in pipes:
        if not pipe.poll(120):
            raise TimeoutError("a worker of the benchmark does not answer")
        heard.append(pipe.recv())
    return heard


def ratio(results: dict[str, list[Figures]], one: str, other: str, figure: str = "round_s") -> float:
    """The median over the turns of the ratio of a figure of two methods, by default their times, in one turn."""
    pairs = zip(results[one], results[other], strict=True)
    return statistics.median(getattr(a, figure) / getattr(b, figure) for a, b in pairs)


def at_best(figures: dict[str, dict[str, float]], codec: str, other: str) -> float:
    """The least ratio of a codec's round to one of another method: by the CPU that nothing could take away from it,
    which is a bare socket's for as many bytes, and the arithmetic. Both cores are busy all the time.

    Args:
        figures: of each method.
    """
    share = build_codec(codec).encoded_bytes(2**20) / build_codec("raw").encoded_bytes(2**20)
    least = share * figures["bare socket"]["cpu_ms"] + figures[f"degan {codec}"]["off_the_wire_cpu_ms"]
    return least / figures[other]["cpu_ms"]


def _bars(
    results: dict[str, list[Figures]], figures: dict[str, dict[str, float]]
) -> list[tuple[str, float, float, bool]]:
    wanted = [
        ("raw / zeromq pickle", "degan raw", "zeromq pickle", 1.0),
        ("raw / gloo all_gather", "degan raw", "gloo all_gather", 1.0),
        ("int8 / gloo all_gather", "degan int8", "gloo all_gather", 1.0),
    ]
    # Whatever is possible, half of the bytes may not take longer than all of them.
    for codec, other, most in (("raw", "bare socket", math.inf), ("float16", "degan raw", 1.0)):
        one = f"degan {codec}"
        # CPU time is counted in ticks of 10 ms, so very few short rounds have none.
        if {one, other, "bare socket"} <= figures.keys() and figures[other]["cpu_ms"]:
            limit = at_best(figures, codec, other)
            name = other.removeprefix("degan ")
            wanted.append((f"{codec} / {name}, at best {limit:.2f}", one, other, min(most, MARGIN * limit)))
    bars = []
    for label, one, other, limit in wanted:
        if one in results and other in results:
            value = ratio(results, one, other)
            bars.append((label, round(value, 3), round(limit, 3), value <= limit))
    return bars


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--values", type=int, default=VALUES, help="float32 values of the vector")
    parser.add_argument("--turns", type=int, default=11, help="blocks of every method")
    parser.add_argument("--rounds", type=int, default=20, help="rounds of a block")
    parser.add_argument("--only", nargs="*", default=[], help="methods whose name contains one of these")
    parser.add_argument("--tcp", action="store_true", help="reach one's own Redis by TCP as well")
    options = parser.parse_args(arguments)
    methods = [m for m in METHODS if not options.only or any(word in m for word in options.only)]
    results: dict[str, list[Figures]] = {method: [] for method in methods}
    off_the_wire: dict[str, list[float]] = {method: [] for method in methods}
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="degan-bench-"))
        urls = []
        for rank in range(2):
            path = f"{folder}/{rank}.sock"
            url = stack.enter_context(redis_server(options=() if options.tcp else ("--unixsocket", path)))
            urls.append(url if options.tcp else f"{url}?socket={path}")
        pair = Pair(urls, options.values)
        try:
            for _ in range(options.turns):
                for method in methods:
                    # The outbox is full after these rounds: from then on Redis frees as much as it takes.
                    results[method].append(pair.block(method, KEEP_ROUNDS + 2, options.rounds))
                    off_the_wire[method].append(both_off_the_wire_s(method, options.values))
        finally:
            pair.close()
    rows = [row(method, figures, options.values) for method, figures in results.items()]
    for line in rows:
        line["off the wire"] = round(1e3 * statistics.median(off_the_wire[str(line["method"])]), 1)
    show(f"A full exchange of {options.values:,} float32 between two workers", rows)
    names = {"ms": "ms a round", "cpu_ms": "CPU ms", "workers_cpu_ms": "workers", "servers_cpu_ms": "servers"}
    names["off_the_wire_cpu_ms"] = "off the wire"
    figures = {line["method"]: {name: line[column] for name, column in names.items()} for line in rows}
    return finish("exchange", _bars(results, figures), {"values": options.values, "methods": figures})


def row(method: str, figures: list[Figures], values: int) -> dict[str, object]:
    middle = Figures(*map(statistics.median, zip(*figures, strict=True)))
    return {
        "method": method,
        "ms a round": round(1e3 * middle.round_s, 2),
        "lowest": round(1e3 * min(one.round_s for one in figures), 2),
        # The bytes of the gradient in float32: a codec delivers the same values in fewer bytes.
        "MB/s delivered": round(4 * values / middle.round_s / 1e6),
        "CPU ms": round(1e3 * middle.cpu_s, 1),
        "workers": round(1e3 * middle.workers_cpu_s, 1),
        "servers": round(1e3 * middle.servers_cpu_s, 1),
    }


if __name__ == "__main__":
    sys.exit(main())
