"""Noise in gossip: the accuracy that it costs, what attacks still find, and its epsilon.

    python -m benchmarks.privacy.gossip_noise --images FOLDER [--workers 8] [--seeds 1,2,3] [--budget-s N]

FOLDER has train/CLASS and test/CLASS. The workers overfit MLPs to the first 160 images of each class, and test on 100.
Every finished run is a line of the results file, so the benchmark can be stopped and started again.
"""

import argparse
import itertools
import json
import math
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from html import escape
from pathlib import Path
from typing import Any

from benchmarks.support.local_runs import Row, launch, lines_of
from benchmarks.support.processes import end_tidily, new_folder
from benchmarks.support.results import Results, of_seeds
from benchmarks.support.table import markdown, show
from degan.cli import evaluate
from degan.features.attack.command import main as attack_run
from degan.reports import svg
from degan.reports.text import short
from degan.storage.runs.folder import PRIVACY
from degan.storage.runs.lines import read_lines

# Images of each class in the two parts of the small data set.
FEW = {"train": 160, "test": 100}
STDS = (0.01, 0.03, 0.1, 0.3, 1.0)
CLIP = 0.5
EXPERIMENT = "cifar10-dpsgd-small"
OVERRIDES = (
    *("data.name=folder", "data.batch_size=16", "data.split.kind=iid"),
    *("classifier={name: mlp, hidden: 64, image_size: 16}", "mode.graph.degree=4"),
    *("run.steps=200", "run.evaluate_every=200", "mode.record.every=40"),
)
ATTACKS = "threshold", "series", "linkability"
# Findings with these keys are left out: those of one worker or one class, and curves.
PARTS = {"sender", "label", "points"}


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


# --- one run ----------------------------------------------------------------------------------------


def measured(row: Row, words: Sequence[str], seed: int) -> dict[str, Any]:
    """Train once, and attack; returns the figures of the run."""
    with new_folder() as folder:
        run, began = folder / "run", time.monotonic()
        settings = [f"seed={seed}", "run.snapshot_every=0", "run.checkpoint_every=0", *OVERRIDES, *words, *row.words]
        options = [part for word in settings for part in ("--set", word)]
        launch(EXPERIMENT, "--out", run, *options)
        seconds = time.monotonic() - began
        found = {line["metric"]: line["value"] for line in lines_of(evaluate.main, run, "--mean", "--samples", "1000")}
        found = {f"mean_{name}": value for name, value in found.items() if not isinstance(value, list)}
        attacked = []
        if any(run.glob("w*/received")):
            kinds = [part for kind in ATTACKS for part in ("--kind", kind)]
            attacked = [line for line in lines_of(attack_run, run, *kinds) if not line.keys() & PARTS]
        return {**figures(run), **found, "attacks": attacked, "seconds": round(seconds, 1)}


def figures(run: Path) -> dict[str, Any]:
    """The accuracy of each worker at each evaluation; the bytes, the time and the clipped steps; epsilon."""
    curves: dict[str, dict[int, list[float]]] = {}
    for line in read_lines(run / "metrics.jsonl"):
        if line["metric"] == "accuracy":
            curves.setdefault("accuracy", {}).setdefault(line["step"], []).append(line["value"])
    last = [read_lines(path)[-1] for path in sorted(run.glob("w*/stats.jsonl"))]
    privacy = run / PRIVACY
    return {
        "curves": curves,
        "received_bytes": statistics.mean(line["received_bytes"] for line in last),
        "trained_s": round(max(line["time_s"] for line in last), 2),
        "clipped": statistics.mean(line.get("clipped") or 0 for line in last),
        "privacy": {"epsilon": json.loads(privacy.read_text())["epsilon"]} if privacy.exists() else None,
    }


def few_images(images: Path, folder: Path) -> Path:
    """The small data set: copies of the first images of each class."""
    for part, count in FEW.items():
        for known in sorted((images / part).iterdir()):
            home = folder / part / known.name
            home.mkdir(parents=True)
            for image in itertools.islice(sorted(known.iterdir()), count):
                shutil.copy(image, home / image.name)
    return folder


# --- the tables -------------------------------------------------------------------------------------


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
    found = argparse.ArgumentParser(
        prog="python -m benchmarks.privacy.gossip_noise", description=__doc__.splitlines()[0]
    )
    found.add_argument("--images", type=Path, metavar="FOLDER", help="train/CLASS and test/CLASS")
    found.add_argument("--results", type=Path, default=Path("runs/gossip.jsonl"), metavar="FILE")
    found.add_argument("--rows", action="append", metavar="TEXT", help="only those with this text; repeatable")
    found.add_argument("--workers", type=int, default=8)
    found.add_argument("--seeds", default="1", metavar="1,2,3")
    found.add_argument("--budget-s", type=float, default=math.inf, metavar="N", help="start no run after so long")
    found.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")
    found.add_argument("--table-only", action="store_true", help="run nothing")
    found.add_argument("--markdown", type=Path, metavar="FILE", help="write the table there as well")
    found.add_argument("--page", type=Path, metavar="FILE.html", help="draw accuracy against attack")
    return found


def main(argv: list[str]) -> int:
    options, began = parser().parse_args(argv), time.monotonic()
    seeds = [int(seed) for seed in options.seeds.split(",")]
    if not options.table_only and options.images is None:
        print("no data; give --images FOLDER", file=sys.stderr)
        return 2
    end_tidily()
    rows = [row for row in noise() if not options.rows or any(text in row.label for text in options.rows)]
    results = Results(options.results, {"workers": options.workers, "set": options.set or None})
    with new_folder() as folder:
        root = None if options.table_only else few_images(options.images, folder)
        words = [f"data.root={root}", f"peers={options.workers}", *options.set]
        missing = [(row, seed) for seed in seeds for row in rows if not results.has(row.label, seed)]
        for number, (row, seed) in enumerate([] if options.table_only else missing, 1):
            results.add(row.label, seed, run := measured(row, words, seed))
            print(f"{number}/{len(missing)} {row.label}, seed {seed}: {run['seconds']:.0f} s", flush=True)
            if time.monotonic() > began + options.budget_s:
                break
    shown = [{"setting": row.label, **noise_cells(runs)} for row in rows if (runs := results.of(row.label, seeds))]
    show(f"{options.workers} workers; median over the seeds {options.seeds}, with the range", shown)
    if options.page:
        options.page.write_text(noise_page(lambda label: results.of(label, seeds)), encoding="utf-8")
    if options.markdown:
        options.markdown.write_text(markdown(shown), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
