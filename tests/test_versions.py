"""The promised versions agree everywhere, and the installed package works with those of this environment.

`make test-oldest` runs this file with the oldest ones.
"""

import ast
import configparser
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import degan
from launch.hosts import boot
from launch.processes import environment_for_degan
from tests.support import oldest
from tests.support.wheels import ROOT, run

# Each command must load the libraries itself.
pytestmark = pytest.mark.unforked

SCRIPT = """
import torch
import degan

inputs = torch.randn(300, 8)
(x, valid, test), (y, y_valid, y_test) = inputs.split(100), (inputs.sum(1) > 0).long().split(100)
model = torch.nn.Linear(8, 2)
optimiser = torch.optim.Adam(model.parameters(), lr=0.1)
for _ in degan.rounds(model, samples=len(x), rounds=20, keep=[optimiser]):
    optimiser.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    optimiser.step()
    degan.score(model(valid), y_valid, metrics="accuracy")
degan.score(model(test), y_test, metrics="accuracy")
"""
PATIENT = ("--set", "connect_timeout_s=100")


def test_the_tools_and_the_pages_name_the_oldest_versions():
    bounds = oldest.lower_bounds()
    python, tools = bounds["python"], (ROOT / "pyproject.toml").read_text()
    assert f'python_version = "{python}"' in tools and f'target-version = "py{python.replace(".", "")}"' in tools
    assert ".".join(map(str, boot.MIN_PYTHON)) == python
    pages = "".join(path.read_text() for path in [ROOT / "README.md", *(ROOT / "docs").glob("*.md")])
    assert set(re.findall(r"Python ([\d.]+) or newer", pages)) == {python}
    assert set(re.findall(r"PyTorch ([\d.]+) or newer", pages)) == {bounds["torch"]}
    assert set(re.findall(r"Lightning ([\d.]+) or newer", pages)) == {bounds[oldest.LIGHTNING]}
    assert (ROOT / ".python-version").read_text() == f"{python}\n"
    images = [*ROOT.glob("deploy/*/Dockerfile"), ROOT / "launch/cluster/templates/Dockerfile.j2"]
    for file in [*images, ROOT / ".github/workflows/ci.yml"]:
        assert re.findall(r"python:([\d.]+)", file.read_text()) == [python], file
    # The index of a discontinued CUDA version still has an old PyTorch.
    for file in images:
        assert re.findall(r"'torch>=([\d.]+)'", file.read_text()) == [bounds["torch"]], file
    assert set(re.findall(r"\bpython=([\d.]+)", pages)) == {python}


def test_the_image_of_a_site_has_the_targets_of_the_links_in_the_package():
    lines = re.findall(r"(?m)^COPY (.*) \S+$", (ROOT / "deploy/site/Dockerfile").read_text())
    copied = set(" ".join(lines).split())
    links = [path for path in (ROOT / "degan").rglob("*") if path.is_symlink()]
    assert links and {link.resolve().relative_to(ROOT).parts[0] for link in links} <= copied


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize(("old", "fix"), [("python", "PYTHON="), (".venv/bin/python", "remove")])
def test_make_refuses_an_old_python_before_it_changes_anything(tmp_path, old, fix):
    for name in ("Makefile", ".python-version", "setup.cfg", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / old).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / old).write_text(f'#!/bin/sh\nexec {sys.executable} -c "import sys; sys.version_info = (3, 9); $2"\n')
    (tmp_path / old).chmod(0o755)
    before = set(tmp_path.rglob("*"))

    python = tmp_path / old if old == "python" else sys.executable
    command = ["make", ".venv/demo-ready", "VENV=.venv", f"PYTHON={python}"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert ended.returncode == 2 and fix in ended.stderr
    assert set(tmp_path.rglob("*")) == before


@pytest.mark.release
@pytest.mark.skipif(sys.version_info[:2] != boot.MIN_PYTHON, reason="ONNX Runtime has no build for a newer Python")
def test_all_extras_resolve_together():
    """This needs pip's index, and installs nothing."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    lists = [setup["options"]["install_requires"], *setup["options.extras_require"].values()]
    requirements = {line for listed in lists for line in listed.strip().splitlines()}
    run(sys.executable, "-m", "pip", "install", "--dry-run", "--prefer-binary", *sorted(requirements), cwd=ROOT)


def test_an_old_python_can_parse_the_program_that_refuses_it():
    ast.parse(Path(boot.__file__).read_text(), feature_version=(3, 7))


def test_an_older_lightning_is_refused(monkeypatch):
    monkeypatch.delitem(sys.modules, "lightning.pytorch", raising=False)
    monkeypatch.setitem(sys.modules, "pytorch_lightning", SimpleNamespace(__version__="1.9.5"))
    with pytest.raises(degan.UsageError, match="Lightning 2.0 .*1.9.5"):
        degan.lightning_callback()


def test_every_requirement_is_pinned_to_its_lower_bound(tmp_path):
    setup = tmp_path / "setup.cfg"
    text = "[options.extras_require]\nlightning =\n lightning>=1.5\n"
    text += "[options]\npython_requires = >=3.9\ninstall_requires =\n torch>=2.1\n torchvision\n a[b]<4,>=1.2.3\n"
    setup.write_text(text)
    bounds = oldest.lower_bounds(setup)
    assert oldest.pins(bounds) == ["pytorch-lightning==1.5", "torch==2.1", "a==1.2.3"]

    setup.write_text(text + ' numpy; python_version >= "3"')
    with pytest.raises(ValueError, match="numpy"):
        oldest.lower_bounds(setup)


def test_an_environment_with_a_newer_package_is_noticed():
    assert oldest.others({"python": "3", "pytest": pytest.__version__}) == []
    assert oldest.others({"python": "3", "pytest": "1.0"}) == [f"pytest {pytest.__version__}"]


def steps_of(folder: Path) -> list[int]:
    """The step of each worker's last checkpoint."""
    return [max(int(one.name) for one in each.glob("[0-9]*")) for each in folder.glob("w*/checkpoints")]


@pytest.mark.release
def test_smoke_trains_resumes_and_exports(installed, tmp_path):
    run(installed / "degan", "local", "smoke", "--out", "run", *PATIENT, cwd=tmp_path)
    assert steps_of(tmp_path / "run") == [60] * 3
    longer = ("--resume", "latest", "--set", "run.steps=70")
    run(installed / "degan", "local", "run", "--out", "run", *longer, cwd=tmp_path)
    assert steps_of(tmp_path / "run") == [70] * 3

    run(installed / "degan", "export", "run", "--out", "generator.safetensors", cwd=tmp_path)
    run(installed / "degan", "generate", "generator.safetensors", "--count", 4, "--out", "samples.png", cwd=tmp_path)
    assert (tmp_path / "samples.png").exists()


@pytest.mark.release
@pytest.mark.learning
def test_a_script_learns(installed, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    run(installed / "degan", "local", "--script", "train.py", "--out", "run", *PATIENT, cwd=tmp_path)
    model, inputs = torch.nn.Linear(8, 2), torch.randn(1000, 8)
    degan.load(tmp_path / "run", model)
    assert (model(inputs).argmax(1) == (inputs.sum(1) > 0)).float().mean() > 0.65


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("module", ["degan", "degan.worker.batch", "degan.worker"])
def test_a_file_in_the_working_directory_replaces_no_module_of_a_child(module, tmp_path):
    for name in ("launch", "secrets", "argparse"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(7)")
    command = [sys.executable, "-m", module, "--help"]
    ended = subprocess.run(command, cwd=tmp_path, env=environment_for_degan(), capture_output=True, timeout=120)
    assert ended.returncode in (0, 2) and b"Traceback" not in ended.stderr
