"""The wheel, built from the source archive and installed into a fresh environment."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The folder with the `sitecustomize` of the tests' processes, and the PYTHONPATH for one that needs the checkout.
STARTUP = ROOT / "tests" / "support" / "startup"
CHECKOUT_PATH = f"{ROOT}{os.pathsep}{STARTUP}"


def clean(**environment: str) -> dict[str, str]:
    """The environment of a user who has no checkout."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONSAFEPATH"}
    return inherited | {"PYTHONPATH": str(STARTUP)} | environment


def run(*words: object, cwd: Path) -> str:
    """The output of a command that has ended well."""
    done = subprocess.run([*map(str, words)], cwd=cwd, capture_output=True, text=True, env=clean())
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def install(home: Path) -> Path:
    """The folder of commands of an environment with the wheel; the other packages are those of this environment."""
    for name in ("config", "degan", "examples", "launch", "peers"):
        shutil.copytree(ROOT / name, home / "tree" / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, home / "tree")
    backend = "import sys, setuptools.build_meta as backend; print(getattr(backend, sys.argv[1])(sys.argv[2]))"
    run(sys.executable, "-c", backend, "build_sdist", home, cwd=home / "tree")
    (archive,) = home.glob("*.tar.gz")
    shutil.unpack_archive(archive, home / "unpacked")
    (source,) = (home / "unpacked").iterdir()
    run(sys.executable, "-c", backend, "build_wheel", home, cwd=source)
    (wheel,) = home.glob("*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    assert any(name.endswith("LICENSE") for name in names) and "peers/py.typed" in names
    assert "config/experiments/demo.yaml" in names and not any(name.startswith("tests/") for name in names)
    run(sys.executable, "-m", "venv", "--without-pip", home / "env", cwd=home)
    python = home / "env" / "bin" / "python"
    run(sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-deps", "--no-index", wheel, cwd=home)
    where = run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=home).strip()
    # A plain path does not bring the editable degan of this environment with it.
    Path(where, "others.pth").write_text(sysconfig.get_path("purelib"))
    return home / "env" / "bin"
