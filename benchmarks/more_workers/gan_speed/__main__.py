"""A GAN at 64 pixels on one, two, four and eight machines, and with DDP.

python -m benchmarks.more_workers.gan_speed --plot docs/gan-speed.png        the table and the plot of the stored races
python -m benchmarks.more_workers.gan_speed --data DIR --results new.jsonl   race in simulated time, on class folders
python -m benchmarks.more_workers.gan_speed --data DIR --real CHECK          real processes; needs root
"""

import argparse
import json
from collections.abc import Iterator
from pathlib import Path

import torch

from benchmarks.more_workers.gan_speed import real, results, runs
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.reference import fixed_settings
from benchmarks.support.namespaces import refuse_unless_possible
from degan.utils.allocator import reuse_large_blocks

REAL_MINUTES = 10


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path)
    parser.add_argument("--results", type=Path, help="the file to which races are added; default: the stored ones")
    parser.add_argument("--seeds", type=int, nargs="+", default=[33, 34])
    parser.add_argument("--only", nargs="+", choices=runs.CONTESTANTS, default=list(runs.CONTESTANTS))
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a setting for all contestants")
    parser.add_argument("--minutes", type=float, help="for all contestants, or of each real run")
    parser.add_argument("--points", type=int, default=8, help="evenly spaced measurements")
    parser.add_argument("--samples", type=int, default=512, help="that are measured")
    parser.add_argument("--real", choices=("wall-time", "useful-steps", "ddp"))
    parser.add_argument(
        "--machines", nargs="+", choices=real.MACHINES, default=list(real.MACHINES), help="of --real useful-steps"
    )
    parser.add_argument("--steps", type=int, default=10, help="of --real ddp")
    parser.add_argument("--plot", type=Path, help="needs matplotlib")
    parser.add_argument("--out", type=Path, default=Path("runs/gan-speed"), help="for samples")
    options = parser.parse_args()
    if options.real in ("wall-time", "ddp") and not options.data:
        parser.error(f"--real {options.real} needs --data")
    if options.data and not options.real and not options.results:
        parser.error("--data needs --results")
    return options


def real_rows(options: argparse.Namespace) -> Iterator[results.Row]:
    refuse_unless_possible()
    minutes = options.minutes or REAL_MINUTES
    if options.real == "useful-steps":
        yield from real.useful_steps(minutes, options.machines)
    elif options.real == "ddp":
        yield from real.ddp(options.data, options.steps)
    else:
        judge = Judge(fixed_settings(options.data, {}), options.samples)
        for seed in options.seeds:
            yield from real.wall_time(options.data, seed, minutes, judge, options.out)


def simulated_rows(options: argparse.Namespace) -> Iterator[results.Row]:
    """Also prints each measurement when it is made."""
    judge = None
    for seed in options.seeds:
        for name in options.only:
            contestant = runs.CONTESTANTS[name]
            contestant = contestant._replace(minutes=options.minutes or contestant.minutes)
            settings = runs.settings_of(options.data, contestant, runs.values_of(options.set) | {"seed": seed})
            judge = judge or Judge(settings, options.samples)
            row = {"data": options.data.name, "seed": seed, "name": name, "set": options.set}
            row["plan"] = runs.choices_of(settings)
            print(json.dumps(row), flush=True)

            points = []
            image = options.out / f"{options.data.name}-{name}-{seed}.png"
            for point in runs.points_of(settings, contestant, judge, options.points, image):
                print(json.dumps(point), flush=True)
                points.append(point)
            yield row | {"points": points}


def main() -> None:
    options = arguments()
    torch.set_num_threads(1)
    reuse_large_blocks()
    if options.data:
        options.out.mkdir(parents=True, exist_ok=True)
    if options.real:
        for row in real_rows(options):
            print(json.dumps(row), flush=True)
        return

    for row in simulated_rows(options) if options.data else ():
        with options.results.open("a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)
    rows = results.read(options.results or results.FILE)
    print(results.table(rows))
    if options.plot:
        results.plot(rows, options.plot)


if __name__ == "__main__":
    main()
