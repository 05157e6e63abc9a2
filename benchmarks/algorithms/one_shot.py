"""The accuracy of students whose teachers are heard once: the small twins of the report's experiments, and generators.

    python -m benchmarks.algorithms.one_shot --data ROOT [--seeds 1,2,3] [--rows TEXT]

Small residual networks learn MNIST at 16 x 16 pixels. Accuracies are those on 2,000 test pictures; nothing was chosen
by them. Every finished run is a line of the results file, and a run with a line is not repeated.
"""

import statistics
import sys
import time
from collections.abc import Sequence
from typing import Any

from benchmarks.support import by_seed
from benchmarks.support.local_runs import Row, launch
from benchmarks.support.processes import new_folder
from benchmarks.support.results import of_seeds
from degan.features.one_shot.stages import RESULTS
from degan.features.one_shot.student import FOLDER
from degan.storage.runs.lines import read_lines, read_object

# As in one-shot-classes-small: GANs learn longer and more slowly than teachers, and their pictures cost nothing.
GENERATORS = (
    *("mode.by={kind: generators}", "run.steps=1000", "mode.student.first_batches=60", "mode.student.new_batches=20"),
    "optimiser={lr: 1.0e-3, generator_lr: 5.0e-4, discriminator_lr: 5.0e-4}",
)
# The rows of a run, and the heads of their columns.
COLUMNS = {
    "mean of the teachers' weights": "mean of weights",
    "ensemble, uniform": "ensemble, uniform",
    "ensemble, learned": "learned",
    "student, last": "student, last",
    "student, best held-out": "best held-out",
}


def rows() -> list[tuple[Row, str]]:
    """Settings with their experiments."""
    small = "one-shot/{}-small".format
    return [
        (Row("all data, 1 teacher, not adaptive"), small("full")),
        (Row("all data, 1 teacher, adaptive"), small("full-adaptive")),
        (Row("IID, 10 teachers, cycling"), small("iid-cycle")),
        (Row("IID, 10 teachers, sampling 3"), small("iid-sample-3")),
        (Row("2 x 5 classes, masked"), small("disjoint-2")),
        (Row("2 x 5 classes, unmasked"), small("disjoint-2-unmasked")),
        (Row("2 x 5 classes, generators", GENERATORS), small("disjoint-2")),
        (Row("own 5 classes and a teacher"), small("half")),
        (Row("own 5 classes and a teacher, weight 2"), small("half-weight-2")),
        (Row("own 5 classes and a teacher, weight 10"), small("half-weight-10")),
        (Row("10 x 1 class, generators"), "one-shot-classes-small"),
    ]


def measured(row: Row, experiment: str, root: str, seed: int, overrides: Sequence[str]) -> dict[str, Any]:
    """Train once; returns the figures of the run."""
    with new_folder() as folder:
        run, began = folder / "run", time.monotonic()
        words = (f"data.root={root}", f"seed={seed}", "run.evaluate_samples=2000", *row.words, *overrides)
        launch(experiment, "--out", run, *(part for word in words for part in ("--set", word)))
        (path,) = run.glob(f"w*/{FOLDER}/{RESULTS}")
        found = {one["who"]: one["accuracy"] for one in read_object(path)["rows"]}
        teachers = [value for who, value in found.items() if who.startswith("teacher ")]
        return {
            "accuracy": {name: found[name] for name in COLUMNS if name in found},
            "teachers": statistics.mean(teachers),
            "received_bytes": read_lines(path.parents[1] / "stats.jsonl")[-1]["received_bytes"],
            "seconds": round(time.monotonic() - began, 1),
        }


def shown(label: str, runs: Sequence[dict[str, Any]]) -> dict[str, str]:
    """A row of the table."""
    found = {"teachers": label, "mean teacher": of_seeds(runs, lambda run: run["teachers"], ".0%")}
    for name, head in COLUMNS.items():
        found[head] = of_seeds(runs, lambda run, name=name: run["accuracy"].get(name), ".0%")
    return found | {"received, MB": of_seeds(runs, lambda run: run["received_bytes"] / 1e6, ".2f")}


def main(argv: list[str]) -> int:
    options = by_seed.parser("algorithms.one_shot", __doc__.splitlines()[0], "runs/one-shot.jsonl").parse_args(argv)
    settings = {
        row.label: lambda root, seed, row=row, name=name: measured(row, name, root, seed, options.set)
        for row, name in rows()
    }
    return by_seed.table(options, {}, settings, shown, "Accuracy on MNIST")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
