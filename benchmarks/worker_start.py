"""The start of one plain worker: the modules and lines that it imports, and its CPU seconds to the first step.

    python benchmarks/worker_start.py [OTHER] [--repeats 3] [--list]

Two workers run `python -m degan.worker` on the experiment `smoke`, which is plain partial exchange. Worker 0 is read
when its first step is in stats.jsonl, so the reading includes the evaluation of step 0. Modules and lines are those of
`degan`, `peers` and `launch`; "others" counts all other modules. The checkout `OTHER` and a bare `import torch`, which
is the floor, are measured in turn with this checkout. The seconds are the median.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.processes import POLL_S, check, end_tidily, new_folder, redis_server, running
from benchmarks.table import finish, show

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("degan", "peers", "launch")
WORKERS = 2
DEADLINE_S = 600.0
READ = """
import json, os, runpy, sys, threading, time

def reading():
    cpu_s = time.process_time()
    return json.dumps([cpu_s, {name: vars(one).get("__file__") for name, one in sys.modules.copy().items() if one}])
"""
FLOOR = READ + "import torch; print(reading())"
# The arguments are the checkout, the worker's folder, and the worker's own.
WORKER = (
    READ
    + """
sys.path[0], folder = sys.argv.pop(1), sys.argv.pop(1)

def watch(stats=folder + "/stats.jsonl"):
    while not (os.path.exists(stats) and os.path.getsize(stats)):
        time.sleep(0.02)
    with open(folder + ".part", "w") as file:
        file.write(reading())
    os.rename(folder + ".part", folder + ".json")

threading.Thread(target=watch, daemon=True).start()
runpy.run_module("degan.worker", run_name="__main__", alter_sys=True)
"""
)


class Start(NamedTuple):
    """A process's CPU time so far, and the file of each module that it has imported."""

    cpu_s: float
    files: dict[str, str | None]

    @property
    def lines(self) -> dict[str, int]:
        """The number of lines of each of the project's modules."""
        own = {name: file for name, file in self.files.items() if file and name.partition(".")[0] in PACKAGES}
        return {name: Path(file).read_bytes().count(b"\n") for name, file in sorted(own.items())}


def floor() -> Start:
    done = subprocess.run([sys.executable, "-c", FLOOR], capture_output=True, check=True, timeout=DEADLINE_S)
    return Start(*json.loads(done.stdout))


def first_step(checkout: Path) -> Start:
    """Run the workers of a checkout until worker 0 has trained a step."""
    with new_folder() as folder, contextlib.ExitStack() as stack:
        run = folder / "run"
        urls = [stack.enter_context(redis_server(folder / f"node{number}")).url for number in range(WORKERS)]
        words = ["--config", str(checkout / "config" / "experiments" / "smoke.yaml"), "--out", str(run)]
        for setting in (f"peers={json.dumps(urls)}", "run.log_every=1", "device=cpu"):
            words += ["--set", setting]

        workers = []
        for number in range(WORKERS):
            command = [sys.executable, "-c", WORKER, str(checkout), str(run / f"w{number}"), str(number), *words]
            log = folder / f"worker{number}.txt"
            workers.append((stack.enter_context(running(command, log)), f"worker {number}", log))

        deadline = time.monotonic() + DEADLINE_S
        while not (run / "w0.json").exists():
            for worker in workers:
                check(*worker)
            if time.monotonic() > deadline:
                sys.exit(f"worker 0 does not train:\n{workers[0][2].read_text()[-3000:]}")
            time.sleep(POLL_S)
        return Start(*json.loads((run / "w0.json").read_text()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("other", nargs="?", type=Path, metavar="OTHER", help="another checkout")
    parser.add_argument("--repeats", type=int, default=3, metavar="N")
    parser.add_argument("--list", action="store_true", help="also list this checkout's modules")
    arguments = parser.parse_args()
    end_tidily()

    checkouts = {"this": ROOT, **({"other": arguments.other.resolve()} if arguments.other else {})}
    # The first run compiles the modules and fills the cache of the metrics.
    for checkout in checkouts.values():
        first_step(checkout)
    starts: dict[str, list[Start]] = {name: [] for name in (*checkouts, "import torch")}
    for _ in range(arguments.repeats):
        for name, found in starts.items():
            found.append(first_step(checkouts[name]) if name in checkouts else floor())

    if arguments.list:
        show("Modules", [{"module": name, "lines": count} for name, count in starts["this"][0].lines.items()])
    rows = []
    for name, found in starts.items():
        lines = found[0].lines
        sizes = {"modules": len(lines), "lines": sum(lines.values()), "others": len(found[0].files) - len(lines)}
        rows.append({"process": name, **sizes, "cpu_s": statistics.median(one.cpu_s for one in found)})
    show("Imports and CPU time up to the first step", rows)
    return finish("worker_start", [], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
