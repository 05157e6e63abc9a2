"""How time and memory of the arena grow with the number of workers; each run is a process of its own."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.table import finish, show

WORKERS = 10, 100, 1000
MARGIN = 1.1


def measured(algorithm: str, workers: int, data: str, steps: int) -> dict:
    """The seconds of the processor, and the most memory, of one run."""
    with tempfile.TemporaryDirectory() as folder:
        words = f"{algorithm} --task mnist --workers {workers} --steps {steps} --seeds 1 --rates 1 --at-once 1".split()
        command = [sys.executable, "-m", "degan.arena", *words, "--root", data, "--out", folder]
        _, status, used = os.wait4(subprocess.Popen(command, stdout=subprocess.DEVNULL).pid, 0)
    assert status == 0, command
    seconds = used.ru_utime + used.ru_stime
    return {"algorithm": algorithm, "workers": workers, "CPU s": seconds, "MB": used.ru_maxrss * 1024 / 1e6}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", required=True, help="the folder that holds MNIST/raw")
    parser.add_argument("--steps", type=int, default=100, help="batches of each worker")
    parser.add_argument("--workers", type=int, nargs="+", default=WORKERS, help="the bar compares the last two")
    words = parser.parse_args()
    rows, bars = [], []
    for algorithm in ("dpsgd", "fedavg"):
        rows += [measured(algorithm, workers, words.data, words.steps) for workers in words.workers]
        if len(words.workers) > 1:
            growth, factor = (rows[-1][key] / rows[-2][key] for key in ("CPU s", "workers"))
            limit = MARGIN * factor
            bars.append((f"{algorithm}: time of {factor:g} times the workers", growth, limit, growth <= limit))
    show(f"One simulated run of {words.steps} batches a worker", rows)
    return finish("arena", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
