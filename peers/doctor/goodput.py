"""A short throughput test: how fast a server accepts and returns entries."""

import os
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

from peers.bus.redis.diagnosis import printable
from peers.codecs.base import CHUNK_BYTES
from peers.codecs.packed import compress, decompress
from peers.codecs.quantised import Int8
from peers.doctor.findings import OK, WARN, Finding
from peers.doctor.link import MAX_TRANSFER_BYTES, measure_rate
from peers.doctor.node import PROBE_TTL_S, InspectedNode
from peers.errors import NotReportedError
from peers.wording import term

# The length of the test stream and of the largest batch; and how often the stream is read to fill a long link.
MAX_ENTRIES, MAX_READINGS = MAX_TRANSFER_BYTES // CHUNK_BYTES, 16

# Warn if transferring one step's data takes longer than this.
MAX_STEP_TRANSFER_S = 0.25


def goodput(node: InspectedNode) -> Finding:
    """Measure the throughput, and estimate the transfer time of one step's data."""
    stream = node.probes["stream"]
    step_bytes = node.visit.step_bytes
    refusals = [node.refused[name] for name in ("XADD", "EXPIRE", "XRANGE") if name in node.refused]
    why_not = refusals[0] if refusals else _low_memory_reason(node)
    write_bytes_s = None
    if why_not:
        # If writing is impossible, measure by reading the streams of running workers.
        streams = [node.keys.out(lease.worker, lease.incarnation) for lease in node.leases]
        read_bytes_s = read_rate(node, streams)
    else:
        try:
            write_bytes_s = write_rate(node, stream)
            read_bytes_s = read_rate(node, [stream] * MAX_READINGS)
        finally:
            for key in node.probes.values():
                node.may("DEL", key)
    rates = {"writing": write_bytes_s, "reading": read_bytes_s}
    measured = {name: rate for name, rate in rates.items() if rate}
    seen = [f"{name} {_format_speed(rate)}" for name, rate in measured.items()]
    if why_not:
        seen.append(("" if read_bytes_s else "nothing to read, and ") + f"nothing written ({why_not})")
    if not measured:
        return Finding("goodput", WARN, printable("; ".join(seen)))
    slowest = node.bytes_s = min(measured.values())
    if not step_bytes:
        return Finding("goodput", OK, printable("; ".join(seen)))
    wire_s = step_bytes / slowest
    seen.append(f"a step's {step_bytes / 1e3:,.1f} kB take {wire_s:.3g} s on the wire")
    break_even_bytes_s = packing_pays_below()
    if slowest < break_even_bytes_s:
        seen.append(f"below {8 * break_even_bytes_s / 1e6:,.0f} Mbit/s the codec int8_zstd takes less time than int8")
    if wire_s <= MAX_STEP_TRANSFER_S:
        return Finding("goodput", OK, printable("; ".join(seen)))
    fix = f"if that exceeds the compute time of a step, send less with another {term('codec')}"
    return Finding("goodput", WARN, printable("; ".join(seen)), fix)


def _format_speed(bytes_s: float) -> str:
    return f"{bytes_s / 1e6:.3g} MB/s" if bytes_s < 1e9 else f"{bytes_s / 1e9:.3g} GB/s"


def _low_memory_reason(node: InspectedNode) -> str:
    """Return why the test must not write (it could fill a node that is in use), or "" if there is room."""
    try:
        limit_bytes, used_bytes = int(node.info()["maxmemory"]), int(node.info()["used_memory"])
    except NotReportedError, KeyError, ValueError:
        return ""
    return "it is almost full" if limit_bytes and limit_bytes - used_bytes < 4 * MAX_TRANSFER_BYTES else ""


def write_rate(node: InspectedNode, key: str) -> float | None:
    """Measure the write rate in bytes per second, on a new stream that expires."""
    payload = os.urandom(CHUNK_BYTES)

    def begin(client: Any) -> None:
        # One transaction, so that the stream never exists without an expiry.
        pipeline = client.pipeline().xadd(key, {"d": b"1"}, id="1-0")
        pipeline.expire(key, PROBE_TTL_S).execute()

    def append(count: int) -> int:
        def add(client: Any) -> None:
            pipeline = client.pipeline(transaction=False)
            for _ in range(count):
                pipeline.xadd(key, {"d": payload}, maxlen=MAX_ENTRIES, approximate=False)
            pipeline.execute()

        node.use(add)
        return count * len(payload)

    node.use(begin)
    return measure_rate(append, node.round_trip_s, MAX_ENTRIES)


def read_rate(node: InspectedNode, keys: list[str]) -> float | None:
    """Measure the read rate of these streams in bytes per second; None if they are empty."""
    batch_size = [1]

    def sizes() -> Iterator[int]:
        for key in keys:
            after = "-"
            while entries := node.ask("XRANGE", key, after, "+", "COUNT", str(count := batch_size[0])):
                after = "(" + entries[-1][0].decode()
                yield sum(len(value) for _, fields in entries for value in fields.values())
                if len(entries) < count or count == MAX_ENTRIES:
                    # Asking for the end of a stream would add a round trip to the next batch.
                    break

    source = sizes()

    def read(count: int) -> int:
        batch_size[0] = count
        return next(source, 0)

    return measure_rate(read, node.round_trip_s, MAX_ENTRIES)


def packing_pays_below(values: int = 255 * 1024) -> float:
    """Estimate the link speed, in bytes per second, below which int8_zstd is faster than int8 on this machine.

    The sample compresses to four fifths, like the weight differences of a GAN
    (benchmarks/partial_exchange/compression.py). Compression and decompression cost CPU time, and the saved bytes save
    transfer time.
    """
    uncompressed = Int8().encode(np.random.default_rng(0).laplace(size=values).astype(np.float32))
    began = time.perf_counter()
    packed = compress(uncompressed)
    decompress(packed, len(uncompressed))
    return (len(uncompressed) - len(packed)) / (time.perf_counter() - began)
