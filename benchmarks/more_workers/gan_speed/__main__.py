"""A GAN at 64 pixels: one worker, four that exchange parts of their updates under SSP, and DDP.

python -m benchmarks.more_workers.gan_speed --plot docs/gan-speed.png        the tables and the plot of the stored races
python -m benchmarks.more_workers.gan_speed --data DIR --results new.jsonl   race in simulated time, on class folders
python -m benchmarks.more_workers.gan_speed --data DIR --real CHECK          real processes; needs root
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from pathlib import Path

import torch

from benchmarks.more_workers.gan_speed import real, results
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.runs import CONTESTANTS, RACE, TUNED_ALONE, race, settings_of, values_of
from benchmarks.support.namespaces import refuse_unless_possible
from degan.utils.allocator import reuse_large_blocks


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path)
    parser.add_argument("--results", type=Path, help="the file to which races are added; default: the stored ones")
    parser.add_argument("--seeds", type=int, nargs="+", default=[21, 22, 23])
    parser.add_argument("--only", nargs="+", choices=CONTESTANTS, default=list(RACE))
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a setting for all contestants")
    parser.add_argument("--steps", type=int, help="for all contestants")
    parser.add_argument("--samples", type=int, default=512, help="that are measured")
    parser.add_argument("--real", choices=("wall-time", "useful-steps", "ddp"))
    parser.add_argument(
        "--machines", nargs="+", choices=real.MACHINES, default=list(real.MACHINES), help="of --real useful-steps"
    )
    parser.add_argument("--seconds", type=float, default=60, help="of each real run")
    parser.add_argument("--plot", type=Path, help="needs matplotlib")
    parser.add_argument("--out", type=Path, default=Path("runs/gan-speed"), help="for samples and the steps' times")
    options = parser.parse_args()
    if options.real in ("wall-time", "ddp") and not options.data:
        parser.error(f"--real {options.real} needs --data")
    if options.data and not options.real and not options.results:
        parser.error("--data needs --results")
    return options


def real_rows(options: argparse.Namespace) -> Iterator[results.Row]:
    refuse_unless_possible()
    if options.real == "useful-steps":
        yield from real.useful_steps(options.seconds, options.machines)
    elif options.real == "ddp":
        yield from real.ddp(options.data, options.steps or 10)
    else:
        judge = Judge(settings_of(options.data, {}), options.samples)
        for seed in options.seeds:
            yield from real.wall_time(options.data, seed, options.seconds, judge, options.out)


def simulated_rows(options: argparse.Namespace) -> Iterator[results.Row]:
    given = values_of(options.set)
    chosen = {}
    for name in options.only:
        one = CONTESTANTS[name]
        tuned = TUNED_ALONE.get(options.data.name, {}) if name == "alone" else {}
        chosen[name] = one._replace(values=one.values | tuned | given, steps=options.steps or one.steps)

    judge = Judge(settings_of(options.data, chosen[options.only[0]].values), options.samples)
    for seed in options.seeds:
        yield from race(options.data, seed, chosen, judge, options.out)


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
    print(results.table(rows, results.SERIES), results.table(rows, results.VARIANTS), sep="\n\n")
    if options.plot:
        results.plot(rows, options.plot)


if __name__ == "__main__":
    main()
