"""The time of an exact mean between distant hosts, beside its limit and Gloo: `python -m benchmarks.all_reduce.cities`.

Each worker has a network namespace with its own Redis, behind a link with a rate and a delay
(`benchmarks.support.namespaces`). For each round trip and size, the systems run one after another, with new processes
and connections. The workers run rounds back to back, and change their values before each. A time is the slowest
worker's mean after a warm-up. The values at the end are compared with the true mean.

    limit = 1 round trip  +       bytes / rate
    bar   = 4 round trips + 1.2 x bytes / rate

The round trip is the longest, and the bytes are what an all-reduce must send over the slowest link: 1.5 models for four
equal workers. The all-reduce must keep the bar, and from 40 ms on be no slower than Gloo. With loss or TLS the times
are only reported. Gloo never uses TLS. Rounds under a slack can overlap, and so take less than the limit's round trip.
"""

import argparse
import contextlib
import dataclasses
import datetime
import math
import sys
from pathlib import Path
from typing import Any

from benchmarks.all_reduce.team import team
from benchmarks.support import processes
from benchmarks.support.namespaces import Namespaces, namespaces
from benchmarks.support.processes import number
from benchmarks.support.table import finish, show
from launch.hosts.certificates import Authority
from peers.bus.redis.tls import Access
from tests.support.secured import tls_server

SYSTEMS = ("all_reduce", "direct", "gloo")
BAR_ROUND_TRIPS, BAR_BYTES = 4, 1.2
GLOO_FROM_MS = 40
# The rounds that end before the clock starts, in which TCP opens its windows.
WARM = 2
# By default a series has as many rounds as take this long at the bar, within the bounds.
SERIES_S, MIN_ROUNDS, MAX_ROUNDS = 3.0, 4, 40


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.all_reduce.cities", description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--ms", type=number(0), nargs="+", default=[1, 40, 150, 300], help="the round trips")
    add("--weights", type=processes.at_least(1), nargs="+", default=[1000, 100_000, 10_000_000])
    add("--systems", nargs="+", choices=SYSTEMS, default=["all_reduce", "gloo"])
    add("--slack", type=processes.at_least(0), nargs="+", default=[0, 2], help="of the all-reduce")
    add("--workers", type=processes.at_least(2), default=4)
    add("--mbit", type=number(1), default=200, help="the rate of each host's link")
    add("--loss", type=number(0, 100), default=0, metavar="PERCENT", help="of the packets between two hosts, each way")
    add("--seed", type=processes.at_least(0), default=0, help="of the loss")
    add("--tls", action="store_true", help="reach every Redis by TLS")
    add("--congestion", metavar="NAME", help="TCP's congestion control, such as cubic; by default the machine's")
    add("--far", type=number(0), metavar="MS", help="the round trip between the last host and the others")
    add("--thin", type=number(1), metavar="MBIT", help="the rate of the last host's link")
    add("--closed", action="store_true", help="the last host accepts no connection, and uses the first one's Redis")
    add("--shares", type=number(0), nargs="+", help="each worker's `share` of the all-reduce's chunks")
    add("--rounds", type=processes.at_least(1), help=f"that are timed; by default {MIN_ROUNDS} to {MAX_ROUNDS}")
    add("--checkout", type=Path, help="measure the package `peers` of this folder")
    options = parser.parse_args()

    if options.far is not None and options.far < max(options.ms):
        parser.error(f"--far: expected at least the {max(options.ms):g} of --ms, but got {options.far:g}")
    if options.shares and (len(options.shares) != options.workers or not any(options.shares)):
        parser.error(f"--shares: expected one for each of the {options.workers} workers, and not all 0")
    if options.closed and "gloo" in options.systems:
        parser.error("--closed: Gloo needs an open port on each host; add --systems all_reduce")
    if options.checkout and not (options.checkout / "peers" / "averaging.py").is_file():
        parser.error(f"--checkout: there is no peers/averaging.py in {options.checkout}")
    if options.tls and tls_server() is None:
        parser.error("--tls: there is no redis-server >= 7 with TLS on PATH (apt install redis-server)")
    return options


def transfer_s(options: argparse.Namespace, weights: int) -> float:
    """The time of the slowest link. A worker sends the chunks that it does not own, and its own to all the others."""
    shares = options.shares or [1.0] * options.workers
    rates_mbit = [options.mbit] * (options.workers - 1) + [options.thin or options.mbit]
    models = [1 + (options.workers - 2) * share / sum(shares) for share in shares]
    return max(count * weights * 32 / (mbit * 1e6) for count, mbit in zip(models, rates_mbit, strict=True))


def set_links(wire: Namespaces, options: argparse.Namespace, round_trip_ms: float) -> None:
    wire.shape(options.mbit)
    wire.spread(round_trip_ms, options.loss / 100)
    last = wire.count - 1
    wire.change(last, mbit=options.thin or options.mbit, is_closed=options.closed)
    if options.far is not None:
        wire.change(last, delay_ms=options.far / 2 - round_trip_ms / 4)


def certify(wire: Namespaces, folder: Path) -> Access:
    """Write one certificate for all servers and workers."""
    authority = Authority("benchmark", 1, datetime.datetime.now(datetime.UTC))
    certificate, key = authority.issue("host", [wire.address(k) for k in range(wire.count)])
    contents = {"ca": authority.certificate, "certificate": certificate, "key": key}
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    return Access(**{name: str(folder / name) for name in contents})


def round_s(wire: Namespaces, options: argparse.Namespace, system: str, slack: int, weights: int, rounds: int) -> float:
    """The time of one system's round, in the steady state."""
    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        tls = certify(wire, folder) if options.tls else None
        urls = []
        for k in range(0 if system == "gloo" else wire.count):
            # The same program with and without TLS, so that the times compare.
            place = folder / f"redis{k}", wire.address(k), wire.prefix(k)
            server = processes.redis_server(*place, tls=tls, program=tls_server())
            urls.append(stack.enter_context(server).url)
        if options.closed:
            urls[-1] = urls[0]

        common: dict[str, Any] = {"slack": slack}
        if tls is not None:
            common["access"] = dataclasses.asdict(tls)
        arguments = [common] * wire.count
        if options.shares and system == "all_reduce":
            arguments = [common | {"share": share} for share in options.shares]

        workers = team(system, wire.count, weights, folder, urls, wire, arguments=arguments, checkout=options.checkout)
        # Rounds that overlap may end in bursts of `slack`, so only whole bursts are timed.
        burst = max(slack, 1)
        return stack.enter_context(workers).series_s(WARM + slack, math.ceil(rounds / burst) * burst)


def main() -> int:
    options = parse()
    processes.end_tidily()
    reduces = {f"slack {slack}": ("all_reduce", slack) for slack in options.slack if "all_reduce" in options.systems}
    columns = reduces | {system: (system, 0) for system in options.systems if system != "all_reduce"}

    rows, bars = [], []
    with namespaces(options.workers, is_distant=True, seed=options.seed) as wire:
        if options.congestion:
            wire.use_congestion_control(options.congestion)
        for ms in options.ms:
            set_links(wire, options, ms)
            longest_ms = options.far or ms
            for weights in options.weights:
                limit_s = longest_ms / 1000 + transfer_s(options, weights)
                bar_s = BAR_ROUND_TRIPS * longest_ms / 1000 + BAR_BYTES * transfer_s(options, weights)
                rounds = options.rounds or min(max(round(SERIES_S / bar_s), MIN_ROUNDS), MAX_ROUNDS)
                cell, took_s = f"{ms:g} ms, {weights:,} weights", {}
                for column, (system, slack) in columns.items():
                    took_s[column] = round_s(wire, options, system, slack, weights, rounds)
                    print(f"{cell}, {column}: {took_s[column]:.3f} s (bar {bar_s:.3f})", flush=True)
                rows.append({"ms": ms, "weights": weights, "limit": limit_s, "bar": bar_s, **took_s})

                limits = {"the bar": bar_s}
                if "gloo" in took_s and longest_ms >= GLOO_FROM_MS:
                    limits["Gloo"] = took_s["gloo"]
                if not options.loss and not options.tls:
                    ratios = {f"{one} over {name}": took_s[one] / s for one in reduces for name, s in limits.items()}
                    bars += [(f"{cell}: {label}", ratio, 1.0, ratio <= 1) for label, ratio in ratios.items()]

    show(f"seconds of a round of {options.workers} workers at {options.mbit:g} Mbit/s", rows)
    chosen = vars(options) | {"checkout": options.checkout and str(options.checkout)}
    return finish("all_reduce.cities", bars, {"options": chosen, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
