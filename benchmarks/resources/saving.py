"""What saving costs, on two workers beside the same script alone: `python -m benchmarks.resources.saving`.

The script fine-tunes all of distilgpt2 with AdamW, one step a pass. Size 0.1 keeps a tenth of its weights, and size 3
pads it with trained ones. A run is stopped by Ctrl-C, and resumed. M is the model's bytes in float32.

Blocked time is the wall time between two passes without the waits for peers; the alone row has `torch.save` instead.
Each pass lasts at least `--pass-s`, as if a GPU computed it. `--against DIR` also runs another checkout of degan.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.support import processes
from benchmarks.support.table import finish, show
from degan.storage.runs.facts import WORK
from degan.storage.runs.lines import read_lines
from launch.placement import checkpoints_of
from launch.processes import ROOT

TIMEOUT_S = 1800.0
# By setup: its settings, and after how many passes it is stopped.
SETUPS = {"defaults": ([], 3), "streaming": (["mode.name=streaming_diloco", "run.checkpoint_every=6"], 7)}

SCRIPT = """\
import json, os, sys, time
import torch, transformers
import degan

folder, size, pass_s, dtype = sys.argv[1], float(sys.argv[2]), float(sys.argv[3]), getattr(torch, sys.argv[4])
worker = os.environ.get("DEGAN_WORKER")

def number(file, key):
    return next(int(line.split()[1]) for line in open(f"/proc/self/{file}") if line.startswith(key))

def note(**fields):
    with open(f"{folder}/{worker}.jsonl", "a") as file:
        print(json.dumps(fields), file=file)

def seconds(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began

load, rounds = transformers.GPT2LMHeadModel.from_pretrained, degan.rounds
imports = number("status", "VmRSS")
model = load("distilbert/distilgpt2")
wanted = round(size * model.num_parameters())
if size < 1:
    del model.transformer.h[1:]
    model.resize_token_embeddings(256)
missing = max(0, wanted - model.num_parameters())
model.padding = torch.nn.ParameterList(0.02 * torch.randn(missing // 64 + 1) for _ in range(64))
for one in model.parameters():
    one.data = one.data.to(dtype, copy=True)
optimiser = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
text = torch.tensor(list(open(os.__file__, "rb").read(8192))).view(-1, 1, 16)[int(worker or 0) :: 2]
with open("/proc/self/clear_refs", "w") as file:
    file.write("5")

ended, read = time.monotonic(), number("io", "rchar")
for index in rounds(model, samples=1, rounds=100 if worker else 2, keep=[optimiser]):
    began = time.monotonic()
    peak = 1024 * (number("status", "VmHWM") - imports)
    note(index=index, gap_s=began - ended, peak_bytes=peak, read_bytes=number("io", "rchar") - read)
    optimiser.zero_grad()
    loss = model(text[index], labels=text[index], use_cache=False).loss
    (loss + sum(one.sum() for one in model.padding)).backward()
    optimiser.step()
    time.sleep(max(0, began + pass_s - time.monotonic()) if worker else 0)
    ended = time.monotonic()

peak = 1024 * (number("status", "VmHWM") - imports)
save_s = [seconds(lambda: torch.save([model.state_dict(), optimiser.state_dict()], f"{folder}/{n}.pt")) for n in "012"]
source, target = torch.ones(model.num_parameters()), torch.ones(model.num_parameters())
copy_s = min(seconds(lambda: target.copy_(source)) for _ in range(5))
note(model_bytes=source.nbytes, peak_bytes=peak, save_s=sorted(save_s)[1], copy_s=copy_s)
"""


def script_words(folder: Path, size: float, options: argparse.Namespace) -> list[str]:
    (folder / "train.py").write_text(SCRIPT, encoding="utf-8")
    return [str(one) for one in (folder / "train.py", folder, size, max(1.0, options.pass_s * size), options.dtype)]


def notes_of(folder: Path, worker: int | None) -> list[dict[str, Any]]:
    return read_lines(path) if (path := folder / f"{worker}.jsonl").exists() else []


def alone(size: float, options: argparse.Namespace) -> dict[str, Any]:
    with processes.new_folder() as folder:
        with processes.running([sys.executable, *script_words(folder, size, options)], folder / "log.txt") as child:
            if child.wait(TIMEOUT_S):
                processes.check(child, "the script", folder / "log.txt")
        return notes_of(folder, None)[-1] | {"disk_bytes": (folder / "0.pt").stat().st_size}


def wait_for(is_done: Callable[[], object], child: subprocess.Popen, log: Path) -> float:
    """Returns the seconds waited."""
    began_s = time.monotonic()
    while not is_done():
        processes.check(child, "degan local", log)
        if time.monotonic() - began_s > TIMEOUT_S:
            sys.exit(f"no progress after {TIMEOUT_S:g} s:\n{log.read_text(errors='replace')[-3000:]}")
        time.sleep(processes.POLL_S)
    return time.monotonic() - began_s


def blocked_s(folder: Path, indices: Sequence[int]) -> float:
    """The median over the workers, and over the gaps before these passes."""
    found = []
    for worker in range(2):
        spent = {one["step"]: one["spent_s"] for one in read_lines(folder / f"run/w{worker}/stats.jsonl")}
        for note in notes_of(folder, worker):
            if note["index"] in indices:
                found.append(note["gap_s"] - sum(one for name, one in spent[note["index"]].items() if name not in WORK))
    return median(found)


def together(size: float, setup: str, checkout: Path, options: argparse.Namespace) -> dict[str, Any]:
    settings, passes = SETUPS[setup]
    with processes.new_folder() as folder:
        script, *arguments = script_words(folder, size, options)
        log, homes = folder / "log.txt", [folder / "run" / f"w{worker}" for worker in range(2)]
        command = ["env", "-C", str(folder), f"PYTHONPATH={checkout}", sys.executable, "-m", "degan", "local"]
        command += ["--out", "run", "--script", script]
        command += [word for one in [*settings, "run.keep_checkpoints=2"] for word in ("--set", one)]

        def is_saved() -> bool:
            return child.poll() is not None or all(max(checkpoints_of(one), default=0) >= passes for one in homes)

        with processes.running([*command, "--", *arguments], log) as child:
            wait_for(lambda: all(len(notes_of(folder, one)) > passes for one in range(2)), child, log)
            child.send_signal(signal.SIGINT)
            began_s = time.monotonic()
            saved_s = wait_for(is_saved, child, log)
            child.wait(TIMEOUT_S)
            stop_s = time.monotonic() - began_s

        newest = list(checkpoints_of(homes[0]).items())[-1]
        found = {
            "saved_s": saved_s if newest[0] >= passes else "never",
            "stop_s": stop_s,
            "pass_s": blocked_s(folder, (3, 4, 5)) if settings else "",
            "save_s": blocked_s(folder, (6,) if settings else (2, 3)),
            "peak_bytes": max(notes_of(folder, one)[passes]["peak_bytes"] for one in range(2)),
            "disk_bytes": sum(map(os.path.getsize, newest[1].iterdir())),
        }
        for worker in range(2):
            (folder / f"{worker}.jsonl").unlink()
        with processes.running([*command, "--resume", "latest", "--", *arguments], log) as child:
            wait_for(lambda: all(notes_of(folder, one) for one in range(2)), child, log)
        first = max((notes_of(folder, one)[0] for one in range(2)), key=lambda note: note["gap_s"])
        return found | {"resume_s": first["gap_s"], "read": first["read_bytes"] / found["disk_bytes"]}


def row(name: str, found: dict[str, Any], model_bytes: int) -> dict[str, Any]:
    titles = {
        "pass_s": "blocked in a pass, s",
        "save_s": "with a save, s",
        "saved_s": "Ctrl-C to saved, s",
        "stop_s": "to the exit, s",
        "resume_s": "resume, s",
        "read": "checkpoints read",
    }
    sizes = {"memory, M": found["peak_bytes"] / model_bytes, "checkpoint, M": found["disk_bytes"] / model_bytes}
    return {"": name} | sizes | {title: found.get(key, "") for key, title in titles.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sizes", type=float, nargs="+", default=[1.0], help="in multiples of distilgpt2")
    parser.add_argument("--setups", nargs="+", choices=list(SETUPS), default=list(SETUPS))
    parser.add_argument("--pass-s", type=float, default=8.0, help="at size 1; it grows with the size")
    parser.add_argument("--dtype", default="float32", choices=["float32", "bfloat16"])
    parser.add_argument("--against", type=Path, metavar="DIR", help="another checkout")
    options = parser.parse_args()
    processes.end_tidily()

    bars, tables = [], {}
    for size in options.sizes:
        plain = alone(size, options)
        rows = tables[str(size)] = [row("alone", plain, plain["model_bytes"])]
        for setup in options.setups:
            found = together(size, setup, ROOT, options)
            rows.append(row(setup, found, plain["model_bytes"]))
            bars.append((f"{size:g}, {setup}: checkpoints read", found["read"], 2.0, found["read"] <= 2.0))
            if found["pass_s"]:
                copies = found["pass_s"] / plain["copy_s"]
                bars.append((f"{size:g}, {setup}: copies of M in a pass", copies, 3.0, copies <= 3.0))
            if options.against:
                other = together(size, setup, options.against.resolve(), options)
                rows.append(row(f"{setup}, {options.against.name}", other, plain["model_bytes"]))
        show(f"M is {plain['model_bytes'] / 1e6:.0f} MB, and one copy takes {plain['copy_s']:.3f} s", rows)
    return finish("resources.saving", bars, {"dtype": options.dtype, "tables": tables})


if __name__ == "__main__":
    sys.exit(main())
