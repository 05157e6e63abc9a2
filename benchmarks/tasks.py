"""The four task examples on four workers: alone, together, pooled, resumed after `kill -9`, and one in a study.

| arm | what |
| --- | --- |
| untrained | a new model |
| alone | each worker on its own quarter; the mean of the four |
| together | the example as it stands |
| pooled | one worker with all data, four times the batch, and as many steps as each of the others |
| killed | together, by `degan local`: worker 2 is killed after its first checkpoint, the run is stopped, and resumed |
| study | regression only: a relay, four invitations, and four sites with a CSV file each |

All models of an example are scored on one test set. The last two arms take the first seed only.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import importlib
import io
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from unittest import mock

import numpy as np
import torch
from sklearn.datasets import load_diabetes
from sklearn.linear_model import LogisticRegression
from torchvision.utils import save_image

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

import degan  # noqa: E402
from benchmarks.table import finish, show  # noqa: E402
from launch.processes import environment_for_degan  # noqa: E402
from tests.support.servers import free_port  # noqa: E402
from tests.support.workers import read_text, wait_for  # noqa: E402

SCORES = {"unet": "Dice", "regression": "MAE", "flow_matching": "samples of the right class", "lora": "test loss"}
WORKERS, KILLED = 4, 2
TIMEOUT_S = 900
QUIET = {"evaluate_every": 0, "snapshot_every": 0}
TABLE = np.random.default_rng(0).permutation(np.column_stack(load_diabetes(return_X_y=True, scaled=False)))
TRAINING_ROWS, TEST_ROWS = TABLE[:320], TABLE[320:]


def write_table(folder: Path, example: ModuleType, rows: np.ndarray) -> None:
    header = ",".join([*load_diabetes().feature_names, example.TARGET])
    np.savetxt(folder / example.TABLE, rows, "%g", ",", header=header, comments="")


def parts_of(example: ModuleType) -> dict:
    return {name: getattr(example, name) for name in ("model", "loss", "metrics", "optimiser") if name in vars(example)}


@torch.no_grad()
def score(name: str, example: ModuleType, model: torch.nn.Module) -> float:
    torch.manual_seed(1234)
    if name == "unet":
        images, masks = example.dataset()[1]
        return float(example.metrics(model(images), masks)["dice"])
    if name == "regression":
        with tempfile.TemporaryDirectory() as folder, mock.patch.object(example, "TABLE", Path(folder, "test.csv")):
            write_table(Path(folder), example, TEST_ROWS)
            inputs, targets = map(torch.from_numpy, example.dataset())
        return float(example.metrics(model(inputs), targets)["mae"])
    if name == "lora":
        return float(example.loss(model, example.dataset()[1]))
    labels = torch.arange(1000) % 10
    judge = LogisticRegression(max_iter=300).fit(*example.dataset)
    return judge.score(example.sample(model, labels).clamp(-1, 1), labels)


def arms_of(settings: dict) -> dict[str, dict]:
    steps = settings["run"]["steps"] * settings["mode"]["local_steps"]
    alone = {**settings, "mode": {"name": "local"}, "run": {"steps": steps, **QUIET}}
    batch = WORKERS * settings.get("data", {}).get("batch_size", 32)
    pooled = {**alone, "peers": 1, "data": {"batch_size": batch}}
    return {"alone": alone, "together": {**settings, "run": {**settings["run"], **QUIET}}, "pooled": pooled}


def trained(example: ModuleType, settings: dict, out: str) -> degan.Run:
    with contextlib.redirect_stdout(io.StringIO()):
        return degan.train(settings, **parts_of(example), data=example.dataset, out=out, processes=False)


@contextlib.contextmanager
def command(words: list[str], folder: Path, log: str):
    """A command of degan in a folder; it ends with the context."""
    environment = environment_for_degan()
    with open(folder / log, "w") as file:
        child = subprocess.Popen(
            [sys.executable, "-m", "degan", *words], cwd=folder, env=environment, stdout=file, stderr=file
        )
    try:
        yield child
    finally:
        child.terminate()
        child.wait(60)


def completed(words: list[str], folder: Path) -> None:
    with command(words, folder, "command.log") as child:
        assert child.wait(TIMEOUT_S) == 0, read_text(folder / "command.log")


def killed(example: ModuleType, settings: dict) -> degan.Run:
    """Kill a worker, stop the others, and resume all."""
    steps, here = settings["run"]["steps"], Path.cwd()
    run = {**settings["run"], "checkpoint_every": max(1, steps // 4)}
    Path("killed.yaml").write_text(json.dumps({**settings, "run": run, "bus": {"lease_s": 10}}))
    words = ["local", "killed.yaml", "--code", example.__file__, "--out", "killed"]
    home = here / "killed" / f"w{KILLED}"

    with command(words, here, "killed.log") as launcher:
        saved = lambda: [one for one in home.glob("checkpoints/[0-9]*") if one.name.isdigit() and int(one.name)]  # noqa: E731
        wait_for(lambda: saved() or launcher.poll() is not None, "a checkpoint", TIMEOUT_S)
        assert saved(), read_text(here / "killed.log")
        os.kill(int((home / "pid").read_text()), signal.SIGKILL)
        wait_for(lambda: "SIGKILL" in read_text(here / "killed.log"), "the launcher to see the death")
        launcher.send_signal(signal.SIGINT)
        launcher.wait(TIMEOUT_S)
    assert max(int(one.name) for one in saved()) < steps, "the worker had finished before it was killed"

    completed([*words, "--resume", "latest"], here)
    assert len(list(here.glob(f"killed/w*/checkpoints/{steps:06d}"))) == WORKERS, read_text(here / "command.log")
    return degan.Run(here / "killed")


def study(example: ModuleType, settings: dict) -> degan.Run:
    """Four sites with a quarter of the table each."""
    here, sites = Path.cwd(), [f"site{number}" for number in range(WORKERS)]
    values = {
        **settings,
        "peers": {"relay": f"rediss://127.0.0.1:{free_port()}", "seats": sites},
        "connect_timeout_s": 300,
        "classifier": {"name": "task"},
        "data": {"name": "own", "split": {"kind": "own"}},
    }
    Path("study.yaml").write_text(json.dumps(values))
    with contextlib.ExitStack() as stack:
        stack.enter_context(command(["relay", "study.yaml"], here, "relay.log"))
        wait_for(lambda: "invite" in read_text(here / "relay.log"), "the relay")
        children = []
        for site, rows in zip(sites, np.array_split(TRAINING_ROWS, WORKERS), strict=True):
            (here / site).mkdir()
            write_table(here / site, example, rows)
            completed(["invite", "study.yaml", "--site", site], here)
            words = ["join", f"../{site}.invite", "--code", example.__file__, "--out", "run"]
            children.append(stack.enter_context(command(words, here / site, "join.log")))
        for site, child in zip(sites, children, strict=True):
            assert child.wait(TIMEOUT_S) == 0, read_text(here / site / "join.log")
    return degan.Run(here / sites[0] / "run")


def measure(
    name: str, seeds: int, arms: list[str], samples: Path | None, rounds: int | None, local_steps: int | None
) -> dict[str, list[float]]:
    """The scores of an example by arm, one for each seed."""
    example = importlib.import_module(f"degan.example_files.{name}")
    common = copy.deepcopy(example.settings)
    if rounds:
        common["run"]["steps"] = rounds
    if local_steps:
        common["mode"]["local_steps"] = local_steps

    if name == "regression":
        write_table(Path.cwd(), example, TRAINING_ROWS)
    torch.manual_seed(0)
    scores = {"untrained": [score(name, example, example.model().eval())]}

    for seed in range(1, seeds + 1):
        for arm, settings in arms_of({**common, "seed": seed}).items():
            if arm not in arms:
                continue
            run = trained(example, settings, f"{arm}-{seed}")
            workers = range(WORKERS if arm == "alone" else 1)
            scores.setdefault(arm, []).append(float(np.mean([score(name, example, run.network(k)) for k in workers])))
            if samples and name == "flow_matching" and seed == 1:
                images = example.sample(run.network(), torch.arange(60) % 10).view(-1, 1, 8, 8)
                save_image(images / 2 + 0.5, samples / f"{arm}.png", nrow=10)

    together = arms_of({**common, "seed": 1})["together"]
    for arm in (killed, study) if name == "regression" else (killed,):
        if arm.__name__ in arms:
            model = degan.load(arm(example, together).folder, **parts_of(example))
            scores[arm.__name__] = [score(name, example, model)]
    return scores


def main() -> int:
    arms = ["alone", "together", "pooled", "killed", "study"]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--examples", nargs="+", choices=SCORES, default=list(SCORES))
    parser.add_argument("--arms", nargs="+", choices=arms, default=arms)
    parser.add_argument("--seeds", type=int, default=1, help="LoRA takes one")
    parser.add_argument("--samples", type=lambda given: Path(given).resolve(), help="a folder for the flow's samples")
    parser.add_argument("--rounds", type=int, help="instead of the example's")
    parser.add_argument("--local-steps", type=int, help="of a round, instead of the example's")
    words = parser.parse_args()

    results, rows = {}, []
    for name in words.examples:
        with tempfile.TemporaryDirectory() as folder:
            os.chdir(folder)
            seeds = 1 if name == "lora" else words.seeds
            results[name] = measure(name, seeds, words.arms, words.samples, words.rounds, words.local_steps)
            os.chdir(ROOT)
        rows.append({"example": name, "score": SCORES[name]})
        for arm, values in results[name].items():
            spread = f" ({min(values):.3g} to {max(values):.3g})" if len(values) > 1 else ""
            rows[-1][arm] = f"{np.mean(values):.3g}{spread}"
        show(name, rows[-1:])
    return finish("tasks", [], results)


if __name__ == "__main__":
    sys.exit(main())
