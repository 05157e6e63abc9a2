"""The quality of the pictures for the bytes sent: four workers, setting by setting.

    python -m benchmarks.partial_exchange.quality --data ROOT [--task NAME] [--seeds 1,2,3] [--settings TEXT ...]
    [--full]

The tasks are a DCGAN and a perceptron at high rates on MNIST's even and odd digits, a DCGAN on uneven shares of all
digits, and one on CIFAR-10 as JPEG folders, whose root is `--data`. `quality_plot.py` draws the results of all.

Every finished run is a line of the results file, and a run with a line is not repeated: the benchmark can be stopped
at any time and started again. First come the settings of the bar, with all seeds; then the base lines and the
neighbours of two centres, one thing changed at a time, with the first seed; then the other seeds; with --full the
rest of the grid as well.

The bars: a setting that sends at most 1/16 of the full vector's bytes a step has a Frechet distance of at most 1.05
times that of the synchronous full exchange (on CIFAR-10 1.10), and one that sends at most 1/64 of at most 1.25 times on
the DCGAN. The distance of a run is its worst worker's, that of a setting the median over the seeds.
"""

import argparse
import math
import os
import signal
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

# One thread each: more threads only get into each other's way, and a process with a pool must not fork.
for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

from benchmarks.partial_exchange.quality_runs import (  # noqa: E402
    Bench,
    RunError,
    Setting,
    open_bench,
    prepare,
)
from benchmarks.support.results import Results  # noqa: E402
from benchmarks.support.table import finish, markdown, show  # noqa: E402
from degan.errors import UsageError  # noqa: E402


class Task(NamedTuple):
    """A model and its data.

    Attributes:
        title: for people.
        words: the settings that the experiment of `quality_runs` does not have.
        bars: for a share of the full vector's bytes the most that the distance may be, as a multiple of synchronous.
        steps: of each run.
    """

    title: str
    words: tuple[str, ...]
    bars: dict[float, float]
    steps: int = 3000


DCGAN = ("model.name=dcgan", "model.width=16")
PERCEPTRON = ("model.name=mlp", "model.hidden=128", "optimiser.generator_lr=2e-3", "optimiser.discriminator_lr=4e-3")
TASKS = {
    "dcgan": Task("DCGAN, even and odd digits", DCGAN, {1 / 16: 1.05, 1 / 64: 1.25}),
    "perceptron": Task("perceptron at high rates, even and odd digits", PERCEPTRON, {1 / 16: 1.05}),
    "dirichlet": Task(
        "DCGAN, uneven shares of all digits",
        ("data.split.kind=dirichlet", "data.split.alpha=0.3", *DCGAN),
        {1 / 16: 1.05},
        1000,
    ),
    "cifar10": Task(
        "DCGAN, two classes a worker of CIFAR-10",
        ("data.name=folder", "data.split.kind=shards", *DCGAN, "model.image_size=32"),
        {1 / 16: 1.10},
        2000,
    ),
}

SYNCHRONOUS = Setting("synchronous full exchange", Setting.exchange("mean", "raw", 1, 0).words)
DECISIVE = (SYNCHRONOUS.label, Setting.exchange("parameters", "int8", 5, 2).label)
BASE_LINES = (
    SYNCHRONOUS,
    Setting("local", ("mode.name=local",)),
    Setting("all data on one worker, batch 32", ("mode.name=local", "data.split.kind=iid"), 1),
    Setting("all data on one worker, batch 128", ("mode.name=local", "data.split.kind=iid", "data.batch_size=128"), 1),
)
RULES, CODECS, PARTS, SLACKS = (
    ("mean", "sum", "parameters"),
    ("raw", "float16", "int8", "topk 1%"),
    (4, 16),
    (2, 0, 8),
)


def star() -> Iterator[Setting]:
    """The base lines, the rules side by side, then their neighbours, and the settings that send least."""
    yield from BASE_LINES
    exchange = Setting.exchange
    for rule in RULES:
        yield exchange(rule, "float16", 4, 2)
    # Settings with far less than a sixteenth of the bytes, and with almost a sixteenth.
    yield exchange("parameters", "int8", 16, 2)
    yield exchange("parameters", "int8", 5, 2)
    yield exchange("parameters", "int8", 5, 0)
    for rule in ("parameters", "mean"):
        yield exchange(rule, "float16", 16, 2)
        yield exchange(rule, "int8", 4, 2)
        yield exchange(rule, "topk 1%", 4, 2)
        yield exchange(rule, "float16", 4, 0)
        yield exchange(rule, "float16", 4, 8)
        yield exchange(rule, "raw", 4, 2)
        # The whole vector in every step, but small.
        yield exchange(rule, "topk 1%", 1, 0)
    for rank in (32, 24, 16, 8, 6):
        yield exchange("alike", f"rank{rank}", 1, 0)
    yield exchange("alike", "rank8", 1, 1)
    yield exchange("parameters", "sign", 1, 0)
    yield exchange("parameters", "raw", 1, 0)
    yield exchange("alike", "sign", 1, 0)
    yield exchange("alike", "int8", 1, 0)
    yield exchange("alike", "float16", 1, 2)
    yield exchange("mean", "float16", 1, 2)
    yield exchange("sum", "float16", 16, 2)
    yield exchange("mean", "float16", "auto", 2)
    yield exchange("parameters", "float16", "auto", 2)


def grid() -> Iterator[Setting]:
    """Every rule with every codec, number of parts and bound; the usual bound first, for an unfinished grid."""
    for slack in SLACKS:
        for parts in PARTS:
            for codec in CODECS:
                for rule in RULES:
                    yield Setting.exchange(rule, codec, parts, slack)


def worst(run: dict[str, Any]) -> float:
    """The Frechet distance of the run's worst worker; a distance that is no number is the worst of all."""
    return max(math.inf if value is None else value for value in run["fid"])


def summary(label: str, runs: Sequence[dict[str, Any]], full_bytes: int) -> dict[str, Any]:
    """The figures of a setting over its runs."""
    fids = [worst(run) for run in runs]
    sent = statistics.median(run["bytes_per_step"] for run in runs)
    return {
        "setting": label,
        "seeds": len(runs),
        "bytes_per_step": round(sent),
        "share": round(sent / full_bytes, 6),
        "fid": round(statistics.median(fids), 4),
        "fid_range": [round(min(fids), 4), round(max(fids), 4)],
        "coverage": min(min(run["coverage"]) for run in runs),
        "seconds": round(statistics.median(run["seconds"] for run in runs), 1),
    }


def collect(settings: Sequence[Setting], results: Results, seeds: Sequence[int], full_bytes: int) -> list[dict]:
    """A summary of each setting that has a run, in the order of the bytes that they send."""
    found = ((setting.label, results.of(setting.label, seeds)) for setting in settings)
    rows = [summary(label, runs, full_bytes) for label, runs in found if runs]
    return sorted(rows, key=lambda row: (row["bytes_per_step"], row["fid"]))


def cells(row: dict[str, Any], reference: float | None) -> dict[str, str]:
    """The cells of a row as text."""
    low, high = row["fid_range"]
    share = row["share"]
    return {
        "setting": row["setting"],
        "bytes a step": f"{row['bytes_per_step']:,.0f}",
        "of the full vector": "0" if not share else f"1/{1 / share:.3g}" if share < 0.5 else f"{share:.2f}",
        "classifier distance": f"{row['fid']:.2f}",
        "range": f"{low:.2f} to {high:.2f}" if row["seeds"] > 1 else "",
        "of synchronous": f"{row['fid'] / reference:.2f}" if reference else "",
        "classes": f"{row['coverage']:.0f}",
        "seeds": str(row["seeds"]),
        "seconds": f"{row['seconds']:.0f}",
    }


def glance(rows: Sequence[dict[str, Any]]) -> tuple[list[dict[str, str]], set[str]]:
    """The grid's distances and classes, a line for each rule and codec; and the labels of its settings."""
    found, table, labels = {row["setting"]: row for row in rows}, [], set()
    for rule in RULES:
        for codec in CODECS:
            line = {"rule": rule, "codec": codec}
            for parts in PARTS:
                for slack in sorted(SLACKS):
                    row = found.get(Setting.exchange(rule, codec, parts, slack).label)
                    labels |= {row["setting"]} if row else set()
                    line[f"parts {parts}, slack {slack}"] = f"{row['fid']:.1f} ({row['coverage']:.0f})" if row else ""
            table.append(line)
    return table, labels


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(
        prog="python -m benchmarks.partial_exchange.quality", description=__doc__.splitlines()[0]
    )
    found.add_argument("--data", metavar="ROOT", help="the folder with MNIST/raw (default: DEGAN_TEST_DATA)")
    found.add_argument("--results", type=Path, default=Path("runs/quality.jsonl"), metavar="FILE")
    found.add_argument("--settings", action="append", metavar="TEXT", help="only those with this text; repeatable")
    found.add_argument("--seeds", default="1,2,3", metavar="1,2,3")
    found.add_argument("--task", choices=TASKS, default="dcgan")
    found.add_argument("--steps", type=int, help="of each run, instead of the task's")
    found.add_argument("--samples", type=int, help="of an evaluation, instead of 5,000")
    found.add_argument("--budget-s", type=float, default=math.inf, metavar="N", help="start no run after so long")
    found.add_argument("--full", action="store_true", help="the whole grid")
    found.add_argument("--table-only", action="store_true", help="run nothing")
    found.add_argument("--markdown", type=Path, metavar="FILE", help="write the tables there as well")
    return found


def chosen_settings(is_full: bool, texts: Sequence[str] | None, words: Sequence[str], steps: int) -> list[Setting]:
    """The settings to run, in order; a setting that degan does not have is named and left out."""
    unique = {setting.label: setting for setting in (*star(), *(grid() if is_full else ()))}
    found = []
    for setting in unique.values():
        if texts and not any(text in setting.label for text in texts):
            continue
        try:
            setting.experiment(words, 1, steps)
            found.append(setting)
        except UsageError as error:
            print(f"skipped: {setting.label}: {error}", flush=True)
    return found


def run_all(
    bench: Bench,
    settings: Sequence[Setting],
    seeds: Sequence[int],
    words: Sequence[str],
    steps: int,
    results: Results,
    deadline: float,
) -> list[str]:
    """Run the settings without a result; returns the failed ones."""
    runs = [(setting, seed) for seed in seeds for setting in settings if not results.has(setting.label, seed)]
    # The settings of the bar get all their seeds first.
    missing = [run for run in runs if run[0].label in DECISIVE] + [run for run in runs if run[0].label not in DECISIVE]
    failed = []
    for number, (setting, seed) in enumerate(missing, 1):
        if time.monotonic() > deadline:
            print(f"the budget is spent; {len(missing) - number + 1} runs are left for another time", flush=True)
            break
        begun = f"{number}/{len(missing)} {setting.label}, seed {seed}"
        try:
            figures = bench.run(setting, words, seed, steps)
        except RunError as error:
            failed.append(f"{setting.label}, seed {seed}")
            print(f"{begun}: FAILED: {error}", flush=True)
            continue
        results.add(setting.label, seed, figures)
        print(f"{begun}: classifier distance {worst(figures):.2f}, {figures['seconds']:.0f} s", flush=True)
    return failed


def bars_of(task: Task, rows: Sequence[dict[str, Any]], seeds: Sequence[int]) -> list[tuple[str, Any, float, bool]]:
    """The bars of a task, on the settings that have all seeds."""
    whole = [row for row in rows if row["seeds"] == len(seeds)]
    reference = next((row["fid"] for row in whole if row["setting"] == SYNCHRONOUS.label), None)
    found: list[tuple[str, Any, float, bool]] = []
    for share, most in task.bars.items():
        label = f"distance of synchronous, with at most 1/{1 / share:.0f} of the bytes"
        small = [row for row in whole if 0 < row["share"] <= share]
        if reference is None or not small:
            found.append((f"{label}: not all runs are there", None, most, False))
            continue
        best = min(small, key=lambda row: row["fid"])
        ratio = best["fid"] / reference
        found.append((f"{label}: {best['setting']}", ratio, most, ratio <= most))
    return found


def main(argv: list[str]) -> int:
    words = parser().parse_args(argv)
    root = words.data or os.environ.get("DEGAN_TEST_DATA")
    if not root:
        print("quality: no data; give --data ROOT or DEGAN_TEST_DATA, a folder with MNIST/raw", file=sys.stderr)
        return 2
    seeds, began = [int(seed) for seed in words.seeds.split(",")], time.monotonic()
    task = TASKS[words.task]
    model, steps = task.words, words.steps or task.steps
    if words.samples:
        model = (*model, f"run.evaluate_samples={words.samples}")
    overrides = [*model, f"data.root={root}"]
    # With SIGTERM the servers are taken down as well.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        settings = chosen_settings(words.full or words.table_only, words.settings, overrides, steps)
        full_bytes = 4 * prepare(SYNCHRONOUS.experiment(overrides, 1, steps))
    except UsageError as error:
        print(f"quality: {error}", file=sys.stderr)
        return 2
    results, failed = Results(words.results, {"steps": steps, "model": ",".join(model)}), []
    if not words.table_only:
        with open_bench() as bench:
            failed = run_all(bench, settings, seeds, overrides, steps, results, began + words.budget_s)
    rows = collect(settings, results, seeds, full_bytes)
    reference = next((row["fid"] for row in rows if row["setting"] == SYNCHRONOUS.label), None)
    shown = [cells(row, reference) for row in rows]
    title = f"{', '.join(model)}; {steps:,} steps; full vector {full_bytes:,} bytes; distance of the worst worker"
    show(title, shown)
    tables = [shown]
    if not words.settings and (words.full or words.table_only):
        grid_table, labels = glance(rows)
        show("classifier distance (and classes) of the grid, by rule and codec", grid_table)
        tables = [[row for row in shown if row["setting"] not in labels], grid_table]
    if words.markdown:
        words.markdown.parent.mkdir(parents=True, exist_ok=True)
        words.markdown.write_text("\n".join(map(markdown, tables)), encoding="utf-8")
    bars = [*bars_of(task, rows, seeds), ("runs that failed", len(failed), 0, not failed)]
    return finish(
        "partial_exchange.quality", bars, {"steps": steps, "model": model, "full_bytes": full_bytes, "rows": rows}
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
