"""The bytes of an exact mean, by the number of workers: `python -m benchmarks.all_reduce.traffic`.

Each worker has its own Redis. Figures are per worker and round, in M, the vector's bytes in float32. `received` and
`sent` are what the busiest worker reports. The outside counter is `total_net_output_bytes` of the Redis servers, which
includes the protocol, the votes and the leases: all that one node sends, a worker receives. The reference is the least
that any all-reduce receives, 2 (n - 1) / n.
"""

import argparse
import contextlib
import statistics
import sys

import redis

from benchmarks.all_reduce.team import team
from benchmarks.support import processes
from benchmarks.support.table import finish, show

ROUTES = ("all_reduce", "direct")
MAX_RECEIVED = 2.1
# How far degan's counts may be from Redis's, as a share of these.
MAX_MISCOUNT = 0.05


def measure(route: str, workers: int, values: int, rounds: int) -> dict[str, float]:
    """The traffic of a round after the first."""
    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        urls = [stack.enter_context(processes.redis_server(folder / f"redis{k}")).url for k in range(workers)]
        servers = [stack.enter_context(redis.Redis.from_url(url)) for url in urls]
        group = stack.enter_context(team(route, workers, values, folder, urls))

        def totals() -> list[dict[str, int]]:
            outputs = [server.info("stats")["total_net_output_bytes"] for server in servers]
            return [counts | {"output": output} for counts, output in zip(group.counts(), outputs, strict=True)]

        group.round_s()
        before = totals()
        for _ in range(rounds):
            group.round_s()
        after = totals()

    def each(key: str) -> list[float]:
        return [(late[key] - early[key]) / (4 * values * rounds) for early, late in zip(before, after, strict=True)]

    return {
        "received": max(each("received")),
        "sent": max(each("sent")),
        "Redis, mean": statistics.mean(each("output")),
        "Redis, busiest": max(each("output")),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=processes.at_least(2), nargs="+", default=[4, 16, 32])
    parser.add_argument("--values", type=processes.at_least(1), default=1_000_000)
    parser.add_argument("--rounds", type=processes.at_least(1), default=3)
    parser.add_argument("--routes", nargs="+", choices=ROUTES, default=ROUTES)
    options = parser.parse_args()
    processes.end_tidily()

    rows, bars = [], []
    for route in options.routes:
        for workers in options.workers:
            found = measure(route, workers, options.values, options.rounds)
            rows.append({"route": route, "workers": workers, **found, "least": 2 * (workers - 1) / workers})

            name = f"{route}, {workers} workers"
            if route == "all_reduce":
                most = max(found["received"], found["Redis, mean"])
                bars.append((f"{name}: received M", most, MAX_RECEIVED, most <= MAX_RECEIVED))
            pairs = ("received", "Redis, mean"), ("sent", "Redis, busiest")
            miscount = max(abs(found[own] / found[outside] - 1) for own, outside in pairs)
            bars.append((f"{name}: counts apart from Redis's", miscount, MAX_MISCOUNT, miscount <= MAX_MISCOUNT))
    show(f"M per worker for a mean of {options.values:,} values", rows)
    return finish("all_reduce.traffic", bars, {"values": options.values, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
