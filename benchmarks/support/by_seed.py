"""Tables over several seeds: settings are trained once for each seed, and a row has the medians of a setting.

Every finished run is a line of the results file, and a run with a line is not repeated.
"""

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.support.processes import end_tidily
from benchmarks.support.results import Results
from benchmarks.support.table import markdown, show


def parser(name: str, description: str, results: str) -> argparse.ArgumentParser:
    """The options that all such benchmarks have.

    Args:
        name: of the benchmark's module.
        results: the default results file.
    """
    found = argparse.ArgumentParser(prog=f"python -m benchmarks.{name}", description=description)
    found.add_argument("--data", metavar="ROOT", help="the folder with MNIST/raw (default: DEGAN_TEST_DATA)")
    found.add_argument("--results", type=Path, default=Path(results), metavar="FILE")
    found.add_argument("--rows", action="append", metavar="TEXT", help="only those with this text; repeatable")
    found.add_argument("--seeds", default="1", metavar="1,2,3")
    found.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")
    found.add_argument("--table-only", action="store_true", help="run nothing")
    found.add_argument("--markdown", type=Path, metavar="FILE", help="write the table there as well")
    return found


def table(
    options: argparse.Namespace,
    same: dict[str, Any],
    settings: dict[str, Callable[[str, int], dict[str, Any]]],
    row: Callable[[str, Sequence[dict[str, Any]]], dict[str, str]],
    title: str,
) -> int:
    """Run what is missing, and print the table; returns the exit code.

    Args:
        options: of `parser`.
        same: as of `Results`.
        settings: by label; each trains once, from the data's root and a seed, and returns the figures of the run.
        row: makes a row from a label and the runs of its setting.
    """
    seeds, root = [int(seed) for seed in options.seeds.split(",")], options.data or os.environ.get("DEGAN_TEST_DATA")
    if not options.table_only and not root:
        print("no data; give --data ROOT or DEGAN_TEST_DATA", file=sys.stderr)
        return 2
    end_tidily()
    chosen = [label for label in settings if not options.rows or any(text in label for text in options.rows)]
    results = Results(options.results, same | {"set": options.set or None})
    missing = [(label, seed) for seed in seeds for label in chosen if not results.has(label, seed)]
    for number, (label, seed) in enumerate([] if options.table_only else missing, 1):
        results.add(label, seed, run := settings[label](str(root), seed))
        print(f"{number}/{len(missing)} {label}, seed {seed}: {run['seconds']:.0f} s", flush=True)
    shown = [row(label, runs) for label in chosen if (runs := results.of(label, seeds))]
    show(f"{title}; median over the seeds {options.seeds}", shown)
    if options.markdown:
        options.markdown.write_text(markdown(shown), encoding="utf-8")
    return 0
