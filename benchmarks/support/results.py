"""Stored runs, and their medians over seeds."""

import json
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any


class Results:
    """The finished runs of one experiment, in a file of JSON lines that may hold others as well.

    Args:
        path: the file, which need not exist.
        same: the values that a line of this experiment has.
    """

    def __init__(self, path: Path, same: dict[str, Any]):
        self._path, self._same = path, same
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        # A run whose line was cut off in the middle is run again.
        self._runs = [run for run in map(_parsed, lines) if run and all(run.get(k) == v for k, v in same.items())]

    def has(self, label: str, seed: int) -> bool:
        return any(run["setting"] == label and run["seed"] == seed for run in self._runs)

    def add(self, label: str, seed: int, figures: dict[str, Any]) -> None:
        run = {"setting": label, "seed": seed, **self._same, **figures}
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with open(self._path, "a", encoding="utf-8") as file:
            file.write(json.dumps(run) + "\n")
        self._runs.append(run)

    def of(self, label: str, seeds: Sequence[int]) -> list[dict[str, Any]]:
        return [run for run in self._runs if run["setting"] == label and run["seed"] in seeds]


def _parsed(line: str) -> dict[str, Any] | None:
    try:
        return json.loads(line)
    except ValueError:
        return None


def of_seeds(runs: Sequence[dict[str, Any]], figure: Callable[[dict[str, Any]], float | None], shown: str) -> str:
    """The median of a figure over the seeds, with the range where there are several."""
    values = sorted(value for run in runs if (value := figure(run)) is not None)
    if not values:
        return ""
    median, low, high = (format(value, shown) for value in (statistics.median(values), values[0], values[-1]))
    return median if low == high else f"{median} ({low} to {high})"
