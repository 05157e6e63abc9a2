"""FLamby's heart table: four real hospitals train alone, pooled, with FedAvg and with FedAdam.

    DEGAN_TEST_DATA=DIR python -m benchmarks.heart [--seeds 1,2,3] [--results FILE] [--table-only]

`DIR/heart/SITE/{train,test}.csv` hold the rows and the split of Fed-Heart-Disease (Ogier du Terrail et al., "FLamby",
NeurIPS 2022; data of Janosi et al., "Heart Disease", UCI Machine Learning Repository, 1988, CC BY 4.0): a line of
titles, then 13 features and the diagnosis. The recipe is FLamby's, with the code of `benchmarks/heart_task.py`.

Every figure is the one that degan reports: in the run's metrics, and for the pooled model by `degan evaluate`. Each
must equal scikit-learn's on the tensors that `degan export` writes; the exit code is 1 otherwise.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import math
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch
from safetensors.torch import load_file
from sklearn.metrics import accuracy_score, f1_score, log_loss, roc_auc_score

import degan
from benchmarks import heart_task
from benchmarks.quality import Results, markdown
from benchmarks.table import finish, show
from degan.cli import evaluate, export

SITES = "cleveland", "hungarian", "switzerland", "va"
METRICS = {"accuracy": "accuracy", "auroc": "AUROC", "f1": "F1"}
# Accuracy, as the mean of the sites and of five seeds in FLamby's result files.
PUBLISHED = {"local": 0.730, "pooled": 0.735, "FedAvg": 0.685, "FedAdam": 0.726}
MAJORITY = "majority class"
BATCH_SIZE, EPOCHS, ROUNDS, LOCAL_STEPS = 4, 50, 15, 100
# The learning rate of SGD, and the mode.
IN_ROUNDS: dict[str, tuple[float, dict[str, Any]]] = {
    "FedAvg": (0.001, {"name": "fedavg"}),
    "FedAdam": (0.01, {"name": "fedadam", "eta": 0.01, "beta2": 0.999, "tau": 1e-8}),
}
# The loss is float32; one case more or less moves any figure by more than 1e-4.
TOLERANCE = 1e-6

# By metric; None where it is undefined.
Figures = dict[str, float | None]


def train(out: Path, seed: int, settings: dict[str, Any], steps: int) -> degan.Run:
    run = {"steps": steps, "evaluate_every": steps, "log_every": steps, "baseline": False}
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        return degan.train(
            {"seed": seed, "device": "cpu", "run": run, **settings},
            model=heart_task.model,
            loss=heart_task.loss,
            metrics=heart_task.metrics,
            data=heart_task.dataset,
            out=out,
            processes=False,
        )


def train_alone(out: Path, seed: int, root: Path, steps: int | None) -> degan.Run:
    settings = {
        "data": {"root": str(root), "batch_size": BATCH_SIZE},
        "optimiser": {"algorithm": "adam", "lr": 0.001, "betas": [0.9, 0.999]},
        "mode": {"name": "local"},
    }
    return train(out, seed, settings, steps or EPOCHS * math.ceil(len(rows_of(root, "train")[1]) / BATCH_SIZE))


def train_in_rounds(
    out: Path, seed: int, heart: Path, rate: float, mode: dict[str, Any], steps: int | None
) -> degan.Run:
    settings = {
        "peers": len(SITES),
        "data": {"root": [str(heart / site) for site in SITES], "split": {"kind": "own"}, "batch_size": BATCH_SIZE},
        "optimiser": {"algorithm": "sgd", "lr": rate},
        "mode": {**mode, "fraction": 1, "quorum": 1, "local_steps": LOCAL_STEPS, "weighting": "size"},
    }
    return train(out, seed, settings, steps or ROUNDS)


def command(main: Callable[[list[str]], int], run: degan.Run, *words: str) -> str:
    """The output of one of degan's commands on a run. Raises RuntimeError: it fails."""
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()) as errors:
        code = main([str(run.folder), "--code", heart_task.__file__, *words])
    if code:
        raise RuntimeError(errors.getvalue())
    return output.getvalue()


def reported(run: degan.Run, worker: int) -> Figures:
    """What a worker has recorded of its final model."""
    lines = [line for line in run.metrics() if line["worker"] == worker]
    last = max(line["step"] for line in lines)
    return {line["metric"]: line["value"] for line in lines if line["step"] == last}


def evaluated(run: degan.Run, root: Path) -> Figures:
    """What `degan evaluate` says of a run's model on the test part of a site."""
    output = command(evaluate.main, run, "--json", "--part", "test", "--set", f"data.root={root}")
    return {line["metric"]: line["value"] for line in map(json.loads, output.splitlines())}


def rows_of(root: Path, part: str) -> tuple[torch.Tensor, np.ndarray]:
    """The features (n, 13) and the diagnoses (n,)."""
    rows = heart_task.dataset(str(root), part)
    assert rows is not None, "every site has a training and a test part"
    return rows[0], rows[1][:, 0].numpy()


def by_sklearn(labels: np.ndarray, logits: np.ndarray) -> Figures:
    return {
        "accuracy": accuracy_score(labels, logits > 0),
        "auroc": roc_auc_score(labels, logits) if len(set(labels)) == 2 else None,
        "f1": f1_score(labels, logits > 0, zero_division=0),
        "loss": log_loss(labels, 1 / (1 + np.exp(-logits.astype(np.float64))), labels=[0, 1]),
    }


def of_export(run: degan.Run, worker: int, root: Path) -> Figures:
    """scikit-learn's figures of the exported model on the test part of a site."""
    file = run.folder / f"exported-{worker}.safetensors"
    if not file.exists():
        command(export.main, run, "--worker", str(worker), "--out", str(file), "--no-card")
    tensors, (features, labels) = load_file(file), rows_of(root, "test")
    return by_sklearn(labels, (features @ tensors["weight"][0] + tensors["bias"]).numpy())


def measure(label: str, seed: int, heart: Path, out: Path, steps: int | None) -> dict[str, dict[str, Figures]]:
    """One row of the table with one seed: by site, the figures of degan and those of scikit-learn."""
    ours, theirs = {}, {}
    if label == "local":
        for site in SITES:
            run = train_alone(out / site, seed, heart / site, steps)
            ours[site], theirs[site] = reported(run, 0), of_export(run, 0, heart / site)
    elif label == "pooled":
        run = train_alone(out, seed, heart, steps)
        for site in SITES:
            ours[site], theirs[site] = evaluated(run, heart / site), of_export(run, 0, heart / site)
    else:
        run = train_in_rounds(out, seed, heart, *IN_ROUNDS[label], steps)
        for worker, site in enumerate(SITES):
            ours[site], theirs[site] = reported(run, worker), of_export(run, worker, heart / site)
    return {"degan": ours, "sklearn": theirs}


def of_majority(heart: Path) -> dict[str, Any]:
    """The trivial baseline: each site always answers with the commoner class of its training part."""
    figures, classes = {}, {}
    for site in SITES:
        labels = rows_of(heart / site, "test")[1]
        answer = 1.0 if rows_of(heart / site, "train")[1].mean() > 0.5 else -1.0
        figures[site] = by_sklearn(labels, np.full(len(labels), answer))
        classes[site] = np.bincount(labels.astype(int), minlength=2).tolist()
    return {"sklearn": figures, "classes": classes}


def number(value: float | None) -> float:
    return math.nan if value is None else value


def mismatches(run: dict[str, Any]) -> list[str]:
    """The figures of degan that are not scikit-learn's; undefined on both sides is equal."""
    return [
        f"{run['setting']}, seed {run['seed']}, {site}: {metric} is {ours}, and by scikit-learn {theirs}"
        for site in SITES
        for metric, theirs in run["sklearn"][site].items()
        if not np.isclose(number(ours := run["degan"][site][metric]), number(theirs), 0, TOLERANCE, equal_nan=True)
    ]


def cell(values: Sequence[float]) -> str:
    """The mean of the seeds, with their range where they differ."""
    if any(map(math.isnan, values)):
        return "undefined"
    mean, low, high = (f"{of(values):.3f}" for of in (statistics.fmean, min, max))
    return mean if low == high else f"{mean} ({low} to {high})"


def table(metric: str, figures: dict[str, list[dict[str, Figures]]]) -> list[dict[str, str]]:
    """The rows of one metric, from the figures by label, seed and site."""
    rows = []
    for label, seeds in figures.items():
        values = np.array([[number(one[site][metric]) for site in SITES] for one in seeds])
        row = {METRICS[metric]: label} | {site: cell(column) for site, column in zip(SITES, values.T, strict=True)}
        row["mean of the sites"] = cell(values.mean(axis=1))
        if metric == "accuracy":
            row["FLamby"] = f"{PUBLISHED[label]:.3f}" if label in PUBLISHED else ""
        rows.append(row)
    return rows


def report(results: Results, seeds: list[int], markdown_file: Path | None) -> int:
    """Print the tables and the check; returns the exit code."""
    runs = {label: results.of(label, seeds) for label in PUBLISHED}
    majority = results.of(MAJORITY, [0])[0]
    figures = {label: [run["degan"] for run in some] for label, some in runs.items()}
    tables = [table(metric, figures | {MAJORITY: [majority["sklearn"]]}) for metric in METRICS]
    for word, rows in zip(METRICS.values(), tables, strict=True):
        show(f"{word} on each site's test part; mean and range of the seeds {', '.join(map(str, seeds))}", rows)
    if markdown_file:
        markdown_file.write_text("\n".join(map(markdown, tables)), encoding="utf-8")

    print()
    for site, (healthy, ill) in majority["classes"].items():
        remark = {0: "; its AUROC is undefined", 1: "; its AUROC rests on one patient"}.get(min(healthy, ill), "")
        print(f"{site} is tested on {ill} patients with the disease and {healthy} without{remark}")
    checked = [run for some in runs.values() for run in some]
    wrong = [line for run in checked for line in mismatches(run)]
    for line in wrong:
        print(line)
    count = sum(len(one) for run in checked for one in run["sklearn"].values())
    return finish("heart", [(f"of {count} figures, those that are not scikit-learn's", len(wrong), 0, not wrong)], {})


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.heart", description=__doc__.splitlines()[0])
    parser.add_argument("--data", metavar="ROOT", help="the folder with heart/ (default: DEGAN_TEST_DATA)")
    parser.add_argument("--seeds", default="1,2,3", metavar="1,2,3")
    parser.add_argument("--results", type=Path, metavar="FILE", help="store the runs there, and repeat none of them")
    parser.add_argument("--steps", type=int, help="steps or rounds of each run, instead of the recipe's")
    parser.add_argument("--table-only", action="store_true", help="run nothing")
    parser.add_argument("--markdown", type=Path, metavar="FILE", help="write the tables there as well")
    options = parser.parse_args(argv)
    seeds = [int(seed) for seed in options.seeds.split(",")]
    root = options.data or os.environ.get("DEGAN_TEST_DATA")
    heart = Path(root or "").expanduser().resolve() / "heart"

    with tempfile.TemporaryDirectory(prefix="heart-") as scratch:
        results = Results(options.results or Path(scratch) / "results.jsonl", {"steps": options.steps})
        wanted = [(MAJORITY, 0), *((label, seed) for seed in seeds for label in PUBLISHED)]
        missing = [one for one in wanted if not results.has(*one)]
        if missing and options.table_only:
            parser.error(f"--table-only: --results has no run of {missing[0][0]} with the seed {missing[0][1]}")
        files = [heart / site / f"{part}.csv" for site in SITES for part in ("train", "test")]
        if missing and not (root and all(file.is_file() for file in files)):
            print("skipped: no data; give --data or DEGAN_TEST_DATA the folder with heart/SITE/{train,test}.csv")
            return finish("heart", [], {"skipped": True})

        torch.set_num_threads(1)
        for done, (label, seed) in enumerate(missing, 1):
            out = Path(scratch) / f"{label}-{seed}"
            run = of_majority(heart) if label == MAJORITY else measure(label, seed, heart, out, options.steps)
            results.add(label, seed, run)
            print(f"{done}/{len(missing)} {label}" + (f", seed {seed}" if label != MAJORITY else ""), flush=True)
        return report(results, seeds, options.markdown)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
