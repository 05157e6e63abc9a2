"""The thread pool: a round of one worker with eight peers on one relay, against another checkout or against one thread.

The peers of a study have machines of their own. So here they write a round before the clock starts, and the clock
measures the one worker: it publishes its vector, and reads, decrypts, checks, decodes and sums those of the peers. The
relay is a redis-server on loopback, without TLS; entries are encrypted as in a study.

Each block has a new process. The methods take turns, and a ratio is the median over the turns. All methods must
compute the same bits.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parents[1]
# A block runs this file on the code of the checkout that it measures.
sys.path.insert(0, os.environ.get("DEGAN_BENCH_CHECKOUT", str(HERE)))

import numpy as np  # noqa: E402
import redis  # noqa: E402
import xxhash  # noqa: E402

from benchmarks.table import (  # noqa: E402
    finish,
    show,
)
from peers.bus.redis.bus import RedisBus  # noqa: E402
from peers.codecs.registry import CODECS  # noqa: E402
from peers.exchange.exchange import Exchange  # noqa: E402
from peers.exchange.layout import ExchangeLayout  # noqa: E402
from peers.exchange.options import Options  # noqa: E402
from peers.membership.rendezvous import Rendezvous  # noqa: E402
from peers.types import Slice  # noqa: E402
from peers.vectors.partition import Schedule  # noqa: E402
from peers.wire.encode import encode_vector  # noqa: E402
from tests.support.servers import redis_server  # noqa: E402

LIMIT = 1.03


class HeldBus(RedisBus):
    """Reads only while `is_open` is set."""

    is_open = threading.Event()

    def receive(self, server, timeout_s):
        return super().receive(server, timeout_s) if self.is_open.wait(timeout_s) else []


def block(url: str, codec: str, values: int, peers: int, rounds: int, threads: int | None) -> dict[str, object]:
    """Median seconds and CPU seconds of a round after one to warm up, and a digest of all results."""
    if threads is not None:
        from peers.vectors.pool import POOL

        POOL.resize(threads)
    everyone, options = range(1 + peers), Options(slack=0, keep_rounds=2, lease_s=600.0)
    layout = ExchangeLayout(Schedule(values, 1), CODECS[codec], 0, b"benchmrk")
    buses = [
        HeldBus("pool", me, [url] * len(everyone), "a", [k for k in everyone if k != me], run_key=bytes(32))
        for me in everyone
    ]
    meetings = [Rendezvous(bus, {}, options, lambda line: None, print) for bus in buses]
    for meeting in meetings:
        meeting.claim([])
    with ThreadPoolExecutor(len(meetings)) as together:
        start, *_ = together.map(lambda meeting: meeting.meet([], {}), meetings)
    exchange = Exchange(buses[0], layout, np.zeros(values, np.float32), options, lambda line: None)
    exchange.start(start, 0)

    own, theirs = np.random.default_rng(0).standard_normal((2, values), np.float32)
    digest, measured = xxhash.xxh3_64(), []
    for round in range(1, rounds + 2):
        entries = list(encode_vector(layout, "part", round, Slice(0, values), theirs))
        for bus in buses[1:]:
            bus.configure(len(entries), layout.largest_payload_bytes())
            bus.publish(entries)
        began = time.perf_counter(), time.process_time()
        HeldBus.is_open.set()
        exchange.exchange(own)
        measured.append((time.perf_counter() - began[0], time.process_time() - began[1]))
        HeldBus.is_open.clear()
        digest.update(own)
    assert not exchange.stats()["dropped"], "every vector counts"
    HeldBus.is_open.set()
    for one in (exchange, *meetings, *buses):
        one.close()
    round_s, cpu_s = map(statistics.median, zip(*measured[1:], strict=True))
    return {"round_s": round_s, "cpu_s": cpu_s, "digest": digest.hexdigest()}


def in_process(checkout: Path, url: str, *arguments: object) -> dict:
    with redis.Redis.from_url(url) as client:
        client.flushall()
    environment = {**os.environ, "DEGAN_BENCH_CHECKOUT": str(checkout), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, __file__, "--block", json.dumps([url, *arguments])]
    return json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("other", nargs="?", type=Path, help="a checkout to compare with; default: one thread")
    parser.add_argument("--values", type=int, default=25_000_000, help="float32 values of the vector")
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--codec", choices=sorted(CODECS), default="raw")
    parser.add_argument("--threads", type=int, nargs="*", default=[1], help="sizes of the pool beside the default")
    parser.add_argument("--turns", type=int, default=3, help="blocks of every method")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of a block")
    parser.add_argument("--block", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.block:
        print(json.dumps(block(*options.block)))
        return 0
    if options.other and not (options.other / "peers").is_dir():
        parser.error(f"{options.other} is no checkout of degan")

    from degan.core.worker.process.cores import default_pool_threads
    from degan.storage.runs.environment import usable_cores

    usual = default_pool_threads(usable_cores())
    default = f"default ({usual} threads)"
    methods = {options.other.name: (options.other.resolve(), None)} if options.other else {"threads: 1": (HERE, 1)}
    methods |= {default: (HERE, usual)} | {f"threads: {count}": (HERE, count) for count in options.threads}
    work = options.codec, options.values, options.peers, options.rounds
    results: dict[str, list[dict]] = {name: [] for name in methods}
    with redis_server() as url:
        for turn in range(options.turns):
            for name in list(methods)[:: -1 if turn % 2 else 1]:
                results[name].append(in_process(methods[name][0], url, *work, methods[name][1]))

    base, rows = next(iter(methods)), {}
    for name, blocks in results.items():
        ratios = [mine["round_s"] / theirs["round_s"] for mine, theirs in zip(blocks, results[base], strict=True)]
        rows[name] = {
            "method": name,
            "ms a round": 1e3 * statistics.median(one["round_s"] for one in blocks),
            "CPU ms": 1e3 * statistics.median(one["cpu_s"] for one in blocks),
            "ratio": statistics.median(ratios),
            "lowest": min(ratios),
            "highest": max(ratios),
        }
    show(f"{options.peers} peers on one relay, {options.values:,} values, {options.codec}", list(rows.values()))
    ratio = round(rows[default]["ratio"], 3)
    digests = len({one["digest"] for blocks in results.values() for one in blocks})
    bars = [(f"default / {base}", ratio, LIMIT, ratio <= LIMIT), ("different results", digests, 1, digests == 1)]
    return finish("pool", bars, {"methods": list(rows.values())})


if __name__ == "__main__":
    sys.exit(main())
