"""Many workers that average on a graph: what one of them costs does not grow with their number.

All are threads of this process, with one redis-server for all of them. The first table compares a few workers with many
on a regular graph of the same degree. In the second part the graph is drawn anew in each round, and some workers are
killed in the middle. The others go on, and their mean stays what it was: the weight of a killed neighbour goes to the
own state of each survivor.
"""

from __future__ import annotations

import argparse
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import redis

from benchmarks.table import finish, show
from peers.graphs.graph import Graph, build
from tests.support.averages import Member, redis_bus
from tests.support.fleets import in_threads
from tests.support.servers import redis_server

EVEN = 1.05  # The most that a worker of many may cost, over one of a few.
PATIENCE_S = 300.0
DEAD_S = 10.0  # The lease of the workers of the second part.


def together(members: list[Member], job: Callable[[Member], Any]) -> float:
    """Do a job of every worker, in a thread for each; returns the seconds."""
    began = time.perf_counter()
    in_threads([lambda m=m: job(m) for m in members], PATIENCE_S)
    return time.perf_counter() - began


def fleet(url: str, run: str, graph: Graph, **more) -> list[Member]:
    return [Member(redis_bus(run, [url] * graph.workers, graph, k), graph, **more) for k in range(graph.workers)]


def even(url: str, workers: int, degree: int, rounds: int, size: int) -> dict[str, Any]:
    """Start, average, stop; what a worker costs."""
    client = redis.Redis.from_url(url)
    before, threads = len(client.client_list()), threading.active_count()
    members = fleet(url, f"even-{workers}", build("regular", workers, degree=degree), size=size)
    start_s = together(members, Member.begin)
    sent, received = (sum(getattr(m.bus, name) for m in members) for name in ("sent_bytes", "received_bytes"))
    cpu_s = time.process_time()
    rounds_s = together(members, lambda m: m.average(rounds))
    cpu_s = time.process_time() - cpu_s
    row = {
        "workers": workers,
        "connections": (len(client.client_list()) - before) / workers,
        "threads": (threading.active_count() - threads) / workers,
        "sent kB": (sum(m.bus.sent_bytes for m in members) - sent) / workers / rounds / 1000,
        "received kB": (sum(m.bus.received_bytes for m in members) - received) / workers / rounds / 1000,
        "CPU ms": 1e3 * cpu_s / workers / rounds,
        "start s": start_s,
        "rounds s": rounds_s,
        "stop s": together(members, lambda m: (m.end(), m.close())),
    }
    client.close()
    return row


def killed(url: str, workers: int, degree: int, rounds: int, dead: int) -> dict[str, Any]:
    """Half of the rounds with all workers, the other half without some of them."""
    members = fleet(url, "killed", build("regular", workers, degree=degree, is_dynamic=True), lease_s=DEAD_S)
    together(members, Member.begin)
    began = time.perf_counter()
    together(members, lambda m: m.average(rounds // 2))
    half_s = time.perf_counter() - began
    victims, rest = members[:dead], members[dead:]
    before = np.mean([m.values for m in rest], axis=0)
    together(victims, Member.die)
    end_s = together(rest, lambda m: m.average(rounds))
    stats = [m.states.stats() for m in rest]
    moved = float(np.abs(np.mean([m.values for m in rest], axis=0) - before).max())
    together(rest, lambda m: (m.end(), m.close()))
    return {
        "workers": workers,
        "killed": dead,
        "rounds": min(m.round for m in rest),
        "first half s": half_s,
        "second half s": end_s,
        "weight renormalised": sum(one["absent_weight"] for one in stats),
        "absences": sum(one["absences"] for one in stats),
        "mean moved by": moved,
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs=2, default=[8, 64], help="a few, and many")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--values", type=int, default=10_000, help="float32 values of a state")
    parser.add_argument("--changing", type=int, default=128, help="workers on the graph that changes")
    parser.add_argument("--killed", type=int, default=10, help="how many of these are killed")
    options = parser.parse_args(arguments)
    with redis_server() as url:
        rows = [even(url, workers, 4, options.rounds, options.values) for workers in options.workers]
        show("A worker on a regular graph of degree 4; bytes and CPU time are those of a round", rows)
        few, many = rows
        bars = []
        for name in ("connections", "sent kB", "received kB"):
            ratio = many[name] / few[name]
            bars.append((f"{name}, {many['workers']} workers over {few['workers']}", ratio, EVEN, ratio <= EVEN))
        last = killed(url, options.changing, 6, 40, options.killed)
        show("A regular graph of degree 6 that is drawn anew in each round, and workers that are killed", [last])
        bars.append(("movement of the survivors' mean", last["mean moved by"], 1e-5, last["mean moved by"] <= 1e-5))
    return finish("neighbours", bars, {"rows": rows, "killed": last})


if __name__ == "__main__":
    sys.exit(main())
