"""Alone, joint and personal: what the personal model is worth on each site's own test data.

    DEGAN_TEST_DATA=DIR python -m benchmarks.personal [--tasks heart,pairs] [--seeds 1,2,3] [--results FILE]

| task | sites | model |
| --- | --- | --- |
| `heart` | the four hospitals of `DIR/heart`, as in `benchmarks/heart.py` | logistic regression, FedAvg |
| `pairs`, `dirichlet` | `DIR/blood-cells` in four folders: two classes each, or Dirichlet 0.3 | pretrained |

Every accuracy of a verdict must equal scikit-learn's on the outputs of the stored model. The personal model must be no
worse than the lone one on average, and more than three points below it in at most one case of ten.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch
from sklearn.metrics import accuracy_score

import degan
from benchmarks import heart, heart_task
from benchmarks.quality import Results
from benchmarks.table import finish, show
from degan.data.sources import load
from degan.storage.artifacts.rebuilding import load_settings
from degan.storage.runs import verdict

TASKS = "heart", "pairs", "dirichlet"
MODELS = "alone", "joint", "personal"
SITES, VALIDATION, MOST_LOSS = 4, 0.2, 0.03


def deal(cells: Path, folder: Path, task: str, seed: int) -> list[str]:
    """Make four sites' folders, whose training and test parts have the same mix of classes; returns them."""
    random, classes = np.random.default_rng(seed), sorted(one.name for one in (cells / "train").iterdir())
    shares = np.eye(SITES)[random.permutation(len(classes)) % SITES]
    if task == "dirichlet":
        shares = random.dirichlet([0.3] * SITES, len(classes))
    for name, share in zip(classes, shares, strict=True):
        for part in ("train", "test"):
            files = random.permutation(sorted(map(str, (cells / part / name).iterdir())))
            for site, some in enumerate(np.split(files, (share.cumsum()[:-1] * len(files)).round().astype(int))):
                for file in map(Path, some):
                    link = folder / f"site{site}" / part / name / file.name
                    link.parent.mkdir(parents=True, exist_ok=True)
                    link.write_bytes(file.read_bytes())
    return [str(folder / f"site{site}") for site in range(SITES)]


def is_right(outputs: torch.Tensor, targets: torch.Tensor) -> dict[str, torch.Tensor]:
    return {"accuracy": ((outputs > 0) == targets).float()}


def train(task: str, seed: int, data: Path, out: Path) -> degan.Run:
    parts: dict[str, Any] = {}
    if task == "heart":
        parts = {"model": heart_task.model, "loss": heart_task.loss, "metrics": is_right, "data": heart_task.dataset}
        settings: dict[str, Any] = {
            "data": {"root": [str(data / "heart" / site) for site in heart.SITES], "batch_size": heart.BATCH_SIZE},
            "optimiser": {"algorithm": "sgd", "lr": 0.01},
            "mode": {"name": "fedavg", "fraction": 1, "quorum": 1, "local_steps": 50, "weighting": "size"},
            "run": {"steps": heart.ROUNDS},
        }
    else:
        cells = data / "blood-cells"
        classes = sorted(one.name for one in (cells / "train").iterdir())
        roots = deal(cells, out / "sites", task, seed)
        settings = {"data": {"name": "folder", "root": roots, "classes": classes, "channels": 3, "batch_size": 32}}
        settings |= PRETRAINED

    settings["data"] |= {"split": {"kind": "own"}, "validation": VALIDATION}
    settings["run"] = settings["run"] | {"personal": True, "evaluate_every": 0, "snapshot_every": 0}
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        return degan.train(
            {"seed": seed, "device": "cpu", "peers": SITES, "connect_timeout_s": 600, **settings},
            out=out / "run",
            processes=False,
            **parts,
        )


PRETRAINED = {"classifier": {"name": "pretrained"}, "mode": {"name": "federated", "fraction": 1}, "run": {"steps": 1}}


@torch.no_grad()
def by_sklearn(run: degan.Run, task: str, worker: int) -> dict[str, float]:
    """The accuracy of each stored model on a site's test part, and that of its commonest training class."""
    settings = load_settings(run.folder).at_site(worker)
    if task == "heart":
        root = Path(str(settings.data.folder))
        (inputs, labels), trained = heart.rows_of(root, "test"), heart.rows_of(root, "train")[1]
    else:
        test, trained = load(settings.data, settings.image_size, "test"), load(settings.data, 4, "train").labels
        inputs, labels = test.take(np.arange(len(test))), test.labels

    found = {"majority": float((labels == np.bincount(trained.astype(int)).argmax()).mean())}
    for model in MODELS:
        outputs = torch.cat(
            [network(some) for network in [run.network(worker, model=model)] for some in inputs.split(250)]
        )
        found[model] = float(accuracy_score(labels, outputs[:, 0] > 0 if task == "heart" else outputs.argmax(1)))
    return found


def measure(task: str, seed: int, data: Path, out: Path) -> dict[str, Any]:
    run, sites = train(task, seed, data, out), []
    for worker in range(SITES):
        found = verdict.read(run.folder / f"w{worker}")
        assert found and found.personal and found.personal.gain and found.elsewhere, f"no verdict: {found}"
        gain = found.personal.gain
        sites.append(
            {
                "degan": {"alone": gain.alone, "joint": found.personal.joint, "personal": gain.together},
                "sklearn": by_sklearn(run, task, worker),
                "chosen": found.personal.chosen,
                "elsewhere": [found.elsewhere.alone, found.elsewhere.together],
            }
        )
    return {"sites": sites}


def report(results: Results, tasks: list[str], seeds: list[int]) -> int:
    rows, checks = [], []
    for task in tasks:
        sites = [site for run in results.of(task, seeds) for site in run["sites"]]
        figures = {name: np.array([site["sklearn"][name] for site in sites]) for name in ("majority", *MODELS)}
        below = {name: int((figures[name] < figures["alone"] - MOST_LOSS).sum()) for name in MODELS[1:]}
        chosen = Counter(site["chosen"] for site in sites)
        rows.append(
            {"task": task}
            | {
                name: f"{100 * one.mean():.1f}" + f" ({below.get(name)})" * (name in below)
                for name, one in figures.items()
            }
            | {"other sites: alone, joint": "{:.1f}, {:.1f}".format(*100 * np.mean([s["elsewhere"] for s in sites], 0))}
            | {"chosen": ", ".join(f"{name} {count}" for name, count in chosen.most_common())}
        )
        gain = float(100 * (figures["personal"] - figures["alone"]).mean())
        wrong = sum(abs(site["degan"][name] - site["sklearn"][name]) > 1e-6 for site in sites for name in MODELS)
        checks += [
            (f"{task}: points of personal over alone", round(gain, 2), 0, gain >= 0),
            (
                f"{task}: cases more than 3 points below",
                below["personal"],
                len(sites) // 10,
                10 * below["personal"] <= len(sites),
            ),
            (f"{task}: figures that are not scikit-learn's", wrong, 0, not wrong),
        ]
    title = f"accuracy in % on each site's test part, seeds {', '.join(map(str, seeds))}"
    show(f"{title}; in brackets the cases more than 3 points below alone, of {SITES * len(seeds)}", rows)
    return finish("personal", checks, {})


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.personal", description=__doc__.splitlines()[0])
    parser.add_argument("--data", metavar="ROOT", help="with heart/ and blood-cells/ (default: DEGAN_TEST_DATA)")
    parser.add_argument("--tasks", default=",".join(TASKS), metavar="a,b")
    parser.add_argument("--seeds", default="1,2,3,4,5", metavar="1,2,3")
    parser.add_argument("--results", type=Path, metavar="FILE", help="store the runs there, and repeat none of them")
    options = parser.parse_args(argv)
    tasks, seeds = options.tasks.split(","), [int(seed) for seed in options.seeds.split(",")]
    data = Path(options.data or os.environ.get("DEGAN_TEST_DATA") or "").expanduser().resolve()
    if not all((data / ("heart" if task == "heart" else "blood-cells")).is_dir() for task in tasks):
        print("skipped: no data; give --data or DEGAN_TEST_DATA the folder with heart/ and blood-cells/")
        return finish("personal", [], {"skipped": True})

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="personal-") as scratch:
        results = Results(options.results or Path(scratch) / "results.jsonl", {})
        for task, seed in [(task, seed) for task in tasks for seed in seeds if not results.has(task, seed)]:
            results.add(task, seed, measure(task, seed, data, Path(scratch) / f"{task}-{seed}"))
            print(f"{task}, seed {seed}", flush=True)
        return report(results, tasks, seeds)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
