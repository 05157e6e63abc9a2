"""A script with GPT-2's shapes and AdamW, run plainly or by workers that have a Redis each."""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.support import processes

WORKERS = 2
TIMEOUT_S = 3600.0

SCRIPT = """\
import json, os, sys, time
import torch
from torch import nn
import degan

def kibibytes(key):
    return next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith(key))

def step(model, optimiser):
    optimiser.zero_grad()
    for one in model.parameters():
        one.grad = torch.empty_like(one).uniform_(-1, 1)
    optimiser.step()

out, width, passes, pass_s, dtype = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]), sys.argv[5]
# The first step of an optimiser imports more of torch.
small = nn.Linear(2, 2)
step(small, torch.optim.AdamW(small.parameters()))
rounds = degan.rounds
imports = kibibytes("VmRSS")

block = [(width,)] * 6 + [(width, 3 * width), (3 * width,), (width, width), (width, 4 * width), (4 * width,)]
block += [(4 * width, width)]
shapes = [(50257 * width // 768, width), (1024, width), *block * 12, (width,), (width,)]
model = nn.ParameterList(torch.empty(shape, dtype=getattr(torch, dtype)).uniform_(-0.03, 0.03) for shape in shapes)
optimiser = torch.optim.AdamW(model.parameters(), lr=1e-4)

times = []
for _ in rounds(model, samples=1, rounds=passes, keep=[optimiser]):
    began = time.monotonic()
    step(model, optimiser)
    time.sleep(max(0, began + pass_s - time.monotonic()))
    times.append([began, time.monotonic()])

values = sum(one.numel() for one in model.parameters())
with open(f"{out}/{os.environ.get('DEGAN_WORKER', 0)}.json", "w") as file:
    json.dump({"values": values, "peak_bytes": 1024 * (kibibytes("VmHWM") - imports), "times": times}, file)
"""


def add_options(parser: argparse.ArgumentParser, millions: float, passes: int) -> None:
    parser.add_argument("--millions", type=float, default=millions, help="weights; the model's width is scaled to them")
    parser.add_argument("--passes", type=int, default=passes)
    parser.add_argument("--dtype", default="float32", choices=["float32", "bfloat16"])
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")


def width_of(options: argparse.Namespace) -> int:
    """The width of a model with about `--millions` weights; GPT-2's own 768 for 124."""
    return max(8, 8 * round(768 * (options.millions / 124.4) ** 0.5 / 8))


def run(
    folder: Path,
    options: argparse.Namespace,
    peers: Sequence[Sequence[str]] = (),
    mode: str = "",
    pass_s: float = 0.0,
    source: str = SCRIPT,
) -> list[dict[str, Any]]:
    """Run the script to its end; returns what each process has measured.

    Args:
        folder: an empty folder.
        peers: for each worker, the URLs at which it reaches all nodes; none for the plain script.
        pass_s: the least duration of a pass.
        source: another script with the same arguments.
    """
    script = folder / "train.py"
    script.write_text(source, encoding="utf-8")
    arguments = [str(script), *map(str, (folder, width_of(options), options.passes, pass_s, options.dtype))]
    commands = [] if peers else [[sys.executable, *arguments]]
    for worker, urls in enumerate(peers):
        config = folder / f"w{worker}.yaml"
        settings = {"name": "large", "peers": list(urls), "mode": {"name": mode}, "run": {"steps": options.passes}}
        config.write_text(json.dumps(settings), encoding="utf-8")
        command = [sys.executable, "-m", "degan.worker", str(worker), "--config", str(config)]
        command += [word for setting in options.set for word in ("--set", setting)]
        commands.append([*command, "--out", str(folder / "run"), "--script", arguments[0], "--", *arguments[1:]])

    with contextlib.ExitStack() as stack:
        logs = [folder / f"{number}.txt" for number in range(len(commands))]
        children = [stack.enter_context(processes.running(*one)) for one in zip(commands, logs, strict=True)]
        deadline = time.monotonic() + TIMEOUT_S
        while any(child.poll() != 0 for child in children):
            for child, log in zip(children, logs, strict=True):
                if child.returncode:
                    processes.check(child, f"the script ({mode or 'plain'})", log)
            if time.monotonic() > deadline:
                sys.exit(f"the script ({mode or 'plain'}) has not ended after {TIMEOUT_S:g} s")
            time.sleep(processes.POLL_S)
    return [json.loads((folder / f"{number}.json").read_text(encoding="utf-8")) for number in range(len(children))]
