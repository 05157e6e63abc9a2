"""The start of many workers on one machine: seconds to the first step of all, and their memory.

    python -m benchmarks.resources.startup [--workers 1 8 32] [--only default isolated]

Each run is `python -m launch local smoke`: with `--isolated` every worker loads the libraries and the data itself, and
by default one process loads them once and all workers are its forks. The seconds are those from the command to the
moment at which the last worker has trained its first step. The memory is that of all processes of the run together, the
Redis servers and the launcher included, while all workers train: the largest of some readings. It is the proportional
set size (PSS), in which a page that n processes share counts for each with an n-th.
"""

import argparse
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.support.processes import check, end_tidily, new_folder, running
from benchmarks.support.table import finish, show

GIB = 2**30
# The bars are for this number of workers.
MANY, START_S, MEMORY_GIB = 32, 20.0, 6.0
WAYS = {"default": [], "isolated": ["--isolated"]}
# The classifier of the metrics is in the cache after the first run; a run ends only when it has been measured.
SETTINGS = ("run.log_every=1", "run.steps=1000000")
POLL_S, READINGS, READING_S = 0.05, 5, 1.0
DEADLINE_S = 600.0


def descendants(pid: int) -> list[int]:
    """A process and all processes below it."""
    found = [pid]
    for one in found:
        for children in Path(f"/proc/{one}/task").glob("*/children"):
            try:
                found += map(int, children.read_text().split())
            except OSError:
                continue  # The thread has ended.
    return found


def memory_bytes(pids: Sequence[int]) -> int:
    """The proportional set size of all these processes together."""
    total = 0
    for pid in pids:
        try:
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        except OSError:
            continue  # The process has ended.
        total += sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))
    return total


def measure(workers: int, options: Sequence[str], readings: int) -> dict[str, float]:
    """Start a run, and end it when all workers train; returns the seconds and the memory."""
    with new_folder() as folder:
        run, log = folder / "run", folder / "log.txt"
        settings = [word for setting in SETTINGS for word in ("--set", setting)]
        command = [sys.executable, "-m", "launch", "local", "smoke", "--workers", str(workers), "--out", str(run)]
        began = time.monotonic()
        with running([*command, *settings, *options], log) as launcher:
            missing = [run / f"w{number}" / "stats.jsonl" for number in range(workers)]
            while missing := [path for path in missing if not path.exists() or not path.stat().st_size]:
                check(launcher, "the launcher", log)
                if time.monotonic() > began + DEADLINE_S:
                    sys.exit(f"{len(missing)} of {workers} workers do not train:\n{log.read_text()[-3000:]}")
                time.sleep(POLL_S)
            seconds = time.monotonic() - began
            most = 0
            for _ in range(readings):
                most = max(most, memory_bytes(descendants(launcher.pid)))
                time.sleep(READING_S)
            check(launcher, "the launcher", log)
            # The first signal lets the workers agree on a last step, the second ends them at once.
            for _ in range(2):
                launcher.send_signal(signal.SIGTERM)
                time.sleep(POLL_S)
            try:
                launcher.wait(30)
            except subprocess.TimeoutExpired:
                sys.exit(f"the launcher does not end:\n{log.read_text()[-3000:]}")
    return {"seconds": seconds, "memory_gib": most / GIB}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 8, MANY], metavar="N")
    parser.add_argument("--only", nargs="+", choices=WAYS, default=list(WAYS), help="which way of starting")
    parser.add_argument("--readings", type=int, default=READINGS, help="of the memory, one a second")
    arguments = parser.parse_args()
    end_tidily()
    # The first run fills the cache of the metrics, whose classifier is trained once on a machine.
    measure(1, [], 0)
    rows, bars = [], []
    for workers in arguments.workers:
        for way in arguments.only:
            found = measure(workers, WAYS[way], arguments.readings)
            rows.append({"workers": workers, "start": way, **found})
            print(f"{workers} workers, {way}: done", flush=True)
            if workers == MANY and way == "default":
                for name, limit in (("seconds", START_S), ("memory_gib", MEMORY_GIB)):
                    bars.append((f"{MANY} workers: {name}", round(found[name], 2), limit, found[name] <= limit))
    show("From the command to the first step of all workers, and the memory of the run", rows)
    return finish("resources.startup", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
