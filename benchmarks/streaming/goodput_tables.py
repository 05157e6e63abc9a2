"""The tables of the stored runs of `benchmarks.streaming.goodput`: `python -m benchmarks.streaming.goodput_tables`."""

import argparse
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.streaming.quality.report import markdown
from degan.storage.runs.lines import read_lines

RESULTS = Path(__file__).with_name("results") / "goodput.jsonl"
FORMATS = {"goodput": ".0%", "loss": ".2f", "longest pause, s": ".1f"}
HEADLINE = {"streaming": "degan", "torchft": "torchft 0.2.0", "hivemind": "hivemind 1.1.12"}

Row = dict[str, Any]


def runs_of(rows: Sequence[Row], system: str, has_faults: bool) -> list[Row]:
    return [row for row in rows if row["system"] == system and row["conditions"]["faults"] == has_faults]


def median(runs: Sequence[Row], metric: str) -> str:
    return format(statistics.median(run[metric] for run in runs), FORMATS[metric])


def with_range(runs: Sequence[Row], metric: str) -> str:
    low, high = (format(extreme(run[metric] for run in runs), FORMATS[metric]) for extreme in (min, max))
    return low if low == high else f"{median(runs, metric)} ({low} to {high})"


def details(rows: Sequence[Row], has_faults: bool) -> str:
    lines = []
    for system in dict.fromkeys(row["system"] for row in rows):
        if runs := runs_of(rows, system, has_faults):
            lines.append([f"`{system}`", *(with_range(runs, metric) for metric in FORMATS)])
    return markdown(["with faults" if has_faults else "without faults", *FORMATS], lines)


def headline(rows: Sequence[Row]) -> str:
    """The table of docs/results.md."""
    lines = [
        [title, *(median(runs_of(rows, system, has_faults), metric) for system in HEADLINE)]
        for title, metric, has_faults in (
            ("goodput", "goodput", False),
            ("held-out loss; lower is better", "loss", False),
            ("goodput with a death, a join and a hang", "goodput", True),
            ("longest pause in those runs, in seconds", "longest pause, s", True),
        )
    ]
    return markdown(["median of three runs", *HEADLINE.values()], lines)


if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m benchmarks.streaming.goodput_tables", description=__doc__).parse_args()
    stored = read_lines(RESULTS)
    print(headline(stored), details(stored, has_faults=False), details(stored, has_faults=True), sep="\n")
