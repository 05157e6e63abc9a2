"""Whether a script's transfer runs behind its next pass: `python -m benchmarks.resources.overlap`.

Two workers in partial exchange run a pass of 3 s each, with a checkpoint after every pass. Each reaches the other's
Redis over a link that needs as long for one pass's bytes. The figure is the time from one pass to the next, over the
time of the pass itself, once the slack is used up. With `mode.slack=0` in the same run, the transfer is in the way.

The model is small by default, so that the figure shows the link, and not the disk that the checkpoints are written to.
"""

import argparse
import contextlib
import copy
import json
import sys
from urllib.parse import urlsplit

from benchmarks.resources import script_runs
from benchmarks.support import processes
from benchmarks.support.table import finish, show
from tests.support.proxy import Network, Weather

LIMIT = 1.1
# The passes before this one do not wait for a transfer, or wait behind the initial weights.
FIRST_COUNTED = 4


def measure(options: argparse.Namespace, bytes_per_s: float) -> tuple[float, float, float]:
    """The slower worker's seconds of a pass, from one pass to the next, and of waiting for its peer in between."""
    with processes.new_folder() as folder, Network() as network, contextlib.ExitStack() as stack:
        near = [stack.enter_context(processes.redis_server(folder / f"r{n}")).url for n in range(script_runs.WORKERS)]
        links = [network.link(urlsplit(url).port or 0, Weather(bytes_per_s=bytes_per_s)) for url in near]
        far = [f"redis://127.0.0.1:{link.port}/0" for link in links]
        peers = [[*far[:worker], near[worker], *far[worker + 1 :]] for worker in range(len(near))]
        found = script_runs.run(folder, options, peers, options.mode, options.pass_s)
        stats = [(folder / f"run/w{worker}/stats.jsonl").read_text().splitlines() for worker in range(len(near))]

    figures = []
    for one, lines in zip(found, stats, strict=True):
        times = one["times"][FIRST_COUNTED:]
        pass_s = sum(end - start for start, end in times[:-1]) / (len(times) - 1)
        waits = [json.loads(line)["wait_s"] for line in lines[FIRST_COUNTED:-1]]
        figures.append((pass_s, (times[-1][0] - times[0][0]) / (len(times) - 1), sum(waits) / len(waits)))
    return max(figures, key=lambda one: one[1] / one[0])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    script_runs.add_options(parser, millions=1.0, passes=14)
    parser.add_argument("--mode", default="partial_exchange")
    parser.add_argument("--pass-s", type=float, default=3.0)
    parser.add_argument("--transfer-s", type=float, default=3.0)
    parser.add_argument(
        "--share", type=float, default=0.125, help="the M that a worker reads in a pass; the default is 1/4 in float16"
    )
    options = parser.parse_args()
    if options.passes < FIRST_COUNTED + 2:
        parser.error(f"--passes: expected at least {FIRST_COUNTED + 2}")
    processes.end_tidily()

    once = copy.copy(options)
    once.passes = 1
    with processes.new_folder() as folder:
        values = script_runs.run(folder, once)[0]["values"]
    bytes_per_s = options.share * 4 * values / options.transfer_s

    blocking = copy.copy(options)
    blocking.set = [*options.set, "mode.slack=0"]
    rows, ratios = [], []
    for name, chosen in (("as set", options), ("slack 0", blocking)):
        pass_s, period_s, wait_s = measure(chosen, bytes_per_s)
        ratios.append(period_s / pass_s)
        seconds = {"pass, s": pass_s, "pass to pass, s": period_s, "waiting, s": wait_s}
        rows.append({"": name} | {column: f"{value:.2f}" for column, value in seconds.items()})
    show(f"{values:,} weights, links of {8e-6 * bytes_per_s:.1f} Mbit/s, {options.transfer_s:g} s a transfer", rows)
    bars = [("pass to pass, over the pass", round(ratios[0], 3), LIMIT, ratios[0] <= LIMIT)]
    return finish("resources.overlap", bars, {"values": values, "settings": options.set, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
