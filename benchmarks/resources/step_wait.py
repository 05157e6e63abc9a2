"""How long a script with `steps=1` waits between two steps: `python -m benchmarks.resources.step_wait`.

Two workers train a model with an EMA in partial exchange. A step changes all weights, and sleeps for the rest of its
time, as a host does while its GPU computes; so a core is spare. The figures are medians of the slower worker's steps.
On the simulated device the host also does the device's share of the work, and bytes and waits are counted.

The CPU time is that of the script's thread and the worker's between two steps. A busy machine changes it less.
"""

import argparse
import contextlib
import statistics
import sys
from pathlib import Path

from benchmarks.resources import script_runs
from benchmarks.support import processes
from benchmarks.support.table import finish, show

LIMIT_MS = 15.0
# So many of the first and the last steps are checked more closely, and do not count.
FIRST, LAST = 36, 16
SETTINGS = ["mode.parts=4", "mode.slack=2", "mode.codec=sign", "bus.keep_result_h=0"]

SCRIPT = """\
import copy, json, os, sys, threading, time
import torch
from torch import nn
import degan
sys.path.append({root!r})
from tests.support import fake_device

out, width, steps, step_s, dtype = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]), sys.argv[5]
device = fake_device.install() if {device!r} == "simulated" else torch.device({device!r})
torch.manual_seed(int(os.environ["DEGAN_WORKER"]))
torch.set_num_threads(1)
model = nn.Sequential(*(nn.Linear(2 * width, 2 * width) for _ in range(53))).to(device, getattr(torch, dtype))
ema = copy.deepcopy(model).requires_grad_(False)
updates = [torch.randn(one.shape).to(device, one.dtype) for one in model[0].parameters()] * len(model)

def now():
    worker = next(one for one in threading.enumerate() if one.name == "degan-worker")
    cpu_s = time.thread_time() + time.clock_gettime(time.pthread_getcpuclockid(worker.ident))
    return dict(fake_device.totals(), cpu_s=cpu_s)

pauses, before = [], None
for step in degan.rounds(model, samples=1, over=range(steps), steps=1, ema=ema):
    began_s = time.monotonic()
    if before is not None:
        pauses.append({{key: value - before.get(key, 0) for key, value in now().items()}} | dict(s=began_s - ended_s))
    for weight, average, update in zip(model.parameters(), ema.parameters(), updates):
        weight.data.add_(update, alpha=1e-4)
        average.lerp_(weight.data, 0.01)
    time.sleep(max(0, began_s + step_s - time.monotonic()))
    before, ended_s = now(), time.monotonic()

with open(f"{{out}}/{{os.environ['DEGAN_WORKER']}}.json", "w") as file:
    json.dump(dict(values=sum(one.numel() for one in model.parameters()), pauses=pauses), file)
"""
COLUMNS = {
    "waiting, ms": ("s", 1e3),
    "CPU, ms": ("cpu_s", 1e3),
    "to the host, MB": ("bytes_to_host", 1e-6),
    "to the device, MB": ("bytes_to_device", 1e-6),
    "host waits": ("wait", 1),
}


def measure(options: argparse.Namespace, device: str) -> tuple[int, dict[str, float]]:
    """The number of weights, and the slower worker's figures."""
    source = SCRIPT.format(root=str(Path(__file__).parents[2]), device=device)
    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        urls = [stack.enter_context(processes.redis_server(folder / f"r{n}")).url for n in range(script_runs.WORKERS)]
        found = script_runs.run(folder, options, [urls] * len(urls), "partial_exchange", options.step_s, source)

    rows = []
    for worker in found:
        pauses = worker["pauses"][FIRST:-LAST]
        row = {
            column: factor * statistics.median(one.get(key, 0) for one in pauses)
            for column, (key, factor) in COLUMNS.items()
        }
        rows.append(row | {"mean waiting, ms": 1e3 * statistics.mean(one["s"] for one in pauses)})
    return found[0]["values"], max(rows, key=lambda row: row["waiting, ms"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    script_runs.add_options(parser, millions=25.0, passes=85)
    parser.add_argument("--step-s", type=float, default=0.3)
    parser.add_argument("--devices", nargs="+", default=["cpu", "simulated"], help="also cuda or mps")
    options = parser.parse_args()
    if options.passes < FIRST + LAST + 2:
        parser.error(f"--passes: expected at least {FIRST + LAST + 2}")
    options.set = [*SETTINGS, *options.set]
    processes.end_tidily()

    rows, bars = [], []
    for device in options.devices:
        values, row = measure(options, device)
        rows.append({"device": device} | row)
        if device != "simulated":
            bars.append((f"waiting on {device}, ms", row["waiting, ms"], LIMIT_MS, row["waiting, ms"] <= LIMIT_MS))
    show(f"{values:,} weights and their EMA, between two steps", rows)
    return finish("resources.step_wait", bars, {"values": values, "settings": options.set, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
