"""What a worker adds to a script's loop: `python -m benchmarks.script_overhead`.

The same script runs plainly and as the only worker of `degan local`, in turn. Both must end with bitwise the same
weights. A pass takes about a second. The ratio is the loop's time over that of its body alone, in the same process, so
that a busy machine changes both alike; the plain script has 1. It counts the exchange, and a checkpoint with Adam's
moments after each pass. The start, which mostly imports torch and starts a Redis, is not in it.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = """\
import hashlib, json, os, sys, time
import torch
from torch import nn
import degan

out, width, steps, passes = sys.argv[1], *map(int, sys.argv[2:])
torch.manual_seed(int(os.environ["SEED"]))
x, y = torch.randn(256, 3, 32, 32), torch.randint(10, (256,))
layers = [nn.Conv2d(3, 32, 3, 2), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 64, 3, 2), nn.ReLU(), nn.Flatten()]
model = nn.Sequential(*layers, nn.Linear(3136, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 10))
optimiser = torch.optim.Adam(model.parameters())

def now():
    return torch.tensor([time.process_time(), time.monotonic()], dtype=torch.float64)

body = 0
for epoch in degan.rounds(model, samples=len(x), rounds=passes, keep=[optimiser]):
    top = now()
    first = first if epoch else top
    for _ in range(steps):
        batch = torch.randperm(256)[:64]
        optimiser.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        optimiser.step()
    body = body + now() - top
loop = now() - first

digest = hashlib.sha256(b"".join(one.numpy().tobytes() for one in model.state_dict().values())).hexdigest()
values = sum(one.numel() for one in model.parameters())
found = {"weights": digest, "values": values, "pass_s": body[0].item() / passes, "ratio": (loop / body).tolist()}
with open(out, "w") as file:
    json.dump(found, file)
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--widths", type=int, nargs="+", default=[32, 512], help="of the hidden layer")
    parser.add_argument("--steps", type=int, default=40, help="of a pass; choose them so that it takes a second")
    parser.add_argument("--passes", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    words = parser.parse_args()
    environment = os.environ | {"OMP_NUM_THREADS": "1", "SEED": str(words.seed)}

    print("| parameters | CPU seconds of a pass | CPU time | elapsed time | plain: CPU time | same weights |")
    print("| --- " * 6 + "|")
    for width in words.widths:
        with tempfile.TemporaryDirectory() as name:
            script, out = Path(name, "train.py"), Path(name, "out.json")
            script.write_text(SCRIPT, encoding="utf-8")
            local = ["-m", "degan", "local", "--workers", "1", "--out", f"{name}/run", "--script", str(script), "--"]
            found = []
            for command in ([str(script)], local):
                given = map(str, (out, width, words.steps, words.passes))
                subprocess.run(
                    [sys.executable, *command, *given], env=environment, check=True, stdout=subprocess.DEVNULL
                )
                found.append(json.loads(out.read_text(encoding="utf-8")))
        plain, worker = found
        ratios = " | ".join(f"{one:.3f}" for one in (*worker["ratio"], plain["ratio"][0]))
        print(f"| {worker['values']:,} | {worker['pass_s']:.2f} | {ratios} | {plain['weights'] == worker['weights']} |")


if __name__ == "__main__":
    main()
