"""A secure round against a plain one, and against Flower's SecAgg+, in turns.

    python -m benchmarks.privacy.secure_sum [--flower PYTHON]

Each site is a process with a Redis of its own, the model has 4.24 million values, and nobody trains. The same processes
take plain and secure rounds. Flower runs its own workflow and client mod in one process, without any transport
(`secure_sum_flower.py`), which favours it. The bars are on the processor time of all processes and servers together,
which a busy machine changes least; each is the median of the ratios of neighbouring turns.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

from benchmarks import ROOT
from benchmarks.support import processes
from benchmarks.support.table import finish, show

VALUES = 4_240_320
ROUNDS_A_TURN = 4
MOST_OF_PLAIN, MOST_OF_FLOWER = 3.0, 0.5


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    found.add_argument("--sites", type=int, nargs="+", default=[4, 8])
    found.add_argument("--values", type=int, default=VALUES, help="of the model")
    found.add_argument("--turns", type=int, default=5)
    found.add_argument("--flower", type=Path, default=ROOT / "build/flower/bin/python", metavar="PYTHON")
    found.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    found.add_argument("--urls", nargs="+", help=argparse.SUPPRESS)
    return found


def worker(options: argparse.Namespace) -> None:
    """For each line `plain` or `secure` take a turn of such rounds, and answer with a line."""
    import degan.settings
    from benchmarks.federated.round_worker import Still
    from degan.assemble import build
    from degan.assemble_outgoing import outgoing_of
    from degan.core.runtime.context import Context

    runners, steps = {}, {"plain": 0, "secure": 0}
    for kind in steps:
        mode = {"name": "federated", "fraction": 1.0, "local_steps": 1, "deadline": {"floor_s": 300}}
        values = {"name": kind, "peers": options.urls, "connect_timeout_s": 300, "mode": mode}
        values |= {"data": {"name": "mnist"}, "model": {"name": "mlp"}}
        settings = degan.settings.build(values | ({"privacy": {"secure_sum": "all"}} if kind == "secure" else {}))
        peer_info = {"samples": 100 + options.worker}
        runners[kind] = build(
            Context(
                settings, options.worker, Still(options.values), {}, peer_info, lambda line: None, outgoing_of(settings)
            ),
            before_mask=lambda cohort: None,
        )
        runners[kind].begin([], {}, None)

    for kind in map(str.strip, sys.stdin):
        for turn in range(1, ROUNDS_A_TURN + 1):
            steps[kind] += 1
            runners[kind].step(steps[kind], lambda: None, turn == ROUNDS_A_TURN)
            stats = runners[kind].stats()
            assert stats["answered"] in (None, len(options.urls)) and not stats["void_rounds"], stats
        print(flush=True)
    os._exit(0)


def started(stack: contextlib.ExitStack, *command: object) -> subprocess.Popen[str]:
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": "", "PYTHONSAFEPATH": ""}
    words = list(map(str, command))
    child = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment, cwd=ROOT)
    stack.enter_context(child)
    stack.callback(child.kill)
    return child


def turn(children: list[subprocess.Popen[str]], servers: list[int], kind: str, rounds: int) -> tuple[float, float]:
    """The processor time and the wall time of a round, in seconds."""
    pids = [*servers, *(child.pid for child in children)]
    cpu_s, began_s = sum(map(processes.cpu_s, pids)), time.monotonic()
    for child in children:
        print(kind, file=child.stdin, flush=True)
    if not all(child.stdout.readline() for child in children):
        sys.exit(f"a process of the {kind} rounds has failed")
    return max(1e-3, sum(map(processes.cpu_s, pids)) - cpu_s) / rounds, (time.monotonic() - began_s) / rounds


def measure(sites: int, options: argparse.Namespace) -> dict[str, float]:
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(processes.new_folder())
        servers = [stack.enter_context(processes.redis_server(folder / f"redis{k}", near=True)) for k in range(sites)]
        words = ["--values", options.values, "--urls", *(server.url for server in servers)]
        ours = [
            started(stack, sys.executable, "-m", __spec__.name, "--worker", number, *words) for number in range(sites)
        ]
        pids = [server.pid for server in servers]
        kinds = {kind: (ours, pids, kind, ROUNDS_A_TURN) for kind in ("plain", "secure")}
        if options.flower.exists():
            flower = started(
                stack, options.flower.absolute(), "-m", "benchmarks.privacy.secure_sum_flower", sites, options.values
            )
            kinds["Flower"] = [flower], [], "Flower", 1
        # The first turn starts the processes.
        turns = [{kind: turn(*how) for kind, how in kinds.items()} for _ in range(1 + options.turns)][1:]

    row: dict[str, float] = {"sites": sites}
    row |= {f"{kind}, CPU ms": 1e3 * statistics.median(one[kind][0] for one in turns) for kind in kinds}
    for other in [kind for kind in kinds if kind != "secure"]:
        row[f"secure / {other}"] = statistics.median(one["secure"][0] / one[other][0] for one in turns)
    return row | {"secure / plain, wall": statistics.median(one["secure"][1] / one["plain"][1] for one in turns)}


def main() -> int:
    options = parser().parse_args()
    if options.worker is not None:
        worker(options)
    processes.end_tidily()
    if not options.flower.exists():
        print(f"Flower is left out: there is no {options.flower}")

    rows = [measure(sites, options) for sites in options.sites]
    show(f"A round of {options.values:,} values without training", rows)
    bars = [
        (f"{name}, {row['sites']} sites", round(row[name], 3), limit, row[name] <= limit)
        for row in rows
        for name, limit in (("secure / plain", MOST_OF_PLAIN), ("secure / Flower", MOST_OF_FLOWER))
        if name in row
    ]
    return finish("privacy.secure_sum", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
