"""What cells learn: grids of several sizes, with and without selection, communication and random losses.

    python -m benchmarks.algorithms.cellular --data ROOT [--seeds 1,2,3] [--steps 30] [--rows TEXT]

Perceptrons learn MNIST as in the experiments `mnist-lipizzaner-...`; a generation has 100 batches. Measured are the
best mixture and the best single generator, with as many generations for each grid, and with as many batches in all.
Every finished run is a line of the results file, and a run with a line is not repeated.
"""

import math
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.support import by_seed
from benchmarks.support.local_runs import Row, launch, lines_of
from benchmarks.support.processes import new_folder
from benchmarks.support.results import of_seeds
from degan.cli import evaluate
from degan.storage.runs.lines import read_lines

BATCHES, SAMPLES = 100, 2000
IN_PLACE = ("mode.selection=none", "mode.replacement=comma")


def rows(steps: int) -> Iterator[tuple[Row, int]]:
    """Settings with their number of cells."""
    for side in (1, 2, 3, 4):
        yield Row(f"{side} x {side}"), side * side
    yield Row("1 x 1, as many batches as 4 x 4", (f"run.steps={16 * steps}", f"run.evaluate_every={16 * steps}")), 1
    yield Row("3 x 3, without selection", IN_PLACE), 9
    yield Row("3 x 3, without selection, against the neighbours", (*IN_PLACE, "mode.opponents=neighbourhood")), 9
    yield Row("3 x 3, without communication", ("mode.neighbourhood=none",)), 9
    yield Row("3 x 3, mustangs", ("mode.mustangs=batch",)), 9


def measured(row: Row, cells: int, root: str, steps: int, seed: int, overrides: Sequence[str]) -> dict[str, Any]:
    """Train once; returns the figures of the run."""
    with new_folder() as folder:
        run, side, began = folder / "run", math.isqrt(cells), time.monotonic()
        settings = {
            "data.root": root,
            "seed": seed,
            "mode.batches": BATCHES,
            "mode.skip": 0,
            "run.steps": steps,
            "run.evaluate_every": steps,
            "run.evaluate_samples": SAMPLES,
            "run.snapshot_every": 0,
            "run.checkpoint_every": 0,
        }
        words = [f"{key}={value}" for key, value in settings.items()]
        options = [part for word in (*words, *row.words, *overrides) for part in ("--set", word)]
        launch(f"mnist-lipizzaner-{side}x{side}", "--out", run, *options)
        seconds = time.monotonic() - began
        mixtures: dict[str, dict[str, float]] = {}
        for line in lines_of(evaluate.main, run, "--mixture"):
            mixtures.setdefault(line["worker"], {})[line["metric"]] = line["value"]
        alone: dict[int, dict[str, float]] = {}
        for line in read_lines(run / "metrics.jsonl"):
            alone.setdefault(line["worker"], {})[line["metric"]] = line["value"]
        last = [read_lines(path)[-1] for path in sorted(run.glob("w*/stats.jsonl"))]
        return {
            "mixtures": list(mixtures.values()),
            "alone": list(alone.values()),
            "received_bytes": statistics.mean(line["received_bytes"] for line in last) / last[0]["step"],
            "step_s": statistics.median(line["step_s"] for line in last),
            "beside_s": statistics.median((line["wait_s"] + line["exchange_s"]) for line in last),
            "seconds": round(seconds, 1),
        }


def best(found: Sequence[dict[str, float]], metric: str) -> float:
    """The metric of the cell with the lowest distance."""
    fid = f"fid{SAMPLES}_classifier"
    return min(found, key=lambda one: one[fid])[metric]


def main(argv: list[str]) -> int:
    parser = by_seed.parser("algorithms.cellular", __doc__.splitlines()[0], "runs/cells.jsonl")
    parser.add_argument("--steps", type=int, default=30, metavar="N", help="generations")
    options = parser.parse_args(argv)
    steps, fid, labels = options.steps, f"fid{SAMPLES}_classifier", f"tv{SAMPLES}_labels"

    def shown(label: str, runs: Sequence[dict[str, Any]]) -> dict[str, str]:
        return {
            "grid": label,
            "classifier distance of the best mixture": of_seeds(runs, lambda run: best(run["mixtures"], fid), ".1f"),
            "of the best generator": of_seeds(runs, lambda run: best(run["alone"], fid), ".1f"),
            "TV of the mixture's labels": of_seeds(runs, lambda run: best(run["mixtures"], labels), ".2f"),
            "received a generation, MB": of_seeds(runs, lambda run: run["received_bytes"] / 1e6, ".2f"),
            "seconds a generation": of_seeds(runs, lambda run: run["step_s"], ".1f"),
        }

    settings = {
        row.label: lambda root, seed, row=row, cells=cells: measured(row, cells, root, steps, seed, options.set)
        for row, cells in rows(steps)
    }
    return by_seed.table(options, {"steps": steps}, settings, shown, f"{steps} generations of {BATCHES} batches")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
