"""The time of a federated round in which nobody trains: degan against Flower over gRPC, in turns.

    python -m benchmarks.federated.round_time [--flower PYTHON]

Each worker is a process. degan's have a Redis each, and reach their own through a unix socket, as in the launcher's
runs. Flower needs other versions of numpy and protobuf, so it has its own environment; without one, degan runs alone.

A figure is the median over the rounds of a run and then over the turns; a ratio is the median of the turns' ratios.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.support import processes
from benchmarks.support.table import finish, show
from tests.support.servers import free_port

SMALL, LARGE = 186_290, 4_240_320
MOST_OF_FLOWER = 0.9
WARM = 3
DEADLINE_S = 600.0


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(
        prog="python -m benchmarks.federated.round_time", description=__doc__.splitlines()[0]
    )
    usual = ROOT / "build" / "flower" / "bin" / "python"
    found.add_argument(
        "--flower", type=Path, metavar="PYTHON", default=usual if usual.exists() else None, help="with flwr 1.42"
    )
    found.add_argument("--turns", type=int, default=3)
    found.add_argument("--rounds", type=int, default=40, help="of a run; a quarter of them with the large vector")
    found.add_argument("--size", type=int, nargs=2, metavar=("WORKERS", "VALUES"), help="measure only this size")
    return found


# --- processes ------------------------------------------------------------------------------------


def run_all(commands: Sequence[Sequence[str]], out: Path, log: Path) -> Any:
    """Run the processes together until all have ended; returns what one of them wrote into `out`."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    with contextlib.ExitStack() as stack:
        output, deadline = stack.enter_context(log.open("wb")), time.monotonic() + DEADLINE_S
        children = []
        for command in commands:
            words = list(map(str, command))
            child = subprocess.Popen(words, stdout=output, stderr=output, env=environment, start_new_session=True)
            stack.callback(child.wait, 10)
            stack.callback(end_all_of, child.pid)
            children.append(child)
        for child in children:
            if child.wait(max(1.0, deadline - time.monotonic())):
                sys.exit(f"{' '.join(map(str, child.args))} ended with {child.returncode}:\n{log.read_text()[-2000:]}")
        return json.loads(out.read_text())


def end_all_of(pid: int) -> None:
    """End a process and all that it has started."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


# --- the systems ----------------------------------------------------------------------------------


def flower_s(python: Path, workers: int, values: int, count: int) -> float:
    """The median time of a round of Flower, in seconds."""
    with processes.new_folder() as folder:
        program, port, out = Path(__file__).with_name("round_flower.py"), free_port(), folder / "out"
        server = [python, program, port, "server", workers, WARM + count, values, out]
        took_s = run_all([server, *[[python, program, port, "client"]] * workers], out, folder / "log")
    return statistics.median(took_s[WARM:])


def federated_s(workers: int, values: int, count: int) -> float:
    """The median time of a federated round of degan, in seconds."""
    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        servers = [processes.redis_server(folder / f"redis{k}", near=True) for k in range(workers)]
        urls = [stack.enter_context(server).url for server in servers]
        program = sys.executable, "-m", "benchmarks.federated.round_worker"
        commands = [[*program, k, values, count, folder / f"{k}.json", *urls] for k in range(workers)]
        leader = run_all(commands, folder / "0.json", folder / "log")

    times = leader.pop("times")
    if leader != {"leader": 0, "answered": workers, "void": 0, "dropped": {}}:
        sys.exit(f"not all workers have answered in all rounds, or something was dropped: {leader}")
    return statistics.median(after - before for before, after in itertools.pairwise(times))


# --- comparisons ----------------------------------------------------------------------------------


def against(
    turns: int, cases: Sequence[tuple[int, int, int]], ours: Callable, theirs: Callable | None
) -> list[dict[str, object]]:
    """Rows of milliseconds a round for each number of workers, of values and of rounds."""
    rows: list[dict[str, object]] = []
    for workers, values, count in cases:
        if theirs is None:
            mine = 1e3 * statistics.median(ours(workers, values, count) for _ in range(turns))
            rows.append({"workers": workers, "values": values, "degan, ms": mine})
            continue

        pairs = []
        for turn in range(turns):
            order = (ours, theirs) if turn % 2 else (theirs, ours)
            found = {system: system(workers, values, count) for system in order}
            pairs.append((found[ours], found[theirs]))
        mine, other = (1e3 * statistics.median(times) for times in zip(*pairs, strict=True))
        ratio = statistics.median(a / b for a, b in pairs)
        row = {"workers": workers, "values": values, "degan, ms": mine, "Flower, ms": other}
        rows.append({**row, "ratio": ratio})
        print(f"{workers} workers, {values:,} values: {ratio:.2f}", flush=True)
    return rows


def main() -> int:
    words = parser().parse_args()
    processes.end_tidily()
    if not words.flower:
        print("Flower is left out: no build/flower, and no --flower PYTHON")

    few = max(WARM + 1, words.rounds // 4)
    cases = [(*words.size, words.rounds)] if words.size else [(4, SMALL, words.rounds), (4, LARGE, few)]
    flower = functools.partial(flower_s, words.flower) if words.flower else None
    rows = against(words.turns, cases, federated_s, flower)
    show("Time of a round without training", rows)

    bars = []
    for row in (row for row in rows if "ratio" in row):
        label = f"time of Flower, {row['workers']} workers, {row['values']:,} values"
        bars.append((label, round(row["ratio"], 3), MOST_OF_FLOWER, row["ratio"] <= MOST_OF_FLOWER))
    return finish("federated.round_time", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
