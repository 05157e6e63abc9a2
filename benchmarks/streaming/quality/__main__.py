"""What waiting costs: quality over time for four workers of unequal speed on a slow link, in simulated time.

    python -m benchmarks.streaming.quality                 print the tables of the stored runs
    python -m benchmarks.streaming.quality --data DATA     first make the runs that --results lacks

DATA has MNIST/raw. All runs take about 15 CPU-minutes. Every finished run is a line of `--results`,
so the command can be stopped and started again.
"""

import argparse
import functools
import sys
from pathlib import Path

from benchmarks.streaming.quality import report
from benchmarks.streaming.quality.simulation import simulate
from benchmarks.streaming.quality.study import MODELS, SEARCHES, SEEDS, STREAM, MissingRun, Study
from benchmarks.streaming.quality.tasks import Digits, Task
from benchmarks.streaming.quality.text import Text

RESULTS = Path(__file__).resolve().parents[1] / "results" / "streaming-quality.jsonl"


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.streaming.quality",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--data", type=Path)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--plot", type=Path, metavar="SVG", help="draw the curves into this file")
    parser.add_argument("--trial", type=int, metavar="PASSES", help="short runs; stores nothing")
    options = parser.parse_args(argv)
    if options.data and not (options.data / "MNIST" / "raw").is_dir():
        parser.error(f"--data: there is no MNIST/raw in {options.data}")
    if options.trial and not options.data:
        parser.error("--trial needs --data")
    if options.plot and options.plot.suffix != ".svg":
        parser.error(f"--plot: expected a name that ends in .svg, but got {options.plot}")

    @functools.cache
    def task_of(model: str) -> Task:
        return Text() if model == "text" else Digits(options.data)

    if options.trial:
        for model in MODELS:
            setting = SEARCHES[model][STREAM].first
            run = task_of(model), setting, SEEDS[0], options.trial * setting.period
            print(f"{model}: {simulate(*run).curve[-1]:.4f}", flush=True)
        return 0

    try:
        study = Study(options.results, task_of if options.data else None)
        for table in report.TABLES:
            print(table(study), flush=True)
        if options.plot:
            options.plot.write_text(report.plot(study), encoding="utf-8")
    except MissingRun as error:
        parser.error(f"{error}; add --data to make it")
    except OSError as error:
        parser.error(str(error))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
