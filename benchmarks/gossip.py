"""Benchmark of gossip: a round of averaging with the neighbours, against ZeroMQ and pickle as decentralizepy has them.

Each worker is a process with a GN-LeNet, and nobody trains: a round takes the weights out of the network, averages them
with the neighbours', and puts them back. degan's workers have a redis-server each, as the launcher starts them: they
write to their own through a unix socket, and read the others' over TCP. ZeroMQ's workers send a pickled state to every
neighbour over TCP, and average layer by layer. Both fleets are up all the time and take turns; while one averages, the
other one waits. A figure is the median of the turns, and a ratio the median of the ratios of each turn.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import pickle
import random
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Protocol

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch

import config
from benchmarks.table import finish, show
from degan.models.classifiers import GnLenetNetwork
from degan.training.task_learner import TaskLearner
from peers.graphs.graph import Graph, build
from tests.support.averages import Member, redis_bus
from tests.support.servers import redis_server

SETTINGS = {
    "name": "gossip",
    "data": {"name": "cifar10"},
    "classifier": {"name": "gn_lenet", "image_size": 32},
    "mode": {"name": "local"},
}
SHAPE, CLASSES = (3, 32, 32), 10
LIMIT = 0.8
PATIENCE_S = 120.0


class Worker(Protocol):
    """One worker of a fleet."""

    def average(self, rounds: int) -> None:
        """Take part in so many more rounds."""

    def end(self) -> None:
        """Leave."""


class Degan:
    """A worker on `peers.neighbours`."""

    def __init__(self, worker: int, graph: Graph, urls: list[str]):
        self._learner = TaskLearner(config.build(SETTINGS), SHAPE, CLASSES, torch.device("cpu"))
        self._whole, bus = (0, self._learner.size), redis_bus("bench", urls, graph, worker)
        self._member = Member(bus, graph, size=self._learner.size, lease_s=PATIENCE_S, stall_timeout_s=PATIENCE_S)
        self._member.begin()

    def average(self, rounds: int) -> None:
        for _ in range(rounds):
            self._member.values = self._learner.parameters(self._whole)
            self._learner.load_parameters(self._whole, self._member.average(self._member.round + 1))
            self._member.trace.clear()

    def end(self) -> None:
        self._member.end()
        self._member.close()


class ZeroMq:
    """A worker with a ROUTER, a DEALER to each neighbour, and a pickled array as the message."""

    def __init__(self, worker: int, graph: Graph, ports: list[int]):
        import zmq  # The rest runs without zmq.

        self._graph, self._me, self._round, self.sent_bytes = graph, worker, 0, 0
        self._context, self._network = zmq.Context(), GnLenetNetwork(SHAPE, CLASSES)
        self._router = self._context.socket(zmq.ROUTER)
        self._router.bind(f"tcp://127.0.0.1:{ports[worker]}")
        self._dealers = []
        for peer in graph.neighbours(worker, 1):
            dealer = self._context.socket(zmq.DEALER)
            dealer.setsockopt(zmq.IDENTITY, b"%d" % worker)
            dealer.connect(f"tcp://127.0.0.1:{ports[peer]}")
            self._dealers.append(dealer)
        # By round and sender: a neighbour may be a round ahead.
        self._heard: dict[int, dict[int, np.ndarray]] = {}

    def average(self, rounds: int) -> None:
        weights = self._graph.weights(self._me, 1)
        for _ in range(rounds):
            self._round += 1
            state = self._network.state_dict()
            flat = torch.cat([value.flatten() for value in state.values()]).numpy()
            said = {"iteration": self._round, "degree": len(self._dealers), "params": flat}
            for dealer in self._dealers:
                # For each neighbour anew, and the weights once more to count their bytes, as decentralizepy does.
                self.sent_bytes += len(pickle.dumps(said["params"]))
                dealer.send(pickle.dumps(said))
            here = self._heard.setdefault(self._round, {})
            while len(here) < len(self._dealers):
                name, data = self._router.recv_multipart()
                heard = pickle.loads(data)
                self._heard.setdefault(heard["iteration"], {})[int(name)] = heard["params"]
            del self._heard[self._round]
            here[self._me] = flat
            self._network.load_state_dict(self._averaged(state, here, weights))

    @staticmethod
    def _averaged(state: dict, here: dict[int, np.ndarray], weights: dict[int, float]) -> dict[str, torch.Tensor]:
        total: dict[str, torch.Tensor] = {}
        for peer, weight in weights.items():
            start = 0
            for name, like in state.items():
                part = torch.from_numpy(here[peer][start : start + like.numel()].reshape(like.shape))
                total[name] = total[name] + part * weight if name in total else part * weight
                start += like.numel()
        return total

    def end(self) -> None:
        self._context.destroy(linger=0)


class Fleet:
    """The processes of one method on one graph.

    Attributes:
        start_s: from the first process to the moment when all are ready.
    """

    def __init__(self, graph: Graph, make: Callable[[int], Worker]):
        context, began = multiprocessing.get_context("fork"), time.perf_counter()
        self._pipes, self._processes = [], []
        for worker in range(graph.workers):
            here, there = context.Pipe()
            process = context.Process(target=_work, args=(there, make, worker), daemon=True)
            process.start()
            there.close()
            self._pipes.append(here)
            self._processes.append(process)
        _hear(self._pipes)
        self.start_s = time.perf_counter() - began

    def round_s(self, rounds: int) -> float:
        """Seconds of one of so many rounds, until the last worker has them."""
        began = time.perf_counter()
        self._tell(rounds)
        _hear(self._pipes)
        return (time.perf_counter() - began) / rounds

    def close(self) -> None:
        self._tell(0)
        for process in self._processes:
            process.join(PATIENCE_S)
            process.kill()

    def _tell(self, rounds: int) -> None:
        for pipe in self._pipes:
            pipe.send(rounds)


def _work(pipe: Connection, make: Callable[[int], Worker], number: int) -> None:
    worker = make(number)
    pipe.send("ready")
    while rounds := pipe.recv():
        worker.average(rounds)
        pipe.send("done")
    worker.end()


def _hear(pipes: Sequence[Connection]) -> None:
    for pipe in pipes:
        if not pipe.poll(PATIENCE_S):
            raise TimeoutError("a worker of the benchmark does not answer")
        pipe.recv()


def free_ports(count: int) -> list[int]:
    """Free ports below 32768: the system may give a higher one to an outgoing connection before it is used."""
    found: list[int] = []
    for port in random.sample(range(20_000, 32_768), 10 * count):
        with socket.socket() as listener, contextlib.suppress(OSError):
            listener.bind(("127.0.0.1", port))
            found.append(port)
        if len(found) == count:
            break
    return found


def compare(name: str, graph: Graph, turns: int, rounds: int) -> tuple[dict[str, object], float]:
    """A row of the table, and degan's time over ZeroMQ's."""
    with contextlib.ExitStack() as stack:
        folder, urls = stack.enter_context(tempfile.TemporaryDirectory(prefix="degan-bench-")), []
        for worker in range(graph.workers):
            path = f"{folder}/{worker}.sock"
            urls.append(f"{stack.enter_context(redis_server(options=('--unixsocket', path)))}?socket={path}")
        ports = free_ports(graph.workers)
        fleets = []
        for make in (lambda k: Degan(k, graph, urls), lambda k: ZeroMq(k, graph, ports)):
            fleets.append(Fleet(graph, make))
            stack.callback(fleets[-1].close)
        for fleet in fleets:
            fleet.round_s(rounds)
        times = [[fleet.round_s(rounds) for fleet in fleets] for _ in range(turns)]
    ours, theirs = (statistics.median(column) for column in zip(*times, strict=True))
    ratio = statistics.median(one / other for one, other in times)
    row = {
        "graph": name,
        "degan ms": 1e3 * ours,
        "zeromq pickle ms": 1e3 * theirs,
        "ratio": ratio,
        "degan started s": fleets[0].start_s,
        "zeromq started s": fleets[1].start_s,
    }
    return row, ratio


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 32])
    parser.add_argument("--turns", type=int, default=7, help="blocks of each method")
    parser.add_argument("--rounds", type=int, default=20, help="rounds of a block")
    options = parser.parse_args(arguments)
    rows, bars = [], []
    for workers in options.workers:
        for name, graph in (
            (f"ring of {workers}", build("ring", workers)),
            (f"4-regular of {workers}", build("regular", workers, degree=4)),
        ):
            row, ratio = compare(name, graph, options.turns, options.rounds)
            rows.append(row)
            bars.append((f"{name}, over zeromq pickle", ratio, LIMIT, ratio <= LIMIT))
    show("A round of averaging a GN-LeNet with the neighbours", rows)
    return finish("gossip", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
