"""The language model's tuned stream, with four real workers under `degan local`.

The link is the loopback. That changes no arithmetic: a stream applies each mean `slack` passes late on any link.
On a busy machine the workers miss their speeds, so the simulation is repeated with those that they reached.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np

from benchmarks import processes
from benchmarks.streaming_quality.report import markdown
from benchmarks.streaming_quality.simulation import DURATION, SPEEDS, Setting, simulate
from benchmarks.streaming_quality.study import SEEDS, STREAM, Changes, Study
from benchmarks.streaming_quality.tasks import Text

SCRIPT = Path(__file__).with_name("real_worker.py")
STEP_S = 0.05


def measure(task: Text, setting: Setting, seed: int, duration: int = DURATION) -> Changes:
    mode = {name: getattr(setting, name) for name in ("parts", "slack", "outer_lr", "outer_momentum", "codec")}
    settings = [f"seed={seed}", "mode.name=streaming_diloco", *(f"mode.{name}={value}" for name, value in mode.items())]
    with processes.new_folder() as folder:
        command = [sys.executable, "-m", "degan", "local", "--script", SCRIPT, "--workers", len(SPEEDS)]
        command += ["--out", folder / "run", *(word for one in settings for word in ("--set", one))]
        command += ["--", folder, setting.rate, duration // setting.period, setting.period, STEP_S]
        subprocess.run(list(map(str, command)), check=True, stdout=sys.stderr)
        results = [dict(np.load(folder / f"{worker}.npz")) for worker in range(len(SPEEDS))]

    if any(not np.array_equal(result["weights"], results[0]["weights"]) for result in results):
        sys.exit("the real workers ended with different weights")
    return {"loss": round(task.loss(results[0]["weights"]), 4), "steps": [int(result["steps"]) for result in results]}


def table(study: Study) -> str:
    setting, seed = study.tuned("text", STREAM), SEEDS[0]
    real = study.stored("text", {"real": list(setting), "seed": seed}, lambda task: measure(task, setting, seed))
    speeds = [steps / DURATION for steps in real["steps"]]
    replay = study.stored(
        "text",
        {"replayed": list(setting), "speeds": speeds, "seed": seed},
        lambda task: {"loss": round(simulate(task, setting, seed, speeds=speeds).curve[-1], 4)},
    )

    runs = [
        ("real", real["steps"], real["loss"]),
        ("simulated, at the speeds that they reached", real["steps"], replay["loss"]),
        ("simulated", [round(DURATION * speed) for speed in SPEEDS], study.result("text", setting, seed)),
    ]
    rows = [[name, ", ".join(map(str, steps)), f"{loss:.3f}"] for name, steps, loss in runs]
    return markdown([f"workers, seed {seed}", "steps of each", "loss"], rows)
