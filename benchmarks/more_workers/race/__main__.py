"""A GAN at 64 pixels on one, two, four and eight machines, and with DDP, in simulated time.

python -m benchmarks.more_workers.race --data DIR --results new.jsonl    race, on class folders
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import torch

from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.runs import values_of
from benchmarks.more_workers.race import runs
from degan.utils.allocator import reuse_large_blocks


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--results", type=Path, required=True, help="the file to which runs are added")
    parser.add_argument("--seeds", type=int, nargs="+", default=[31, 32])
    parser.add_argument("--only", nargs="+", choices=runs.CONTESTANTS, default=list(runs.CONTESTANTS))
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a setting for all contestants")
    parser.add_argument("--minutes", type=float, help="for all contestants")
    parser.add_argument("--points", type=int, default=8, help="evenly spaced measurements")
    parser.add_argument("--samples", type=int, default=512, help="that are measured")
    parser.add_argument("--out", type=Path, default=Path("runs/race"), help="for samples")
    return parser.parse_args()


def race(options: argparse.Namespace) -> None:
    options.out.mkdir(parents=True, exist_ok=True)
    judge = None
    for seed in options.seeds:
        for name in options.only:
            contestant = runs.CONTESTANTS[name]
            contestant = contestant._replace(minutes=options.minutes or contestant.minutes)
            settings = runs.settings_of(options.data, contestant, values_of(options.set) | {"seed": seed})
            judge = judge or Judge(settings, options.samples)
            row = {"data": options.data.name, "seed": seed, "name": name, "set": options.set}
            row["plan"] = runs.choices_of(settings)
            print(json.dumps(row), flush=True)

            points = []
            image = options.out / f"{options.data.name}-{name}-{seed}.png"
            for point in runs.points_of(settings, contestant, judge, options.points, image):
                print(json.dumps(point), flush=True)
                points.append(point)
            with options.results.open("a", encoding="utf-8") as file:
                print(json.dumps(row | {"points": points}), file=file)


def main() -> None:
    options = arguments()
    torch.set_num_threads(1)
    reuse_large_blocks()
    race(options)


if __name__ == "__main__":
    main()
