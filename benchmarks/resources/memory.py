"""The peak memory of two workers and their Redis, beside the plain loop: `python -m benchmarks.resources.memory`.

The script has GPT-2's 124 million weights, with random values and gradients, and AdamW. Figures are in M, the model's
bytes in float32. A worker's is its peak resident memory above the imports, from its start to the end of the script.
That of Redis is the peak of `used_memory` above an idle server's. It needs 10 GB of memory and 25 GB of disk.
"""

import argparse
import contextlib
import sys

import redis

from benchmarks.resources import script_runs
from benchmarks.support import processes
from benchmarks.support.table import finish, show

# By mode: how many M a worker may take beyond the plain loop.
EXTRA = {"partial_exchange": 3.0, "federated": 3.0, "diloco": 4.0, "streaming_diloco": 4.0}
REDIS = 1.5


def measure(options: argparse.Namespace, mode: str) -> tuple[list[float], list[float]]:
    """The peaks of the workers and of their servers, in M."""
    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        urls = [stack.enter_context(processes.redis_server(folder / f"r{n}")).url for n in range(script_runs.WORKERS)]
        servers = [stack.enter_context(redis.Redis.from_url(url)) for url in urls]
        idle = [server.info("memory")["used_memory"] for server in servers]
        found = script_runs.run(folder, options, [urls] * len(urls), mode)
        peaks = [server.info("memory")["used_memory_peak"] - one for server, one in zip(servers, idle, strict=True)]
    model_bytes = 4 * found[0]["values"]
    return [one["peak_bytes"] / model_bytes for one in found], [peak / model_bytes for peak in peaks]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    script_runs.add_options(parser, millions=124.4, passes=6)
    parser.add_argument("--modes", nargs="+", default=list(EXTRA), metavar="MODE")
    options = parser.parse_args()
    processes.end_tidily()

    with processes.new_folder() as folder:
        (found,) = script_runs.run(folder, options)
    plain = found["peak_bytes"] / (4 * found["values"])
    rows, bars = [{"": "plain loop", "workers, M": f"{plain:.2f}"}], []
    for mode in options.modes:
        workers, servers = measure(options, mode)
        figures = {"workers, M": workers, "Redis, M": servers}
        rows.append({"": mode} | {name: " / ".join(f"{one:.2f}" for one in each) for name, each in figures.items()})
        extra, limit = max(workers) - plain, EXTRA.get(mode, max(EXTRA.values()))
        bars.append((f"{mode}: M beyond the plain loop", round(extra, 2), limit, extra <= limit))
        bars.append((f"{mode}: M in Redis", round(max(servers), 2), REDIS, max(servers) <= REDIS))
    show(f"{found['values']:,} weights, AdamW, {options.passes} passes", rows)
    return finish("resources.memory", bars, {"values": found["values"], "settings": options.set, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
