"""FedAvg against FedNova by the clock, with Adam, where one of three sites has a twentieth of the speed.

The arena simulates the time, so the results do not depend on the machine's load. Each value is the mean accuracy of
the last ten of twenty rounds, on 360 held-out digits.
"""

import argparse
import csv
import json
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.support.table import finish, show

SITES, ROUNDS, ROUND_S, STEPS_PER_S, SLOWER = 3, 20, 3, 60, 20
# The slow site's share of the data, and whether the sites' classes differ.
STUDIES = {
    "the slow site has 3/4 of the data": (0.74, False),
    "the same, and the sites' classes differ": (0.74, True),
    "equal sizes, and the sites' classes differ": (1 / 3, True),
}
# The split `classes` deals by label, so a training label is 10 * site + digit, and the logits repeat for each site.
CODE = """\
import numpy as np
from sklearn.datasets import load_digits
from torch import nn

def dataset(part):
    digits, random = load_digits(), np.random.default_rng(3)
    order = random.permutation(len(digits.target))
    x, y = (digits.data[order] / 8 - 1).astype("f"), digits.target[order]
    if part == "test":
        return x[:360], y[:360]
    x, y = x[360:], y[360:]
    rank = np.argsort(np.argsort(y + random.normal(0, 1.5, len(y)))) if {is_skewed} else np.arange(len(y))
    slow = int({share} * len(y))
    site = np.where(rank < slow, 0, 1 + (rank - slow) * ({sites} - 1) // (len(y) - slow))
    for digit in range(10):  # Every label must occur.
        site[np.flatnonzero(y == digit)[:{sites}]] = range({sites})
    return x, 10 * site + y

class Net(nn.Sequential):
    def forward(self, x):
        return super().forward(x).repeat(1, {sites})

def classifier():
    return Net(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
"""


def measure(folder: Path, share: float, is_skewed: bool, seeds: int, rounds: int) -> dict[str, list[float]]:
    """By algorithm, the accuracy of each seed."""
    groups = [list(range(10 * site, 10 * site + 10)) for site in range(SITES)]
    task = {
        "name": "recipe",
        "peers": SITES,
        "device": "cpu",
        "data": {"name": "own", "batch_size": 16, "split": {"kind": "classes", "groups": groups}},
        "classifier": {"name": "own"},
        "mode": {"name": "federated", "local_time_s": ROUND_S, "fraction": 1},
        "run": {"steps": rounds},
    }
    (folder / "task.yaml").write_text(json.dumps(task))
    (folder / "task.py").write_text(CODE.format(share=share, is_skewed=is_skewed, sites=SITES))
    (folder / "trace.csv").write_text(f"worker,time,speed,bandwidth,delay,up\n0,0,{STEPS_PER_S / SLOWER},,,\n")

    steps = rounds * ROUND_S * STEPS_PER_S
    words = [folder / "task.py", "fedavg", "fednova", "--task", folder / "task.yaml", "--trace", folder / "trace.csv"]
    words += ["--speed", STEPS_PER_S, "--steps", steps, "--seeds", seeds, "--rates", 1, "--points", rounds]
    words += ["--at-once", 1, "--out", folder / "arena"]
    subprocess.run([sys.executable, "-m", "degan", "arena", *map(str, words)], check=True, stdout=subprocess.DEVNULL)

    curves = defaultdict(lambda: defaultdict(list))
    with open(folder / "arena" / "arena.csv", newline="") as file:
        for row in csv.DictReader(file):
            curves[row["algorithm"]][row["seed"]].append(100 * float(row["accuracy"]))
    return {
        name: [statistics.fmean(curve[-rounds // 2 :]) for curve in curves[name].values()]
        for name in ("fedavg", "fednova")
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args()

    rows = []
    for title, study in STUDIES.items():
        with tempfile.TemporaryDirectory(prefix="degan-recipe-") as folder:
            found = measure(Path(folder), *study, options.seeds, options.rounds)
        cells = {
            name: f"{statistics.median(one):.1f} ({min(one):.1f} to {max(one):.1f})" for name, one in found.items()
        }
        rows.append({"study": title, **cells})
        print(rows[-1], flush=True)
    show(f"Accuracy in %, median and range of {options.seeds} seeds", rows)
    return finish("federated.slow_site", [], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
