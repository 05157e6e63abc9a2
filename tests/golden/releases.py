"""`python -m tests.golden.releases VERSION FOLDER`: lets a release from the git history store tiny runs.

The folder then looks like a user's project, and its paths are relative:

    images/, listed/   the data: a folder for each class, and a flat folder with a label list
    NAME.yaml          the experiment; `degan new` has written those in `PLANS`
    train.py           the script
    runs/NAME          the run, stopped after a few steps
    NAME.npz           the samples that the release draws from it
    NAME.safetensors   its export

`--pin` removes the machine's names and paths, and large files. It has made `tests/golden/projects/0.8.0`.
"""

import argparse
import csv
import io
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import numpy as np
from PIL import Image

from tests.support import commands, wheels

# The commit of each release, and the runs that it can store.
RELEASES = {
    "0.1.0-format-1": ("0c089ba", ["digits"]),
    "0.1.0": ("ce9a209", ["folder"]),
    "0.2.0": ("64beea73", ["photos", "listed"]),
    "0.3.0": ("e5a769d0", ["photos", "listed", "script"]),
    "0.4.0": ("e8c1e188", ["photos", "listed", "script"]),
    "0.5.0": ("29dbbd1d", ["photos", "exchanged", "drawings", "listed", "script"]),
    "0.6.0": ("324caccd", ["photos", "exchanged", "drawings", "listed", "script"]),
    "0.7.0": ("12bc8528", ["photos", "drawings", "listed", "script"]),
    "0.8.0": ("d650161f", ["photos", "drawings", "listed", "script"]),
    "0.9.0": ("ecbb2041", ["photos", "drawings", "grown", "secret", "listed", "script"]),
}
GANS = ("digits", "folder", "photos", "exchanged", "drawings", "grown", "secret")
TIMEOUT_S = 400
SAMPLES = ["--count", "4"]

# What makes the runs of `degan new` small. The recipe's other values stay.
SMALL = ["model.width=4", "model.latent=8", "run.log_every=2", "run.metrics=[]", "run.evaluate_every=0"]
PROJECTED = [*SMALL, "model.head_width=4"]
OVERRIDES = {"photos": PROJECTED, "exchanged": PROJECTED, "drawings": SMALL, "grown": SMALL}
# The options of `degan new`. Up to 0.6.0, its plan for so few photos is a mixture.
PLANS = {
    "photos": ["--kind", "photos"],
    "exchanged": ["--kind", "photos", "--mode", "partial_exchange"],
    "drawings": ["--kind", "drawings"],
}
GAN = """\
model: {name: mlp, latent: 4, hidden: 8, image_size: 8}
mode: {name: partial_exchange, parts: 2, slack: 1}
run: {steps: 100000, log_every: 2, evaluate_every: 0, snapshot_every: 1000}
"""
CLASSIFIER = """\
classifier: {name: logistic, image_size: 8}
mode: {name: federated, fraction: 1.0, local_steps: 2}
run: {steps: 100000, log_every: 2, evaluate_every: 2}
"""
EXPERIMENTS = {
    "digits": "data: {name: digits, split: {kind: iid}, batch_size: 4}\n" + GAN,
    "folder": "data: {name: folder, root: images, split: {kind: iid}, batch_size: 4}\n" + GAN,
    "secret": "data: {name: folder, root: images, batch_size: 4}\nsecurity: {secret: experiment.secret}\n" + GAN,
    "listed": "data: {name: folder, root: listed, split: {kind: iid}, batch_size: 4}\n" + CLASSIFIER,
    "script": "run: {log_every: 2}\n",
}
SCRIPT = '''\
"""A regression in which each worker draws its own inputs."""

import os

import torch

import degan

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimiser = torch.optim.Adam(model.parameters(), lr=0.01)

torch.manual_seed(os.getpid())
for _ in degan.rounds(model, samples=8, rounds=100_000, keep=[optimiser]):
    inputs = torch.randn(8, 2)
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    optimiser.zero_grad()
    loss.backward()
    optimiser.step()
'''
NOT_PINNED = ("report.html", "pid", ".*", "log.txt", "redis[0-9]*", "fakes-*.png", "reals.png", "*.md")


def is_since(version: str, first: str) -> bool:
    return list(RELEASES).index(version) >= list(RELEASES).index(first)


def write_images(project: Path) -> None:
    """Write two classes of unequal size, in two formats. A patient of the label list has two images."""
    generator = np.random.default_rng(0)
    (project / "listed").mkdir(parents=True)
    rows = [("file", "label", "patient")]
    for name, count, suffix in (("cats", 14, "png"), ("dogs", 10, "jpg")):
        (project / "images" / name).mkdir(parents=True)
        for number in range(count):
            image = Image.fromarray(generator.integers(0, 256, (4, 4, 3), dtype=np.uint8))
            image.resize((32, 32), Image.Resampling.NEAREST).save(project / "images" / name / f"{number}.{suffix}")
            image.save(project / "listed" / f"{len(rows)}.png")
            rows.append((f"{len(rows)}.png", name, f"p{(len(rows) - 1) // 2}"))
    with open(project / "listed" / "labels.csv", "w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows(rows)


def extract(version: str, folder: Path) -> None:
    """Install the packages of a release into a folder."""
    command = ["git", "archive", RELEASES[version][0], "config", "degan", "launch", "peers"]
    archive = subprocess.run(command, cwd=wheels.ROOT, check=True, stdout=subprocess.PIPE).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as packages:
        packages.extractall(folder)

    # These releases patch functions of TorchScript, which PyTorch 2.16 has removed.
    if version in ("0.4.0", "0.5.0"):
        patches = folder / "degan/features/script/files/patches.py"
        patches.write_text(re.sub(r"redirect_argument\(torch\.jit.*", "", patches.read_text("utf-8")), "utf-8")
    (folder / "degan.dist-info").mkdir()
    (folder / "degan.dist-info" / "METADATA").write_text(
        f"Name: degan\nVersion: {version.partition('-')[0]}\n", encoding="utf-8"
    )


def newest_step(run: Path) -> int:
    """The step of worker 0's newest checkpoint; 0 if it has none."""
    return max((int(path.name) for path in run.glob("w0/checkpoints/[0-9]*")), default=0)


def logged_step(run: Path) -> int:
    stats = run / "w0" / "stats.jsonl"
    steps = re.findall(r'"step": ?(\d+)', stats.read_text(encoding="utf-8")) if stats.exists() else []
    return int(steps[-1]) if steps else 0


def start(code: Path, project: Path, *words: str, output: io.IOBase | None = None) -> subprocess.Popen:
    """Start a module of the packages in `code`."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(code), str(wheels.STARTUP)])}
    streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
    return subprocess.Popen([sys.executable, "-m", *words], cwd=project, env=environment, **streams)


def call(code: Path, project: Path, *words: str) -> None:
    with start(code, project, *words) as process:
        assert process.wait(TIMEOUT_S) == 0, words


def train_and_stop(code: Path, project: Path, name: str, *words: str) -> None:
    """Train a few steps with `degan local`, and press Ctrl-C."""
    run = project / "runs" / name
    step = max(newest_step(run), logged_step(run)) + 4
    deadline = time.monotonic() + TIMEOUT_S
    with tempfile.TemporaryFile() as output:
        with start(code, project, "launch", "local", *words, "--out", f"runs/{name}", output=output) as launcher:
            while launcher.poll() is None and logged_step(run) < step and time.monotonic() < deadline:
                time.sleep(0.02)
            launcher.send_signal(signal.SIGINT)
        output.seek(0)
        assert newest_step(run) >= step, output.read().decode()


def words_of(name: str) -> list[str]:
    """The arguments with which a run begins."""
    words = [f"{name}.yaml", *(word for override in OVERRIDES.get(name, ()) for word in ("--set", override))]
    return [*words, "--script", "train.py"] if name == "script" else words


def store(version: str, name: str, code: Path, project: Path) -> None:
    """Let the release in `code` train, stop, draw and export one run."""
    if not (project / "images").exists():
        write_images(project)

    if name in EXPERIMENTS:
        (project / f"{name}.yaml").write_text(f"name: {name}\npeers: 2\n{EXPERIMENTS[name]}", encoding="utf-8")
    elif name == "grown":
        store(version, "drawings", code, project)
        call(code, project, "launch", "new", name, "--from", "runs/drawings", "--size", "64")
        (project / "experiment.yaml").rename(project / f"{name}.yaml")
    else:
        plan = PLANS[name] if is_since(version, "0.5.0") else []
        call(code, project, "launch", "new", name, "--data", "folder", "--root", "images", "--workers", "2", *plan)
        (project / "experiment.yaml").rename(project / f"{name}.yaml")
    if name == "secret":
        (project / "experiment.secret").touch(0o600)
        (project / "experiment.secret").write_text(secrets.token_hex(32), encoding="utf-8")
    if name == "script":
        (project / "train.py").write_text(SCRIPT, encoding="utf-8")
    train_and_stop(code, project, name, *words_of(name))

    def command(word: str) -> list[str]:
        return ["degan", word] if is_since(version, "0.9.0") else [f"degan.{word}"]

    if name in GANS:
        call(code, project, *command("generate"), f"runs/{name}", *SAMPLES, "--out", f"{name}.npz")
    if name not in ("digits", "script"):
        call(code, project, *command("export"), f"runs/{name}", "--out", f"{name}.safetensors")


def pin(project: Path) -> None:
    # Its checkpoints take megabytes, and a resume needs pretrained weights. The export and the samples stay.
    shutil.rmtree(project / "runs" / "photos", ignore_errors=True)
    for path in [path for pattern in NOT_PINNED for path in project.rglob(pattern)]:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)

    for path in project.glob("runs/**/environment.json"):
        facts = json.loads(path.read_text(encoding="utf-8"))
        facts |= {"host": "host", "platform": "Linux", "command": ["degan", "local"]}
        path.write_text(json.dumps(facts, indent=1) + "\n", encoding="utf-8")

    for path in [*project.glob("runs/**/*.json*"), *project.glob("runs/*/experiment.yaml")]:
        text = path.read_text(encoding="utf-8").replace(str(project), "/project")
        path.write_text(re.sub(r"\?socket=[\w/-]+", "", text), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.golden.releases", description="Store runs of a release.")
    parser.add_argument("version", choices=RELEASES)
    parser.add_argument("folder", type=Path)
    parser.add_argument("names", nargs="*", help="the runs; default: all that the release can store")
    parser.add_argument("--pin", action="store_true", help="prepare the folder for a commit")
    arguments = parser.parse_args()

    project = arguments.folder.resolve()
    with tempfile.TemporaryDirectory() as code, commands.serving():
        extract(arguments.version, Path(code))
        for name in arguments.names or RELEASES[arguments.version][1]:
            store(arguments.version, name, Path(code), project)
    if arguments.pin:
        pin(project)


if __name__ == "__main__":
    main()
