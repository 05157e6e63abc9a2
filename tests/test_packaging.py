"""The installed package: built from its own source archive, in a fresh environment, beside a person's files."""

import re
import subprocess
from pathlib import Path

import pytest

from launch.commands import COMMANDS
from tests.support import wheels
from tests.support.tiers import at_release
from tests.support.wheels import clean, run

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
NAMES = ("config", "launch", "peers", "utils")
FILES, PACKAGES = "{}.py", "{}/__init__.py"
# What degan needs of its own packages, without torch.
OURS = "import degan.__main__, degan.cli.completion; assert degan.__main__.main(['status', 'nowhere']) == 2"
THEIRS = "import config, launch, peers, utils; assert {config.X, launch.X, peers.X, utils.X} == {5}"
CODE = """
import sys
import torch
from torch import nn

def check():
    import config, launch, peers, utils
    assert {config.X, launch.X, peers.X, utils.X} == {5}
    assert sys.modules["config"] is config and sys.modules["launch"] is launch
    return config.X

def generator():
    return nn.Linear(check(), 3)

def discriminator():
    return nn.Linear(3, 1)

def dataset():
    return torch.utils.data.TensorDataset(torch.randn(40, 3))

def at_sync(point):
    (point.folder / "checked").write_text(str(check()))
"""
SCRIPT = f"""
import launch
from degan import train
import config
{CODE}
if __name__ == "__main__":
    for processes in (True, False):
        settings = dict(peers=2, model=dict(latent=config.X), data=dict(batch_size=2), connect_timeout_s=100)
        settings["run"] = dict(steps=2, evaluate_every=0, snapshot_every=2)
        run = train(settings, generator=generator, discriminator=discriminator, data=dataset, at_sync=at_sync,
            processes=processes, out=f"run-{{processes}}")
        print("made", tuple(run.network()(torch.randn(4, check())).shape))
    assert sys.modules["launch"] is launch
"""
FEW = (
    "--set peers=2 --set data.split.kind=iid --set connect_timeout_s=100 --set run.steps=4 --set run.evaluate_every=0 "
    "--set run.snapshot_every=4"
)
# These need the hub, a run that goes on, or a study, and have tests of their own.
NOT_TYPED = {"fetch", "stop", "relay", "invite", "join", "record", "serve", "submit", "approve", "stats"}
# A call of each other command, one after the other in one folder.
TYPED = {
    "new": "new first --data digits",
    "examples": "examples",
    "local": f"local smoke --out run {FEW}",
    "worker": "worker 0 --config smoke --dry-run",
    "generate": "generate run --count 4 --out samples.png",
    "evaluate": "evaluate classifier",
    "export": "export run --out generator.safetensors",
    "predict": "predict classifier samples.png --out predictions.csv",
    "project": "project run samples.png --out latents.npz --pixels-only --iterations 2",
    "ensemble": "ensemble cells --out mixture --size 2 --samples 64 --generations 2",
    "distill": "distill taught --stage evaluate",
    "privacy": "privacy gossip",
    "attack": "attack gossip --kind threshold",
    "report": "report run",
    "hosts": "hosts smoke --hosts a,b,c --dry-run",
    "slurm": "slurm smoke --out job",
    "kubernetes": "kubernetes smoke --image degan:1",
    "grid5000": "grid5000 smoke --cluster paravance",
    "compose": "compose smoke",
    "sweep": f"sweep smoke --grid seed=1,2 {FEW}",
    "dashboard": "dashboard run --port 0",
    "status": "status run",
    "collect": "collect run --out whole",
    "compare": "compare run whole",
    "doctor": "doctor smoke",
    "completion": "completion bash",
    "arena": "arena dpsgd --workers 4 --steps 10 --seeds 1 --rates 1 --points 1",
    "secure": "secure hosts.yaml --out secrets",
}
# The runs that these commands need besides that of `local`, and what is set in them.
CLASSIFIER = ["model=null", "classifier={name: mlp, image_size: 8, hidden: 8}"]
STUDENT = "student: {epochs: 1, epoch_steps: 2, batch: 16, first_batches: 2}"
RUNS = {
    "classifier": CLASSIFIER,
    "cells": ["mode={name: cellular, mixture: {samples: 64}}"],
    "taught": [*CLASSIFIER, f"mode={{name: one_shot, by: {{kind: inversion, updates: 2, bn: 0}}, {STUDENT}}}"],
    "gossip": ["mode={name: gossip, slack: 0, record: {every: 2}, noise: {kind: gaussian, std: 0.1, clip: 1.0}}"],
}


def project(folder: Path, layout: str = FILES, text: str = "X = 5") -> Path:
    """Write a user's modules with the names of degan's packages into a folder."""
    for name in NAMES:
        file = folder / layout.format(name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    return folder


@pytest.mark.costly
@pytest.mark.parametrize("layout", [FILES, PACKAGES])
@pytest.mark.parametrize(
    "order",
    [
        [THEIRS, OURS, "import sys; assert sys.modules['launch'] is launch and sys.modules['config'] is config"],
        [OURS, THEIRS],
        ["import degan", THEIRS, OURS],
    ],
    ids=["theirs-first", "ours-first", "between"],
)
@pytest.mark.unforked
def test_every_order_of_imports_gives_the_users_modules(installed, tmp_path, layout, order):
    run(installed / "python", "-c", "\n".join(order), cwd=project(tmp_path, layout))


@pytest.mark.costly
def test_folders_without_an_init_keep_their_modules(installed, tmp_path):
    code = "from config import load; from launch import load as too; assert load.X == too.X == 5; " + OURS
    run(installed / "python", "-c", code, cwd=project(tmp_path, "{}/load.py"))


def test_degan_does_not_import_config(installed, tmp_path):
    code = (
        "import builtins, sys; plain = builtins.__import__; import degan.settings; degan.settings.load('smoke'); "
        "assert 'config' not in sys.modules and builtins.__import__ is plain"
    )
    run(installed / "python", "-c", code, cwd=tmp_path)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("code", "said"),
    [
        at_release("import degan; print(degan.train)", "function train"),
        ("from degan import train, load; print(load)", "function load"),
        at_release("import degan; help(degan)", "train(experiment:"),
    ],
)
def test_a_fresh_process_has_the_names_of_degan(installed, tmp_path, code, said):
    assert said in run(installed / "python", "-c", code, cwd=tmp_path)


def test_the_examples_come_with_the_package(installed, tmp_path):
    said = run(installed / "degan", "examples", cwd=tmp_path)
    for file in (ROOT / "examples").glob("*.py"):
        assert (tmp_path / "examples" / file.name).read_bytes() == file.read_bytes() and file.name in said


def test_the_pages_that_hints_name_come_with_the_package(installed, tmp_path):
    sources = [*ROOT.glob("config/**/*.yaml"), *ROOT.glob("launch/**/*.py"), *ROOT.glob("degan/**/*.py")]
    named = {page for file in sources for page in re.findall(r"degan --docs ([a-z_/-]+)", file.read_text())}
    listed = {line.partition(":")[0] for line in run(installed / "degan", "--docs", cwd=tmp_path).splitlines()}
    assert "settings" in named and named <= listed
    assert run(installed / "degan", "--docs", "settings", cwd=tmp_path) == (ROOT / "docs/settings.md").read_text()


# CI installs the wheel, which is built from the source archive.
@pytest.mark.release
@pytest.mark.parametrize("form", [wheels.sdist, wheels.git_url])
def test_the_other_forms_install_the_files_of_the_wheel_and_train(installed, tmp_path, form):
    def files(commands: Path) -> set[Path]:
        (packages,) = commands.parent.glob("lib/*/site-packages")
        return {path.relative_to(packages) for path in packages.rglob("*") if "__pycache__" not in path.parts}

    commands = wheels.install(tmp_path, form)
    assert files(commands) == files(installed)
    assert str(commands.parent) in run(commands / "python", "-c", "import degan; print(degan)", cwd=tmp_path)
    run(commands / "degan", "local", "smoke", "--out", "run", *FEW.split(), cwd=tmp_path)
    assert (tmp_path / "run" / "report.html").exists()


@pytest.mark.costly
@pytest.mark.unforked
def test_commands_never_run_the_users_modules(installed, tmp_path):
    folder = project(tmp_path, text="raise SystemExit(__file__)")
    assert run(installed / "degan", "--version", cwd=folder).startswith("degan 0.")
    said = run(installed / "python", "-m", "degan", "local", "smoke", "--out", "run", *FEW.split(), cwd=folder)
    assert "report: run/report.html" in said and "python -m launch" not in said
    said = run(installed / "python", "-m", "degan.worker", "0", "--config", "smoke", "--dry-run", cwd=folder)
    assert "nothing was started" in said


@pytest.mark.release
@pytest.mark.unforked
def test_code_in_another_folder_imports_its_neighbours_when_it_is_called(installed, tmp_path):
    (project(tmp_path / "project", PACKAGES) / "mine.py").write_text(CODE)
    code, latent = ("--code", "project/mine.py"), ("--set", "model={name: own, latent: 5}")
    run(installed / "degan", "local", "smoke", *code, "--out", "run", *latent, *FEW.split(), cwd=tmp_path)
    assert [(tmp_path / "run" / worker / "checked").read_text() for worker in ("w0", "w1")] == ["5", "5"]
    run(installed / "degan", "generate", "run", *code, "--count", 4, "--out", "samples.npz", cwd=tmp_path)


@pytest.mark.release
@pytest.mark.unforked
def test_a_script_has_its_own_modules_in_processes_and_threads(installed, tmp_path):
    (project(tmp_path) / "mine.py").write_text(SCRIPT)
    assert run(installed / "python", "mine.py", cwd=tmp_path).count("made (4, 3)") == 2
    assert [file.read_text() for file in tmp_path.glob("run-*/w*/checked")] == ["5"] * 4


@pytest.mark.release
@pytest.mark.unforked
def test_every_command_works_in_an_empty_folder(installed, tmp_path):
    assert COMMANDS.keys() - NOT_TYPED == TYPED.keys()
    (tmp_path / "hosts.yaml").write_text(
        "{name: two, peers: ['redis://host0:6379', 'redis://host1:6379'], data: {name: digits}, model: {name: mlp}}"
    )
    for name, changes in RUNS.items():
        words = [word for change in changes for word in ("--set", change)]
        run(installed / "degan", "local", "smoke", "--out", name, *FEW.split(), *words, cwd=tmp_path)
    for name, words in TYPED.items():
        if name != "dashboard":
            run(installed / "degan", *words.split(), cwd=tmp_path)
    words = [installed / "degan", *TYPED["dashboard"].split()]
    with subprocess.Popen(
        words, cwd=tmp_path, stdout=subprocess.PIPE, text=True, env=clean(PYTHONUNBUFFERED="1")
    ) as page:
        assert "http://127.0.0.1:" in page.stdout.readline()
        page.terminate()


@pytest.mark.costly
def test_the_examples_for_the_command_line_work_in_an_empty_folder(installed, tmp_path):
    examples = tmp_path / "examples"
    run(installed / "degan", "examples", cwd=tmp_path)
    words = ("--code", examples / "algorithm.py", "--set", "mode.name=momentum", "--out", "own")
    run(installed / "degan", "local", "demo", *words, *FEW.split(), cwd=tmp_path)
    run(installed / "python", examples / "two_intervals.py", "--starts", 1, cwd=tmp_path)
    assert len(list((examples / "plain").glob("*.py"))) == 6
