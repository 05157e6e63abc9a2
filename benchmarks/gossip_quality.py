"""What gossip learns, setting by setting: noise against attacks; a GAN.

    python benchmarks/gossip_quality.py TABLE --data ROOT [--workers 16] [--seeds 1,2,3] [--budget-s N]

| TABLE | what is trained | measured |
| --- | --- | --- |
| noise | perceptrons on few pictures, which the workers learn by heart | accuracy, what attacks find, epsilon |
| gan | DCGANs on MNIST's even and odd digits | Frechet distance, classes, what attacks find |

`noise` needs a folder of pictures by class, `--pictures FOLDER` with train/CLASS and test/CLASS; it takes the first 160
and 100 of each class. Every finished run is a line of the results file, and a run with a line is not repeated: the
benchmark can be stopped at any time and started again.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import itertools
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.processes import end_tidily, new_folder
from benchmarks.quality import Results, markdown
from benchmarks.table import show
from degan.cli import evaluate
from degan.features.attack.command import main as attack_run
from degan.metrics.evaluate import DEFAULT_SAMPLES
from degan.reports import svg
from degan.reports.text import short
from degan.storage.artifacts.rebuilding import load_settings
from degan.storage.runs.folder import PRIVACY
from degan.storage.runs.lines import read_lines

# Pictures of each class in the two parts of the small data set.
FEW = {"train": 160, "test": 100}
STDS = (0.01, 0.03, 0.1, 0.3, 1.0)
CLIP = 0.5
# The metrics of single workers that are kept; a name may have the number of samples.
SHOWN = {"accuracy": "accuracy", "fid{}_classifier": "fid", "coverage{}_classes": "classes"}
# Findings with these keys are left out: those of one worker or one class, and curves.
PARTS = {"sender", "label", "points"}


@dataclass(frozen=True)
class Row:
    """A setting to compare.

    Attributes:
        label: its name in the table and in the results.
        words: overrides of the experiment, as of `--set`.
    """

    label: str
    words: tuple[str, ...] = ()


def noise() -> Iterator[Row]:
    """Each kind of noise at each level."""
    yield Row("none")
    muffliato = {
        "muffliato, K 1": (),
        **{
            f"muffliato, K {rounds}, {gossip}": (f"mode.averaging_rounds={rounds}", f"mode.gossip={gossip}")
            for rounds in (5, 10)
            for gossip in ("plain", "chebyshev")
        },
    }
    for std in STDS:
        for label, words in muffliato.items():
            yield Row(f"{label}, std {std}", (f"mode.noise={{kind: muffliato, std: {std}, clip: {CLIP}}}", *words))
        yield Row(f"zip, std {std}", (f"mode.noise={{kind: zip, std: {std}, clip: {CLIP}}}",))


def gan() -> Iterator[Row]:
    """Gossip beside partial exchange with as many bytes, and workers that are alone."""
    yield Row("gossip, 4-regular")
    # In 5 local steps a worker of gossip gets 4 states, and here 5 / 19 of the states of 15 others.
    exchange = "{name: partial_exchange, exchange: parameters, codec: raw, slack: 0, parts: 19}"
    alone = ("run.steps=600", "run.evaluate_every=600")
    yield Row("partial exchange, 19 parts", (f"mode={exchange}", *alone))
    yield Row("local", ("mode.name=local", *alone))


# --- one run ----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Table:
    """A table: its rows, the experiment that they change, and the attacks on each run."""

    rows: Callable[[], Iterator[Row]]
    experiment: str
    words: tuple[str, ...]
    attacks: tuple[str, ...] = ()


TABLES = {
    "noise": Table(
        noise,
        "cifar10-dpsgd-small",
        (
            *("data.name=folder", "data.batch_size=16", "data.split.kind=iid"),
            *("classifier={name: mlp, hidden: 64, image_size: 16}", "mode.graph.degree=4"),
            *("run.steps=200", "run.evaluate_every=200", "mode.record.every=40"),
        ),
        ("threshold", "series", "linkability"),
    ),
    "gan": Table(
        gan,
        "mnist-gossip",
        ("run.steps=120", "run.evaluate_every=120", "mode.record.every=120", "mode.record.workers=4"),
        ("threshold",),
    ),
}


def launch(*words: str | Path) -> None:
    """Run `python -m launch local ...`; ends the benchmark with the last lines where that fails."""
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "launch", "local", *map(str, words)]
    ended = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=Path(__file__).parents[1])
    if ended.returncode:
        sys.exit(f"{' '.join(command)} ended with {ended.returncode}:\n{(ended.stdout + ended.stderr)[-3000:]}")


def lines_of(main: Callable[[list[str]], int], *words: str | Path) -> list[dict[str, Any]]:
    """The lines of a command's `--json`; in this process, which has torch loaded."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        if code := main([*map(str, words), "--json"]):
            sys.exit(code)
    return [json.loads(line) for line in output.getvalue().splitlines()]


def measured(table: Table, row: Row, words: Sequence[str], seed: int) -> dict[str, Any]:
    """Train once, and attack where the table has attacks; returns the figures of the run."""
    with new_folder() as folder:
        run, began = folder / "run", time.monotonic()
        settings = [f"seed={seed}", "run.snapshot_every=0", "run.checkpoint_every=0", *table.words, *words, *row.words]
        if "mode.name=local" in row.words or any(word.startswith("mode={") for word in row.words):
            # The keys of gossip are not those of another mode.
            settings = [word for word in settings if not word.startswith("mode.") or word in row.words]
        options = [part for word in settings for part in ("--set", word)]
        launch(table.experiment, "--out", run, *options)
        seconds = time.monotonic() - began
        found = {line["metric"]: line["value"] for line in lines_of(evaluate.main, run, "--mean", "--samples", "1000")}
        found = {f"mean_{name}": value for name, value in found.items() if not isinstance(value, list)}
        attacked = []
        if any(run.glob("w*/received")):
            kinds = [part for kind in table.attacks for part in ("--kind", kind)]
            attacked = [line for line in lines_of(attack_run, run, *kinds) if not line.keys() & PARTS]
        return {**figures(run), **found, "attacks": attacked, "seconds": round(seconds, 1)}


def figures(run: Path) -> dict[str, Any]:
    """The metrics of each worker at each evaluation; the bytes, the time and the clipped steps; epsilon."""
    samples = load_settings(run).run.evaluate_samples or DEFAULT_SAMPLES
    shown = {name.format(samples): key for name, key in SHOWN.items()}
    curves: dict[str, dict[int, list[float]]] = {}
    for line in read_lines(run / "metrics.jsonl"):
        if line["metric"] in shown:
            curves.setdefault(shown[line["metric"]], {}).setdefault(line["step"], []).append(line["value"])
    last = [read_lines(path)[-1] for path in sorted(run.glob("w*/stats.jsonl"))]
    privacy = run / PRIVACY
    return {
        "curves": curves,
        "received_bytes": statistics.mean(line["received_bytes"] for line in last),
        "trained_s": round(max(line["time_s"] for line in last), 2),
        "clipped": statistics.mean(line.get("clipped") or 0 for line in last),
        "privacy": {"epsilon": json.loads(privacy.read_text())["epsilon"]} if privacy.exists() else None,
    }


def few_pictures(pictures: Path, folder: Path) -> Path:
    """The small data set: copies of the first pictures of each class."""
    for part, count in FEW.items():
        for known in sorted((pictures / part).iterdir()):
            home = folder / part / known.name
            home.mkdir(parents=True)
            for picture in itertools.islice(sorted(known.iterdir()), count):
                shutil.copy(picture, home / picture.name)
    return folder


# --- the tables -------------------------------------------------------------------------------------


def of_seeds(runs: Sequence[dict[str, Any]], figure: Callable[[dict[str, Any]], float | None], shown: str) -> str:
    """The median of a figure over the seeds, with the range where there are several."""
    values = sorted(value for run in runs if (value := figure(run)) is not None)
    if not values:
        return ""
    median, low, high = (format(value, shown) for value in (statistics.median(values), values[0], values[-1]))
    return median if low == high else f"{median} ({low} to {high})"


def last(run: dict[str, Any], metric: str) -> list[float]:
    """The metric of each worker at the end."""
    return list(run["curves"][metric].values())[-1]


def found(run: dict[str, Any], attack: str, measure: str) -> float | None:
    """The largest value of a measure over the cases of an attack, of all workers and classes."""
    values = [
        one["value"]
        for one in run["attacks"]
        if (one["attack"], one["measure"]) == (attack, measure) and one["case"] != "control"
    ]
    return max(values, default=None)


def epsilon(run: dict[str, Any]) -> float | None:
    """Against all others together; infinite where there is no bound."""
    if run["privacy"] is None:
        return None
    return math.inf if run["privacy"]["epsilon"] is None else run["privacy"]["epsilon"]


def noise_cells(runs: Sequence[dict[str, Any]]) -> dict[str, str]:
    cells = {"accuracy": of_seeds(runs, lambda run: statistics.mean(last(run, "accuracy")), ".1%")}
    for attack in ("threshold", "series"):
        cells[f"AUC of {attack}"] = of_seeds(runs, lambda run, attack=attack: found(run, attack, "auc"), ".2f")
        cells[f"TPR at FPR 0.01 of {attack}"] = of_seeds(
            runs, lambda run, attack=attack: found(run, attack, "tpr_at_fpr_0.01"), ".1%"
        )
    cells["senders found"] = of_seeds(runs, lambda run: found(run, "linkability", "top_1"), ".0%")
    cells["epsilon"] = of_seeds(runs, epsilon, ",.0f").replace("inf", "no bound")
    return cells


def gan_cells(runs: Sequence[dict[str, Any]]) -> dict[str, str]:
    return {
        "classifier distance of the median worker": of_seeds(
            runs, lambda run: statistics.median(last(run, "fid")), ".1f"
        ),
        "of the worst": of_seeds(runs, lambda run: max(last(run, "fid")), ".1f"),
        "classes of the worst": of_seeds(runs, lambda run: min(last(run, "classes")), ".0f"),
        "received, MB": of_seeds(runs, lambda run: run["received_bytes"] / 1e6, ".0f"),
        "AUC of threshold": of_seeds(runs, lambda run: found(run, "threshold", "auc"), ".2f"),
    }


CELLS = {"noise": noise_cells, "gan": gan_cells}


def noise_page(runs_of: Callable[[str], Sequence[dict[str, Any]]]) -> str:
    """Accuracy against attack as a page: a curve for each kind of noise, a point for each level and for no noise."""
    kinds: dict[str, list[tuple[float, float]]] = {}
    for row in noise():
        kind = row.label.partition(", std")[0]
        if runs := runs_of(row.label):
            accuracy = statistics.median(statistics.mean(last(run, "accuracy")) for run in runs)
            auc = statistics.median(found(run, "threshold", "auc") or 0.5 for run in runs)
            kinds.setdefault(kind, []).append((100 * accuracy, auc))
    begin = kinds.pop("none", [])
    curves = [(index, kind, begin + points) for index, (kind, points) in enumerate(kinds.items())]
    chart = svg.chart(
        curves,
        x_label="accuracy, %; from the right to the left with more noise",
        x_text=short,
        y_text=short,
        floor=0.5,
        describe="AUC of the threshold attack over accuracy, one curve for each kind of noise",
    )
    style = (Path(svg.__file__).parent / "templates" / "style.css").read_text(encoding="utf-8")
    legend = " ".join(f'<span class="{svg.style_of(index)}">&#9679; {escape(kind)}</span>' for index, kind, _ in curves)
    title = "<b>AUC of the attack over accuracy</b>"
    return f'<!doctype html><meta charset="utf-8"><style>{style}</style><div class="card">{title}{chart}{legend}</div>'


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(prog="python benchmarks/gossip_quality.py", description=__doc__.splitlines()[0])
    found.add_argument("table", choices=TABLES)
    found.add_argument("--data", metavar="ROOT", help="the folder with MNIST/raw (default: DEGAN_TEST_DATA)")
    found.add_argument("--pictures", type=Path, metavar="FOLDER", help="train/CLASS and test/CLASS, for noise")
    found.add_argument("--results", type=Path, default=Path("runs/gossip.jsonl"), metavar="FILE")
    found.add_argument("--rows", action="append", metavar="TEXT", help="only those with this text; repeatable")
    found.add_argument("--workers", type=int, default=16)
    found.add_argument("--seeds", default="1", metavar="1,2,3")
    found.add_argument("--budget-s", type=float, default=math.inf, metavar="N", help="start no run after so long")
    found.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")
    found.add_argument("--table-only", action="store_true", help="run nothing")
    found.add_argument("--markdown", type=Path, metavar="FILE", help="write the table there as well")
    found.add_argument("--page", type=Path, metavar="FILE.html", help="noise: draw accuracy against attack")
    return found


def main(argv: list[str]) -> int:
    options, began = parser().parse_args(argv), time.monotonic()
    table, seeds = TABLES[options.table], [int(seed) for seed in options.seeds.split(",")]
    root, pictures = options.data or os.environ.get("DEGAN_TEST_DATA"), options.pictures
    if not options.table_only and (pictures is None if options.table == "noise" else not root):
        needed = "--pictures FOLDER" if options.table == "noise" else "--data ROOT or DEGAN_TEST_DATA"
        print(f"gossip_quality: no data; give {needed}", file=sys.stderr)
        return 2
    end_tidily()
    rows = [row for row in table.rows() if not options.rows or any(text in row.label for text in options.rows)]
    results = Results(options.results, {"table": options.table, "workers": options.workers, "set": options.set or None})
    with new_folder() as folder:
        if options.table == "noise" and not options.table_only:
            root = few_pictures(pictures, folder)
        words = [f"data.root={root}", f"peers={options.workers}", *options.set]
        missing = [(row, seed) for seed in seeds for row in rows if not results.has(row.label, seed)]
        for number, (row, seed) in enumerate([] if options.table_only else missing, 1):
            results.add(row.label, seed, run := measured(table, row, words, seed))
            print(f"{number}/{len(missing)} {row.label}, seed {seed}: {run['seconds']:.0f} s", flush=True)
            if time.monotonic() > began + options.budget_s:
                break
    shown = [
        {"setting": row.label, **CELLS[options.table](runs)} for row in rows if (runs := results.of(row.label, seeds))
    ]
    show(f"{options.workers} workers; median over the seeds {options.seeds}, with the range", shown)
    if options.page and options.table == "noise":
        options.page.write_text(noise_page(lambda label: results.of(label, seeds)), encoding="utf-8")
    if options.markdown:
        options.markdown.write_text(markdown(shown), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
