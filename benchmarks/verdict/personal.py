"""The regret of the personal model: how far it falls behind the better of the lone and the joint model at a site.

    DEGAN_TEST_DATA=DIR python -m benchmarks.verdict.personal [--tasks heart,pairs] [--seeds 1,2,3] [--results FILE]

| task | sites | model and metric |
| --- | --- | --- |
| `heart` | the four hospitals of `DIR/heart`, as in `heart_task.py` | logistic regression; accuracy |
| `pairs`, `dirichlet` | 480 + 320 of `DIR/blood-cells` at four sites: two classes each, or Dirichlet 0.3 | pretrained |
| those of `SIMULATED` | six simulated sites of 30 to 300 patients, each with 200 more to test on | linear, or an MLP |

All figures are on each site's own test data, and must equal those computed from the outputs of the stored models. Over
all tasks, the personal model must have less regret than either fixed choice.

To measure the rule of another checkout, run the benchmark there, with `--rule NAME` and the same `--results`.
The table has a column for each rule in that file.
"""

import argparse
import contextlib
import gc
import io
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from sklearn.metrics import accuracy_score
from torch import nn

import degan
from benchmarks.support.results import Results
from benchmarks.support.table import finish, show
from benchmarks.verdict import heart_task
from degan.datasets import load
from degan.features.verdict import records as verdict
from degan.features.verdict.baseline import Task
from degan.storage.artifacts.rebuilding import load_settings

MODELS = "alone", "joint", "personal"
RULE = "personal"
VALIDATION, LARGE_REGRET = 0.2, 5.0
CELL_SITES, CELLS_PER_CLASS = 4, {"train": 60, "test": 40}
FEATURES, TEST_PATIENTS, EFFECT = 12, 200, 1.5
SMALL, MIXED = (30, 35, 40, 45, 50, 60), (30, 50, 80, 130, 200, 300)


class Simulated(NamedTuple):
    """Sites whose outcome depends linearly on normal features.

    Attributes:
        outcome: a key of `OUTCOMES`.
        patients: of each site, for training and validation.
        spreads: the length of each site's own effects, relative to that of the common ones.
        hidden: the width of the model's hidden layer; 0 for a linear model.
    """

    outcome: str
    patients: tuple[int, ...]
    spreads: tuple[float, ...]
    hidden: int = 0


SIMULATED = {
    "survival-small": Simulated("survival", SMALL, (0,) * 6),
    "survival-unlike": Simulated("survival", MIXED, (2,) * 6),
    "diagnosis-alike": Simulated("diagnosis", MIXED, (0.3,) * 6, hidden=32),
    "diagnosis-unlike": Simulated("diagnosis", MIXED, (2,) * 6, hidden=32),
    "regression-outliers": Simulated("regression", MIXED, (0, 2, 0, 2, 0, 0)),
}
TASKS = "heart", "pairs", "dirichlet", *SIMULATED


# --- the simulated sites --------------------------------------------------------------------------------


def simulate(root: str, part: str) -> tuple[torch.Tensor, torch.Tensor] | None:
    """A root is `TASK:SEED:SITE`. Survival targets are the time, and whether it is that of an event."""
    if part not in ("train", "test"):
        return None
    name, seed, site = root.split(":")
    task = SIMULATED[name]
    common, *own = np.random.default_rng(int(seed)).normal(size=(1 + len(task.patients), FEATURES))
    effects = common + task.spreads[int(site)] * own[int(site)]

    random = np.random.default_rng([int(seed), int(site), 1 + (part == "test")])
    count = task.patients[int(site)] if part == "train" else TEST_PATIENTS
    features = random.normal(size=(count, FEATURES))
    risk = features @ effects * EFFECT / np.linalg.norm(effects)
    if task.outcome == "survival":
        event, censoring = random.exponential(np.exp(-risk)), random.exponential(2, count)
        targets = [np.minimum(event, censoring), event < censoring]
    else:
        noisy = risk + random.normal(size=count)
        targets = [noisy > 0 if task.outcome == "diagnosis" else noisy]
    return torch.tensor(features).float(), torch.tensor(np.stack(targets, 1)).float()


def cox_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    order = targets[:, 0].argsort(descending=True)
    risks, events = outputs[order, 0], targets[order, 1]
    return ((risks.logcumsumexp(0) - risks) * events).sum() / events.sum().clamp_min(1)


def c_index(outputs: torch.Tensor, targets: torch.Tensor) -> dict[str, float]:
    risks, (times, events) = outputs.numpy()[:, 0], targets.numpy().T
    is_ordered = times[events > 0, None] < times
    pairs = np.count_nonzero(is_ordered)
    concordant = np.count_nonzero(is_ordered & (risks[events > 0, None] > risks))
    return {"c_index": concordant / pairs if pairs else np.nan}


def is_right(outputs: torch.Tensor, targets: torch.Tensor) -> dict[str, torch.Tensor]:
    return {"accuracy": ((outputs > 0) == targets).float()}


def explained(outputs: torch.Tensor, targets: torch.Tensor) -> dict[str, torch.Tensor]:
    """One minus the squared error over the variance of the simulated outcome."""
    return {"r2": 1 - (outputs - targets).square() / (EFFECT**2 + 1)}


c_index.better = {"c_index": "higher"}  # type: ignore[attr-defined]
explained.better = {"r2": "higher"}  # type: ignore[attr-defined]
OUTCOMES: dict[str, dict[str, Any]] = {
    "survival": {"loss": cox_loss, "metrics": c_index},
    "diagnosis": {"loss": nn.BCEWithLogitsLoss(), "metrics": is_right},
    "regression": {"loss": nn.MSELoss(), "metrics": explained},
}


def network(hidden: int) -> nn.Module:
    if not hidden:
        return nn.Linear(FEATURES, 1)
    return nn.Sequential(nn.Linear(FEATURES, hidden), nn.ReLU(), nn.Linear(hidden, 1))


# --- the runs -------------------------------------------------------------------------------------------


def deal(cells: Path, folder: Path, task: str, seed: int) -> list[str]:
    """Make four sites' folders, whose training and test parts have the same mix of classes; returns them."""
    random, classes = np.random.default_rng(seed), sorted(one.name for one in (cells / "train").iterdir())
    shares = np.eye(CELL_SITES)[random.permutation(len(classes)) % CELL_SITES]
    if task == "dirichlet":
        shares = random.dirichlet([0.3] * CELL_SITES, len(classes))
    for name, share in zip(classes, shares, strict=True):
        for part, count in CELLS_PER_CLASS.items():
            files = random.permutation(sorted(map(str, (cells / part / name).iterdir())))[:count]
            for site, some in enumerate(np.split(files, (share.cumsum()[:-1] * len(files)).round().astype(int))):
                for file in map(Path, some):
                    link = folder / f"site{site}" / part / name / file.name
                    link.parent.mkdir(parents=True, exist_ok=True)
                    link.write_bytes(file.read_bytes())
    return [str(folder / f"site{site}") for site in range(CELL_SITES)]


def train(task: str, seed: int, data: Path, out: Path) -> degan.Run:
    parts: dict[str, Any] = {}
    fedavg = {"name": "fedavg", "fraction": 1, "quorum": 1, "weighting": "size"}
    if task == "heart":
        parts = {"model": heart_task.model, "loss": heart_task.loss, "metrics": is_right, "data": heart_task.dataset}
        settings: dict[str, Any] = {
            "data": {"root": [str(data / "heart" / site) for site in heart_task.SITES], "batch_size": 16},
            "optimiser": {"algorithm": "sgd", "lr": 0.05},
            "mode": fedavg | {"local_steps": 15},
            "run": {"steps": 10},
        }
    elif simulated := SIMULATED.get(task):
        parts = {"model": lambda: network(simulated.hidden), "data": simulate, **OUTCOMES[simulated.outcome]}
        settings = {
            "data": {"root": [f"{task}:{seed}:{site}" for site in range(len(simulated.patients))], "batch_size": 16},
            "optimiser": {"algorithm": "adam", "lr": 0.02, "betas": [0.9, 0.999]},
            "mode": fedavg | {"local_steps": 10},
            "run": {"steps": 10, "evaluate_batch_size": TEST_PATIENTS},
        }
    else:
        cells = data / "blood-cells"
        classes = sorted(one.name for one in (cells / "train").iterdir())
        roots = deal(cells, out / "sites", task, seed)
        settings = {
            "data": {"name": "folder", "root": roots, "classes": classes, "channels": 3, "batch_size": 32},
            "classifier": {"name": "pretrained", "image_size": 64},
            "mode": {"name": "federated", "fraction": 1},
            "run": {"steps": 1},
        }

    settings["data"] |= {"split": {"kind": "own"}, "validation": VALIDATION}
    settings["run"] |= {"personal": True, "evaluate_every": 0, "snapshot_every": 0}
    # The tests on the other sites' data would take most of the time, and no choice reads them.
    own_data_only = mock.patch.object(Task, "_add_site_results", lambda self, verdict, *models: verdict)
    with own_data_only, contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        return degan.train(
            {"seed": seed, "device": "cpu", "peers": len(settings["data"]["root"]), "connect_timeout_s": 600}
            | settings,
            out=out / "run",
            processes=False,
            **parts,
        )


@torch.no_grad()
def recomputed(run: degan.Run, task: str, worker: int) -> dict[str, float]:
    """The metric of each stored model on a site's test part."""
    settings = load_settings(run.folder).at_site(worker)
    if task == "heart" or task in SIMULATED:
        rows = (heart_task.dataset if task == "heart" else simulate)(str(settings.data.folder), "test")
        assert rows is not None, "every site has a test part"
        inputs, targets = rows
    else:
        test = load(settings.data, settings.image_size, "test")
        inputs, targets = test.take(np.arange(len(test))), torch.tensor(test.labels)

    def metric(outputs: torch.Tensor) -> float:
        outcome = SIMULATED[task].outcome if task in SIMULATED else "diagnosis"
        if outcome == "survival":
            return c_index(outputs, targets)["c_index"]
        if outcome == "regression":
            return float(explained(outputs, targets)["r2"].mean())
        return float(accuracy_score(targets, outputs > 0 if outputs.shape[1] == 1 else outputs.argmax(1)))

    return {model: metric(run.network(worker, model=model)(inputs)) for model in MODELS}


def measure(task: str, seed: int, data: Path, out: Path) -> dict[str, Any]:
    run, sites = train(task, seed, data, out), []
    for worker in range(load_settings(run.folder).workers):
        found = verdict.read(run.folder / f"w{worker}")
        assert found and found.personal and found.personal.gain, f"no verdict: {found}"
        gain = found.personal.gain
        figures = {"alone": gain.alone, "joint": found.personal.joint, "personal": gain.together}
        stored = recomputed(run, task, worker)
        is_equal = all(np.isclose(figures[model], stored[model], 0, 1e-4) for model in MODELS)
        choice = {"chosen": found.personal.chosen, "is_undecided": bool(found.personal.why_not)}
        sites.append(figures | choice | {"is_equal": is_equal})
    return {"sites": sites}


# --- the table ------------------------------------------------------------------------------------------


def regrets(runs: list[dict[str, Any]], model: str) -> list[np.ndarray]:
    """For each run, the points by which a model is behind the better of alone and joint at each site."""
    return [np.array([100 * (max(one["alone"], one["joint"]) - one[model]) for one in run["sites"]]) for run in runs]


def report(path: Path, rule: str, tasks: list[str], seeds: list[int]) -> int:
    rules = dict.fromkeys(json.loads(line)["rule"] for line in path.read_text(encoding="utf-8").splitlines())
    rows = []
    for title, some in {**{task: [task] for task in tasks}, "all": tasks}.items():
        runs = {one: [run for task in some for run in Results(path, {"rule": one}).of(task, seeds)] for one in rules}
        sites = [site for run in runs[rule] for site in run["sites"]]
        columns = {f"always {model}": regrets(runs[rule], model) for model in MODELS[:2]}
        columns |= {one: regrets(runs[one], "personal") for one in rules if len(runs[one]) == len(runs[rule])}
        regret = {name: np.concatenate(values) for name, values in columns.items()}
        by_seed = [values.mean() for values in columns[rule]]
        rows.append(
            {"task": title}
            | {model: f"{100 * np.mean([site[model] for site in sites]):.1f}" for model in MODELS[:2]}
            | {name: f"{one.mean():.1f} ({(one > LARGE_REGRET).sum()})" for name, one in regret.items()}
            | {"range of runs": f"{min(by_seed):.1f} to {max(by_seed):.1f}"}
            | {"undecided": f"{sum(site['is_undecided'] for site in sites)} of {len(sites)}"}
        )
    show(
        f"the metric alone and joint, and the mean regret, in points; seeds {', '.join(map(str, seeds))}; in brackets "
        f"the sites with a regret above {LARGE_REGRET:g}",
        rows,
    )

    own = float(regret[rule].mean())
    fixed = min(float(regret[f"always {model}"].mean()) for model in MODELS[:2])
    wrong = sum(not site["is_equal"] for site in sites)
    checks = [
        ("regret, against the better fixed choice", round(own, 2), round(fixed, 2), own <= fixed),
        ("sites whose figures are not those of the stored models", wrong, 0, not wrong),
    ]
    return finish("verdict.personal", checks, {})


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.verdict.personal", description=__doc__.splitlines()[0])
    parser.add_argument("--data", metavar="ROOT", help="with heart/ and blood-cells/ (default: DEGAN_TEST_DATA)")
    parser.add_argument("--tasks", default=",".join(TASKS), metavar="a,b")
    parser.add_argument("--seeds", default="1,2,3,4,5", metavar="1,2,3")
    parser.add_argument("--results", type=Path, metavar="FILE", help="store the runs there, and repeat none of them")
    parser.add_argument("--rule", default=RULE, metavar="NAME", help="the column of the degan that is imported")
    options = parser.parse_args(argv)
    tasks, seeds = options.tasks.split(","), [int(seed) for seed in options.seeds.split(",")]
    data = Path(options.data or os.environ.get("DEGAN_TEST_DATA") or "").expanduser().resolve()
    folders = {"heart" if task == "heart" else "blood-cells" for task in tasks if task not in SIMULATED}
    if not all((data / folder).is_dir() for folder in folders):
        print("skipped: no data; give --data or DEGAN_TEST_DATA the folder with heart/ and blood-cells/")
        return finish("verdict.personal", [], {"skipped": True})

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="personal-") as scratch:
        path = options.results or Path(scratch) / "results.jsonl"
        results = Results(path, {"rule": options.rule})
        for task, seed in [(task, seed) for seed in seeds for task in tasks if not results.has(task, seed)]:
            # Each worker searches the heap for random generators, which takes longer than its training.
            gc.collect()
            gc.freeze()
            results.add(task, seed, measure(task, seed, data, Path(scratch) / f"{task}-{seed}"))
            print(f"{task}, seed {seed}", flush=True)
        return report(path, options.rule, tasks, seeds)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
